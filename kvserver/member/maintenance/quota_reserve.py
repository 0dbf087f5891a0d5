"""Keeps the last tenth of the quota from a user who would fill it (spec/kv.md L9).

Every member counts the bytes that each user's applied entries add to the database, so the members
reach about the same decisions without a replicated state. A stopped user's writes are refused
before they are proposed, so applying stays deterministic.

Deletions can't be refused, but their tombstones can be larger than the reserve. So after a user was
stopped, tombstones don't count against the quota."""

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
FILE_RESERVE_SHARE: Final = 0.05
"""A file that grows into this last share of the quota despite its free pages stops users too."""
HEAVY_SHARE: Final = 0.02
"""A user who has written less than this share of the quota hasn't filled the database."""
INTERVALS: Final = 30
"""The number of intervals in which the writes of `WorkLimits.reserve_seconds` are counted."""


class Stop(NamedTuple):
    began_at: float
    is_heavy: bool
    """Whether the user had written `HEAVY_SHARE` of the quota."""


class QuotaReserve:
    """Decides which users may not write. Used only on the event loop."""

    def __init__(self, runtime: Runtime, applier: Applier, proposals: ProposalQueue) -> None:
        self.stopped: dict[str, Stop] = {}
        self._stop_revision = 0
        """The store's revision when a user was last stopped."""
        self._applier = applier
        self._store = applier.store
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
        self._in_use_bytes = 0
        self._file_bytes = 0
        """This and `_in_use_bytes` are the backend's sizes at the last tick."""

    def count(self, user: str, size_bytes: int) -> None:
        """Record that an applied entry of `user` has added `size_bytes` to the database."""
        written = self._intervals[-1]
        written[user] = written.get(user, 0) + size_bytes

    def count_deletions(self) -> None:
        """Take the store's new tombstones. They don't count against the quota until the last stop
        has ended and its revision is compacted, because leases can expire long after the stop."""
        store = self._store
        added_bytes = store.tombstone_bytes
        store.tombstone_bytes = 0
        is_after_stop = bool(self.stopped) or self._stop_revision > max(store.compact_revision, 0)
        if is_after_stop or self._would_stop_heavy_user(added_bytes):
            self._applier.excused_bytes += added_bytes

    def _would_stop_heavy_user(self, added_bytes: int) -> bool:
        """A user can delete its keys just before a stop, or before this member's next tick."""
        left_bytes = self._quota_bytes - self._used_bytes() - added_bytes
        if self._quota_bytes < 0 or left_bytes >= RESERVE_SHARE * self._quota_bytes:
            return False
        bytes_min = max(left_bytes, int(HEAVY_SHARE * self._quota_bytes))
        users = {user for one in self._intervals for user in one if not self._is_exempt(user)}
        return any(self._written_bytes(user) > bytes_min for user in users)

    def _written_bytes(self, user: str) -> int:
        return sum([one.get(user, 0) for one in self._intervals])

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
        self._note_freed_space()
        has_room = self._used_bytes() < RELEASE_SHARE * self._quota_bytes
        for user, stop in list(self.stopped.items()):
            is_over = has_room and now >= stop.began_at + self._seconds
            # The last bytes before an alarm stop every user. Most must resume when the alarm ends.
            is_bystander = self._alarms.has_nospace and not stop.is_heavy
            if is_over or is_bystander or self._is_exempt(user):
                del self.stopped[user]
                self._log.info("a user is no longer stopped", user=user)
        for user in self._intervals[-1]:
            self._stop_if_needed(user, 0)

    def _note_freed_space(self) -> None:
        backend = self._backend
        if backend.size_in_use_bytes < self._in_use_bytes:  # a compaction has ended the growth
            self._file_sizes = deque([backend.size_bytes], maxlen=2)
        if backend.size_bytes < self._file_bytes:  # after a defragmentation
            taken_bytes = backend.size_bytes - int((1 - RESERVE_SHARE) * self._quota_bytes)
            self._applier.excused_bytes = max(0, min(self._applier.excused_bytes, taken_bytes))
        self._in_use_bytes = backend.size_in_use_bytes
        self._file_bytes = backend.size_bytes

    def _is_exempt(self, user: str) -> bool:
        return not self._auth.is_enabled or self._auth.is_admin(user)

    def _used_bytes(self) -> int:
        return self._backend.size_in_use_bytes + self._backend.pending_bytes

    def _stop_if_needed(self, user: str, cost_bytes: int) -> None:
        used_bytes = self._used_bytes() - self._applier.excused_bytes
        has_quota_left = self._quota_bytes > 0 and used_bytes < self._quota_bytes
        if user in self.stopped or not has_quota_left or self._alarms.has_nospace:
            return
        # Count the user's waiting writes too, because many large ones could fill the whole reserve.
        unapplied_bytes = self._proposals.unapplied_bytes.get(user, 0)
        left_bytes = min(
            self._quota_bytes - used_bytes - unapplied_bytes,
            self._left_in_file_bytes(unapplied_bytes + cost_bytes),
        )
        if left_bytes >= RESERVE_SHARE * self._quota_bytes:
            return
        written_bytes = unapplied_bytes + self._written_bytes(user)
        if written_bytes + cost_bytes > left_bytes and not self._is_exempt(user):
            is_heavy = written_bytes >= HEAVY_SHARE * self._quota_bytes
            self.stopped[user] = Stop(self._clock.monotonic(), is_heavy)
            self._stop_revision = self._store.revision
            self._log.warn(
                "stopped a user's writes, because they would fill the database; stop its program, "
                "then free space or raise --quota-backend-bytes",
                user=user,
                recently_written_bytes=written_bytes,
                current_db_size_in_use_bytes=self._used_bytes(),
                quota_bytes=self._quota_bytes,
            )

    def _left_in_file_bytes(self, coming_bytes: int) -> int:
        """Return the room for the file to grow if it is about to reach the quota, and otherwise the
        quota. A file can grow despite free pages, because a large value needs adjacent pages."""
        file_bytes = self._backend.size_bytes + self._backend.pending_bytes + coming_bytes
        left_bytes = self._quota_bytes + self._applier.excused_bytes - file_bytes
        growth_bytes = file_bytes - self._file_sizes[0]
        if left_bytes > growth_bytes or left_bytes > FILE_RESERVE_SHARE * self._quota_bytes:
            return self._quota_bytes
        return max(left_bytes, int(HEAVY_SHARE * self._quota_bytes))
