"""Jobs that save and open snapshots."""
