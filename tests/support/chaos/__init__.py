"""Chaos tests: a cluster of real processes under load while faults are injected.

    cluster.py       starts, ends and replaces members; their network breaks through the proxy
                     (tests/support/members/peer_proxy.py) or through namespaces.py
    disks.py         small file systems that fill up and lose unsynced writes in a power failure
    load.py          clients that read and write, and the history of their calls
    watching.py      watches that resume on another member
    slow_watches.py  watches that a compaction overtakes
    leases.py        a client whose keys are attached to leases
    faults.py        the faults; plan.py: which of them a round has, by its seed
    rounds.py        one round: inject faults, repair, wait until every member serves
    verdict.py       the checks at the end of a round
    journal.py       files kept of a failed round
    planted.py       members with known bugs, to test that a run finds them

`python -m tests.support.chaos --minutes 10` (`make chaos MINUTES=10`) runs one round after another.
The seed decides the faults, their targets and the clients' requests. Timing depends on the
processes and the machine, so a seed repeats a run approximately, not exactly.
"""
