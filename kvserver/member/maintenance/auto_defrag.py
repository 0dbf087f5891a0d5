"""Defragments the database when most of its file is free, or when that resolves a NOSPACE alarm,
which it then clears (`--auto-defrag`)."""

from __future__ import annotations

import asyncio
import math
from typing import Final

from kvserver.limits import WAL_SEGMENT_BYTES
from kvserver.member.disk.storage import MemberStorage, database_sizes
from kvserver.member.maintenance.quota_alarm import QuotaAlarm
from kvserver.member.state_machines import StateMachines
from kvserver.observability.logs import Logger
from kvserver.platform.scheduler import Job, Scheduler
from kvserver.storage.filesystem import RealFileSystem

FREE_BYTES_MIN: Final = 100 * 1024 * 1024
DISK_RESERVE_BYTES: Final = 4 * WAL_SEGMENT_BYTES
"""The disk space that the copy must leave free, because the WAL grows meanwhile."""
CHECK_SECONDS: Final = 2.0
REPEAT_SECONDS_MIN: Final = 3600.0
"""The time after an attempt, whatever its result. Otherwise a failure would be repeated at once,
and a member that fills its file between two compactions would copy it after each."""
RETRY_SECONDS: Final = 60.0
"""The time after a failed attempt while writes are refused."""
TURN_SECONDS_MIN: Final = 60.0
SLOW_COPY_BYTES_PER_SECOND: Final = 20 * 1024 * 1024
"""A compaction makes all members due at once. They start in the order of their IDs, and each is
given the time that a slow disk needs."""


class AutoDefrag:
    """Checks the database's sizes every few seconds. Used only on the event loop."""

    def __init__(
        self,
        scheduler: Scheduler,
        storage: MemberStorage,
        state: StateMachines,
        quota: QuotaAlarm,
        directory: str,
        log: Logger,
    ) -> None:
        """`directory` contains the database."""
        self._checks = Job(scheduler.maintenance, self._check)
        self._scheduler = scheduler
        self._state = state
        self._storage = storage
        self._quota = quota
        self._directory = directory
        self._log = log
        self._free_since = math.inf
        self._attempted_at = self._failed_at = -math.inf
        self._copied_compaction = 0
        """The compact revision at the last defragmentation."""

    def start(self) -> None:
        self._checks.wake(CHECK_SECONDS)

    def _is_due(self) -> bool:
        storage, now = self._storage, self._scheduler.loop.time()
        used = storage.backend.size_in_use_bytes
        is_free = storage.backend.size_bytes - used > max(used, FREE_BYTES_MIN)
        self._free_since = min(self._free_since, now) if is_free else math.inf
        is_busy = storage.is_defragmenting or storage.is_installing
        if is_busy or self._state.store.compactions.jobs or self._scheduler.is_stopped:
            return False
        turn_seconds = max(TURN_SECONDS_MIN, used / SLOW_COPY_BYTES_PER_SECOND)
        if self._quota.is_full():
            if self._quota.are_free_pages_enough():
                return now >= self._failed_at + RETRY_SECONDS
            # A compaction can also leave most pages nearly empty, which no size shows.
            is_compacted = self._state.store.compact_revision > self._copied_compaction
            return is_compacted and now >= self._attempted_at + turn_seconds
        earlier = sum(m.id < self._quota.member_id for m in self._state.membership.members())
        due_at = self._free_since + (earlier + 1) * turn_seconds
        return now >= max(due_at, self._attempted_at + REPEAT_SECONDS_MIN)

    def _check(self) -> bool:
        self._quota.clear_if_resolved()
        if self._is_due():
            measured = self._scheduler.loop.run_in_executor(None, free_disk_bytes, self._directory)
            measured.add_done_callback(self._begin)
        else:
            self._checks.wake(CHECK_SECONDS)
        return False

    def _begin(self, disk_bytes: asyncio.Future[int]) -> None:
        backend = self._storage.backend
        needed = backend.size_in_use_bytes + DISK_RESERVE_BYTES
        if not self._is_due():
            self._checks.wake(CHECK_SECONDS)
        elif disk_bytes.result() < needed:
            failure = "too little disk space for an automatic defragmentation"
            self._log.warn(failure, **database_sizes(backend), needed_disk_bytes=needed)
            self._ended(failure)
        else:
            self._copied_compaction = self._state.store.compact_revision
            self._storage.defragment(self._ended)

    def _ended(self, failure: str) -> None:
        self._attempted_at = self._scheduler.loop.time()
        self._failed_at = self._attempted_at if failure else -math.inf
        self._copied_compaction = 0 if failure else self._copied_compaction
        self._checks.wake(0.0)


def free_disk_bytes(directory: str) -> int:
    """Return the space that this user may fill, or 0 if it is unknown."""
    try:
        return RealFileSystem().free_bytes(directory)
    except OSError:
        return 0
