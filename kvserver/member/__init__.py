"""The event loop of a member and its parts. Start with `loop.py`, which drives them.

A write passes through `proposals.py`, `consensus/`, `disk/` and `applying/`. A read waits in
`reads.py`, and a long one runs in `sliced_reads.py`.
"""
