"""Writes the WAL, the backend and snapshots in threads, and keeps them consistent.

`wal_appender.py` appends, `storage.py` flushes, `log_retention.py` discards old entries, and
`defragmenter.py` rewrites the database. A failed sync is never retried.

A snapshot from the leader is installed in three steps:

1. The leader's database is received completely. Only then does raft get the snapshot message.
2. The snapshot is recorded in the WAL.
3. The received database replaces the old database. If the member crashes after step 2, it does
   this at its next start.
"""
