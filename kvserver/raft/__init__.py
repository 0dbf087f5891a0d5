"""The consensus core: Raft without I/O, clock or randomness.

A member owns one `RawNode` and drives it from its event loop: messages, ticks and proposals go in,
`Ready` values come out, and `plan_ready` defines the order in which they are processed. The rules
are those of etcd (spec/raft.md), so both can share a cluster.

    rawnode                       the public interface
    ready, plan                   the work that raft asks for, and its order
    types, codec                  messages and entries, and their encoding
    config                        settings
    storage, log                  the log in memory
    state                         mutable state, and changes of role
    step                          passes each message to its handler
    follower, candidate, leader   the message handlers of each role
    election                      timers, campaigns and votes
    replication                   sends the leader's entries and heartbeats
    commits                       sends the leader's commit index
    progress, inflights           one follower's position in the log, and its unacknowledged appends
    tracker, quorum               the progress and votes of all members, and their majorities
    read_only                     reads that wait until heartbeats confirm the leader
    confchange, reconfigure       compute a new configuration, and put it into effect
    status                        information for operators
    invariants, errors            checks that also run in production, and exceptions
"""
