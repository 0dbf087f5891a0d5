"""Runs one cluster member: drives raft, writes to disk, applies entries and serves reads. `loop.py`
coordinates the other modules.

A write passes through `proposals.py`, `consensus/`, `disk/` and `applying/`. A read waits in
`reads.py`, and a long one runs in `sliced_reads.py`.

An unexpected error stops the member only where state may be half changed: in raft, applying, the
WAL and the backend's writes. An error in a read is logged, and fails only that call or watch.
"""
