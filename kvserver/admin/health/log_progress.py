"""Finds Raft logs that have stopped growing.

An etcd member with a hung disk reports no error, so only its commit index shows the problem. A
voter is "behind" if its commit index is lower than the leader's. It is "stuck" if it stays behind,
at the same index, for STUCK_SECONDS.

If all logs stop, as they do with a wrong MTU, no voter is behind, and the cluster looks idle. Only
the members' metrics show that writes are waiting or have timed out (`PendingWrites`). A write that
was lost in a failover looks the same until the next commit, so callers should send a request
through Raft."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, replace

from kvserver.admin.health.facts import Member, WaitingWrites
from kvserver.admin.health.metrics import APPLIED, COMMITTED, FAILED, HAS_LEADER, PENDING, Metrics

STUCK_SECONDS = 10.0
READINGS_MIN = 2
PENDING_WRITE_METRICS = (HAS_LEADER, COMMITTED, APPLIED, PENDING, FAILED)


class LogProgress:
    """Compares the commit indexes of successive polls of one cluster; thread-safe."""

    def __init__(self) -> None:
        self._behind_since: dict[tuple[int, int], float] = {}
        """When each (member ID, commit index) was first seen behind. Replaced by each poll."""

    @property
    def behind(self) -> set[tuple[int, int]]:
        """The ID and the commit index of each voter that was behind in the last poll."""
        return set(self._behind_since)

    def stuck_ids(self, members: Iterable[Member], now_seconds: float) -> frozenset[int]:
        """Record a poll. Return the IDs of the voters that know a leader, but have been behind at
        the same commit index for STUCK_SECONDS."""
        statuses = {member.id: member.status for member in members if member.status}
        # Find the commit index of the leader of the newest term. If that leader hasn't responded,
        # use the highest index in that term. Members in older terms are ignored here, because a
        # member with a different history could have a higher index.
        ranks = [
            (status.raft_term, status.leader_id == id_, status.raft_index)
            for id_, status in statuses.items()
        ]
        _, _, newest = max(ranks, default=(0, False, 0))
        behind = [
            (id_, status.raft_index)
            for id_, status in statuses.items()
            if status.leader_id and not status.is_learner and status.raft_index < newest
        ]
        since = {key: self._behind_since.get(key, now_seconds) for key in behind}
        self._behind_since = since
        return frozenset(
            id_ for (id_, _), began in since.items() if now_seconds - began >= STUCK_SECONDS
        )


@dataclass(frozen=True, slots=True)
class PendingWrites:
    """What successive readings of one member's metrics show about writes that aren't committed."""

    commit_index: int = 0
    readings: int = 0
    """How many readings at this commit index have shown such writes."""
    since_seconds: float = 0.0
    """The monotonic time of the first of these readings."""
    failed: float | None = None
    """The member's count of failed writes in the latest reading; None before the first reading."""
    failed_before: float = 0.0
    """That count in the last reading before the commit index had its current value."""

    def followed_by(self, metrics: Metrics, now_seconds: float) -> PendingWrites:
        """Add a reading. Writes don't count if they wait for a leader, or for entries to be
        applied, as they do during etcd's defragmentation."""
        commit_index = int(metrics.total(COMMITTED))
        failed = metrics.total(FAILED)
        if not metrics.total(HAS_LEADER) or metrics.total(APPLIED) < commit_index:
            return PendingWrites(commit_index, failed=failed, failed_before=failed)
        has_committed = commit_index != self.commit_index
        current = replace(self, failed=failed)
        if has_committed:
            failed_before = failed if self.failed is None else self.failed
            current = PendingWrites(commit_index, failed=failed, failed_before=failed_before)
        if not current.readings:
            current = replace(current, since_seconds=now_seconds)
        if not has_committed and failed > current.failed_before:
            # A write times out after a few seconds, so a single write may never be seen pending.
            # It may still block the log, because nothing has been committed between two readings.
            return replace(current, readings=max(READINGS_MIN, current.readings))
        if metrics.total(PENDING):
            return replace(current, readings=current.readings + 1)
        return current

    def waiting(self, now_seconds: float) -> WaitingWrites | None:
        """Return how long the writes have waited. One reading isn't enough, because a member
        doesn't read its metrics at one moment, so the write may just have been committed."""
        if self.readings < READINGS_MIN:
            return None
        return WaitingWrites(self.commit_index, now_seconds - self.since_seconds)
