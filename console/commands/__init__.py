"""Builds the etcdctl, Python and curl commands that the console shows as equivalents of its
actions."""
