"""Reads files of keys, and decides what an import of them writes and deletes."""
