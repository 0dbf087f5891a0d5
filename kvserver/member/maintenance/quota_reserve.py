"""Keeps the last tenth of the quota from a user who would fill it (spec/kv.md L9).

Every member counts the bytes that each user's applied entries add to the database, so the members
reach about the same decisions without a replicated state. A stopped user's writes are refused
before they are proposed, so applying stays deterministic."""

from __future__ import annotations

from collections import deque
from typing import Final, NamedTuple

from kvserver import errors
from kvserver.apply.applier import Applier
from kvserver.member.proposals import ProposalQueue
from kvserver.member.runtime import Runtime

RESERVE_SHARE: Final = 0.1
RELEASE_SHARE: Final = 0.95
"""A stopped user stays stopped while this share of the quota is in use."""
ROOM_SHARE: Final = 0.8
"""Below this share of the quota, only the heaviest writer stays stopped."""
INTERVALS: Final = 30
"""The number of intervals in which the writes of `WorkLimits.reserve_seconds` are counted."""


class Stop(NamedTuple):
    began_at: float
    is_heaviest: bool
    """Whether no other user had written more."""


class QuotaReserve:
    """Decides which users may not write. Used only on the event loop."""

    def __init__(self, runtime: Runtime, applier: Applier, proposals: ProposalQueue) -> None:
        self.stopped: dict[str, Stop] = {}
        self._applier = applier
        self._clock = runtime.clock
        self._log = runtime.log
        self._seconds = runtime.limits.reserve_seconds
        self._quota_bytes = applier.quota_bytes
        self._auth = applier.auth.store
        self._alarms = applier.alarms
        self._proposals = proposals
        self._intervals: deque[dict[str, int]] = deque([{}], maxlen=INTERVALS)
        """The bytes that each user has written in each interval, oldest first."""
        self._interval_began_at = self._clock.monotonic()
        self._compacted_bytes = 0
        """`Index.compacted_bytes` when the interval began."""

    @property
    def needs_space(self) -> bool:
        """Whether a user is stopped, or only the reserve's counting keeps the alarm away."""
        file_bytes = self._applier.store.backend.size_bytes
        return bool(self.stopped) or (self._auth.is_enabled and 0 < self._quota_bytes < file_bytes)

    def count(self, user: str, size_bytes: int) -> None:
        """Record that an applied entry of `user` has added `size_bytes` to the database."""
        written = self._intervals[-1]
        written[user] = written.get(user, 0) + size_bytes

    def check(self, user: str, cost_bytes: int) -> None:
        """Raise `NoSpace` if `user` may not add `cost_bytes` to the database."""
        if user and cost_bytes:
            self._stop_if_needed(user, cost_bytes)
            if user in self.stopped:
                raise errors.NoSpace

    def tick(self) -> None:
        """Forget old writes, release users, and stop those that write through other members."""
        now = self._clock.monotonic()
        if now >= self._interval_began_at + self._seconds / INTERVALS:
            self._interval_began_at = now
            self._intervals.append({})
            index = self._applier.store.index  # what was compacted an interval ago is flushed
            index.compacted_bytes = max(0, index.compacted_bytes - self._compacted_bytes)
            self._compacted_bytes = index.compacted_bytes
        for user, stop in list(self.stopped.items()):
            if self._is_exempt(user) or self._has_ended(stop, now):
                del self.stopped[user]
                self._log.info("a user is no longer stopped", user=user)
        for user in self._intervals[-1]:
            self._stop_if_needed(user, 0)

    def _has_ended(self, stop: Stop, now: float) -> bool:
        used_share = self._applier.counted_bytes() / self._quota_bytes
        # The less space is left, the more users are stopped. They must resume with the others.
        if not stop.is_heaviest and (used_share < ROOM_SHARE or self._alarms.has_nospace):
            return True
        return used_share < RELEASE_SHARE and now >= stop.began_at + self._seconds

    def _is_exempt(self, user: str) -> bool:
        return not self._auth.is_enabled or self._auth.is_admin(user)

    def _written_bytes(self, user: str) -> int:
        # Count the user's waiting writes too, because many large ones could fill the whole reserve.
        applied_bytes = sum([one.get(user, 0) for one in self._intervals])
        return applied_bytes + self._proposals.unapplied_bytes.get(user, 0)

    def _stop_if_needed(self, user: str, cost_bytes: int) -> None:
        used_bytes = self._applier.counted_bytes()
        # The second condition is also true without a quota.
        if user in self.stopped or used_bytes >= self._quota_bytes or self._alarms.has_nospace:
            return
        left_bytes = self._quota_bytes - used_bytes - self._proposals.unapplied_bytes.get(user, 0)
        if left_bytes >= RESERVE_SHARE * self._quota_bytes and left_bytes > cost_bytes:
            return
        written_bytes = self._written_bytes(user)
        if written_bytes + cost_bytes >= left_bytes and not self._is_exempt(user):
            writers = {writer for one in self._intervals for writer in one}
            is_heaviest = all(self._written_bytes(writer) <= written_bytes for writer in writers)
            self.stopped[user] = Stop(self._clock.monotonic(), is_heaviest)
            self._log.warn(
                "stopped a user's writes, because they would fill the database; stop its program, "
                "then free space or raise --quota-backend-bytes",
                user=user,
                recently_written_bytes=written_bytes,
                counted_bytes=used_bytes,
                quota_bytes=self._quota_bytes,
            )
