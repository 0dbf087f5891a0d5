"""Keeps the last tenth of the quota from a user who would fill it (spec/kv.md L9).

Every member counts the bytes that each user's applied entries add to the database, so the members
reach about the same decisions without a replicated state. A stopped user's writes are refused
before they are proposed, so applying stays deterministic."""

from __future__ import annotations

from collections import deque
from typing import Final

from kvserver import errors
from kvserver.apply.applier import Applier
from kvserver.member.proposals import ProposalQueue
from kvserver.member.runtime import Runtime

RESERVE_SHARE: Final = 0.1
RELEASE_SHARE: Final = 0.95
"""A stopped user stays stopped while this share of the quota is in use."""
FILE_RESERVE_SHARE: Final = 0.05
FILE_WRITER_SHARE_MIN: Final = 0.02
"""A file that grows into the last `FILE_RESERVE_SHARE` of the quota despite its free pages stops
only users who have written this share of the quota."""
INTERVALS: Final = 30
"""The number of intervals in which the writes of `WorkLimits.reserve_seconds` are counted."""


class QuotaReserve:
    """Decides which users may not write. Used only on the event loop."""

    def __init__(self, runtime: Runtime, applier: Applier, proposals: ProposalQueue) -> None:
        self.stopped: dict[str, float] = {}
        """The monotonic time at which each stopped user was stopped."""
        self._clock = runtime.clock
        self._log = runtime.log
        self._seconds = runtime.limits.reserve_seconds
        self._quota_bytes = applier.quota_bytes
        self._auth = applier.auth.store
        self._alarms = applier.alarms
        self._backend = applier.store.backend
        self._proposals = proposals
        self._intervals: deque[dict[str, int]] = deque([{}], maxlen=INTERVALS)
        """The bytes that each user has written in each interval, oldest first."""
        self._interval_began_at = self._clock.monotonic()
        self._file_sizes: deque[int] = deque([self._backend.size_bytes], maxlen=2)
        """The size of the file when the last two intervals began."""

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
            self._file_sizes.append(self._backend.size_bytes)
        has_room = self._used_bytes() < RELEASE_SHARE * self._quota_bytes
        for user, stopped_at in list(self.stopped.items()):
            if self._is_exempt(user) or (has_room and now >= stopped_at + self._seconds):
                del self.stopped[user]
                self._log.info("a user is no longer stopped", user=user)
        for user in self._intervals[-1]:
            self._stop_if_needed(user, 0)

    def _is_exempt(self, user: str) -> bool:
        # An alarm refuses the writes of all users, and they must be able to resume when it ends.
        return not self._auth.is_enabled or self._auth.is_admin(user) or self._alarms.has_nospace

    def _used_bytes(self) -> int:
        return self._backend.size_in_use_bytes + self._backend.pending_bytes

    def _stop_if_needed(self, user: str, cost_bytes: int) -> None:
        used_bytes = self._used_bytes()
        if user in self.stopped or used_bytes >= self._quota_bytes:  # also true without a quota
            return
        # Count the user's waiting writes too, because many large ones could fill the whole reserve.
        unapplied_bytes = self._proposals.unapplied_bytes.get(user, 0)
        left_bytes = min(
            self._quota_bytes - used_bytes - unapplied_bytes,
            self._left_in_file_bytes(unapplied_bytes + cost_bytes),
        )
        if left_bytes >= RESERVE_SHARE * self._quota_bytes:
            return
        written_bytes = unapplied_bytes + sum([one.get(user, 0) for one in self._intervals])
        if written_bytes + cost_bytes > left_bytes and not self._is_exempt(user):
            self.stopped[user] = self._clock.monotonic()
            self._log.warn(
                "stopped a user's writes, because they would fill the database; stop its program, "
                "then free space or raise --quota-backend-bytes",
                user=user,
                recently_written_bytes=written_bytes,
                current_db_size_in_use_bytes=used_bytes,
                quota_bytes=self._quota_bytes,
            )

    def _left_in_file_bytes(self, coming_bytes: int) -> int:
        """Return the room for the file to grow if it is about to reach the quota, and otherwise the
        quota. A file can grow despite free pages, because a large value needs adjacent pages."""
        file_bytes = self._backend.size_bytes + self._backend.pending_bytes + coming_bytes
        left_bytes = self._quota_bytes - file_bytes
        growth_bytes = file_bytes - self._file_sizes[0]
        if left_bytes > growth_bytes or left_bytes > FILE_RESERVE_SHARE * self._quota_bytes:
            return self._quota_bytes
        return max(left_bytes, int(FILE_WRITER_SHARE_MIN * self._quota_bytes))
