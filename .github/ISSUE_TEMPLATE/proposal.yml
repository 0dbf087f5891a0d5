name: Proposal
description: A task that is difficult or impossible with Keydeck, or a gap in the documentation.
labels: [enhancement]
body:
  - type: textarea
    id: task
    attributes:
      label: What are you trying to do?
      description: Describe the task, and how you do it today with Keydeck or etcd.
    validations:
      required: true
  - type: textarea
    id: change
    attributes:
      label: What should change?
