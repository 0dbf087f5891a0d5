"""Plans for imports and rewinds."""
