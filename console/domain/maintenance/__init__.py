"""Database sizes, and the checks before compaction, defragmentation and disarming."""
