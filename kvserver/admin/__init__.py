"""The logic that kvctl, the operator and the console share. It uses a cluster as a client.

The subjects are `access/`, `health/`, `history/`, `imports/`, `secrets/`, `values/` and
`kubernetes_objects/`. The modules next to them wrap single calls and file formats.
"""
