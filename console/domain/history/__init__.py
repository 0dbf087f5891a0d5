"""Models the past versions of keys, the diffs between them, and how far a watch has progressed."""
