"""Leases, which delete their keys when they expire (spec/lease.md).

`lessor` is the state machine, `lease` one lease, and `deadlines` the expiry queue. `checkpoints`
schedules writing remaining TTLs to the raft log. This package uses no clock and no I/O."""
