"""Writes the WAL, the backend and snapshots in threads, and keeps them consistent."""
