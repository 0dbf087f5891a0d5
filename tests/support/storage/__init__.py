"""Disks and databases in memory, and ways to build or damage their files."""
