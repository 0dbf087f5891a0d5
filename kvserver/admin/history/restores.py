"""Decides whether a cluster was restored between two observations.

After a restore, a revision number may stand for a different change than before. The cluster ID
doesn't reveal a restore, because it is derived from the members' flags and so stays the same."""

from __future__ import annotations

from kvserver.limits import REVISIONS_PER_SECOND

BUMP_REVISIONS_MIN = 500_000_000
"""Only a restore raises the revision by this much. etcd's guide recommends adding a billion."""
WRITES_PER_SECOND_MAX = REVISIONS_PER_SECOND // 2
"""Only a restore raises the revision faster. This limit detects a restore that closely follows
another restore, and so adds few revisions."""


def was_restored(
    revisions: float, *, entries: float | None = None, seconds: float | None = None
) -> bool:
    """Whether a change of the revision must come from a restore, because writes can't explain it.

    `revisions` is the change, which may be negative. `entries` is an upper bound for the growth of
    the Raft index in the same period, and `seconds` is the period's length. False only means that
    there is no evidence of a restore."""
    if revisions < 0:
        return True
    if entries is not None:
        # Each revision takes a log entry. A restore keeps the revision and starts a new log.
        return entries < revisions
    if seconds is not None:
        return revisions >= min(BUMP_REVISIONS_MIN, seconds * WRITES_PER_SECOND_MAX)
    return False
