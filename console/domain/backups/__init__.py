"""Snapshot files on disk: the archive, uploads, and the index of their keys."""
