"""Live changes of keys."""
