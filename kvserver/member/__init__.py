"""Runs one cluster member: drives raft, writes to disk, applies entries and serves reads. `loop.py`
coordinates the other modules.

A write passes through `proposals.py`, `consensus/`, `disk/` and `applying/`. A read waits in
`reads.py`, and a long one runs in `sliced_reads.py`.
"""
