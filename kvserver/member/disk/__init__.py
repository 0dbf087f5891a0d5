"""Writes the WAL, the backend and snapshots in threads, and keeps them consistent.

`storage.py` appends and flushes, `log_retention.py` discards old entries, and `defragmenter.py`
rewrites the database. A failed sync is never retried.

A database from the leader is complete before raft gets its snapshot message. It replaces the old
database once the WAL has recorded the snapshot. If the member crashes between these two steps,
its next start replaces the database.
"""
