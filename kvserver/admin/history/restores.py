"""Decides whether a cluster was restored between two observations.

IDs are derived from the flags, so a cluster that is wiped or restored keeps them. But its revisions
no longer mean the same changes."""

from __future__ import annotations

from kvserver.limits import REVISIONS_PER_SECOND

BUMP_REVISIONS_MIN = 500_000_000
"""A step of this size comes from a restore; etcd's guide adds a billion."""
WRITES_PER_SECOND_MAX = REVISIONS_PER_SECOND // 2
"""A higher rate comes from a restore too. Its step is small if it closely follows another."""


def was_restored(
    revisions: float, *, entries: float | None = None, seconds: float | None = None
) -> bool:
    """Whether writes can't explain that the revision has grown by `revisions`, which may be
    negative. If known, `entries` is the most by which the Raft index has grown meanwhile, and
    `seconds` is the time that has passed. False only means that there is no evidence."""
    if revisions < 0:
        return True
    if entries is not None:
        # Each revision takes a log entry. A restore keeps the revision and starts a new log.
        return entries < revisions
    if seconds is not None:
        return revisions >= min(BUMP_REVISIONS_MIN, seconds * WRITES_PER_SECOND_MAX)
    return False
