"""Import, export, copy and rewind of keys."""
