"""Compaction, defragmentation, alarms and database sizes."""
