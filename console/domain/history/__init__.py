"""Versions and changes of keys, and the position of a watch."""
