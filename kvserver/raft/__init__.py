"""The consensus core: Raft without I/O, clock or randomness.

A member owns one `RawNode` and drives it from its event loop: messages, ticks and proposals go in,
`Ready` values come out, and `plan_ready` defines the order in which they are processed. The rules
are those of etcd (spec/raft.md), so both can share a cluster.

    rawnode        the interface                         ready, plan  work for the owner, in order
    types          messages and entries                  codec        their encoding
    storage, log   the log in memory                     config       settings
    state          mutable state, transitions of roles   step         dispatches messages
    election       ticks, campaigns, votes               follower, candidate, leader   handlers
    replication    appends of a leader                   commits      how followers learn of commits
    progress       the leader's state of one follower    tracker      of all followers; votes
    inflights      window of unacknowledged appends      read_only    reads confirmed by heartbeats
    quorum         majorities                            status       information for operators
    confchange     configurations and their changes      reconfigure  applies them
    invariants     assertions in production              errors       exceptions, `check`
"""
