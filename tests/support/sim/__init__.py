"""Cluster simulator: runs the real member code, from `kvserver.app.core` inwards, in one thread.

    world      simulated time, the queue of callbacks and the trace
    loop       an asyncio event loop and the clocks of a machine, on simulated time
    disk       files that lose unsynced writes, databases that keep flushed ones; threads as queues
    network    links between machines; the peer network and HTTP client of one member
    streams    byte streams between machines
    transfer   transfers of whole databases between members
    machine    a machine and its current member process
    calls      unary and streaming calls of clients
    clients, leases, watching, admin    clients, and what each of them checks
    locks      clients of the Lock and Election services
    shapes     grows and shrinks the cluster, and forces a new one
    old_reads  makes leaders confirm reads as etcd 3.6 does
    backup     the backup from which some runs are restored
    restored_start      a restored cluster raises its revision, next to members that can't
    users, hashing      clients that log in while permissions change; a cheap password hasher
    faults     the faults and settings of a seed, and the nemesis that injects them
    damage     damages files, which the members must repair themselves
    invariants          checks after every step of every member
    auth_invariants     the same for users, roles, permission checks and tokens
    transfer_invariants the same for database transfers
    cluster    one run, from its start to the final checks
    scripted   a cluster that a test controls step by step
    runner     the command that replays a seed or runs many

A seed determines a run completely: it gives the same trace in every process. The simulator
therefore reads no real clock and takes every random number from the seed.
"""
