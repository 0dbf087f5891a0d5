"""Keydeck's etcd-compatible key-value server, and its client, tools, backup and operator.

ARCHITECTURE.md has a map of the packages."""

__version__ = "0.4.0"
