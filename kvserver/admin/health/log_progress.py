"""Finds voters whose Raft log has stopped growing.

An etcd member with a hung disk reports no error, so only its commit index shows the problem. A
voter is "behind" if its commit index is lower than the leader's. It is "stuck" if it stays behind,
at the same index, for STUCK_SECONDS."""

from __future__ import annotations

from collections.abc import Iterable

from kvserver.admin.health.facts import Member

STUCK_SECONDS = 10.0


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
