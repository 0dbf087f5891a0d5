"""Jobs that import, copy and rewind keys."""
