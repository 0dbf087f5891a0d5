"""The pages that import, export and copy keys, and restore them to an earlier revision (rewind)."""
