"""Leases, which delete their keys when they expire (spec/lease.md).

`lessor` is the state machine and the primary's duties, `lease` one lease, `deadlines` the queue of
expiries, `checkpoints` the remaining times that go to the log. No clock and no I/O here.
"""
