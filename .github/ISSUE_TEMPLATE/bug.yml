name: Bug report
description: Something fails, gives a wrong answer, or differs from etcd.
labels: [bug]
body:
  - type: markdown
    attributes:
      value: >-
        Don't report a vulnerability here; see SECURITY.md. Remove passwords, tokens and private
        values from everything that you paste.
  - type: textarea
    id: steps
    attributes:
      label: Steps to reproduce
      description: If possible, as `kvctl` or `etcdctl` commands.
    validations:
      required: true
  - type: textarea
    id: result
    attributes:
      label: Expected and actual result
      description: If etcd answers differently, say which release.
    validations:
      required: true
  - type: textarea
    id: version
    attributes:
      label: Version and state
      description: The output of `kvserver --version` and `kvctl doctor`, and how you installed Keydeck.
      render: text
    validations:
      required: true
  - type: textarea
    id: log
    attributes:
      label: Log of the member or the console
      render: text
