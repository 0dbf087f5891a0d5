"""Work that keeps the store healthy: compaction and corruption checks."""
