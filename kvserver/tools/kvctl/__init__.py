"""The command-line client: every command of etcdctl, and more (spec/tools.md §2)."""
