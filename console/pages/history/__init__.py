"""The history of keys and ranges."""
