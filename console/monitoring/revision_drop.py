"""Warns if a cluster's revision has decreased, which means that changes were lost.

This happens after a restore, or after a start with an old data directory. A single status poll
can't show a decrease, so each poll is compared with the earlier polls."""

from __future__ import annotations

from kvserver.admin.health.model import Finding, Health, Severity
from kvserver.admin.history.restores import was_restored

SHOWN_SECONDS = 3600


class RevisionDrop:
    """Compares consecutive polls of one cluster. The sampler owns it."""

    def __init__(self) -> None:
        self._revision = 0
        self._drop_seen_in_term = 0
        self._finding: Finding | None = None
        self._found_at = 0.0

    def check(self, health: Health, now: float) -> Finding | None:
        """Add a poll, and return the finding if the revision has gone back recently."""
        leader = health.leader.status if health.leader else None
        has_decreased = was_restored(health.revision - self._revision)
        if not has_decreased:
            self._revision = health.revision
            self._drop_seen_in_term = 0
        elif health.has_quorum and leader and not leader.applied_lag:
            # Report the drop only if two polls in the same term show it. At the first poll, a new
            # leader may not know yet which entries are committed. It knows them once it has served
            # the linearizable read of that poll.
            if self._drop_seen_in_term == health.term:
                self._finding = _finding(self._revision, health.revision)
                self._found_at = now
                self._revision = health.revision
            self._drop_seen_in_term = health.term
        return self._finding if now - self._found_at < SHOWN_SECONDS else None


def _finding(before: int, after: int) -> Finding:
    return Finding(
        "revision-dropped",
        Severity.DANGER,
        "Changes were lost",
        f"The cluster's revision went back from {before:,} to {after:,}.",
        "Unless you have restored it, check whether it was started with an empty or old data"
        " directory.",
    )
