"""Defragments the database when most of its file is free (`--auto-defrag`)."""

from __future__ import annotations

import asyncio
from typing import Final

from kvserver.limits import WAL_SEGMENT_BYTES
from kvserver.member.disk.storage import MemberStorage, database_sizes
from kvserver.observability.logs import Logger
from kvserver.platform.scheduler import Job, Scheduler
from kvserver.storage.filesystem import RealFileSystem
from kvserver.storage.mvcc.compaction import Compactions

FREE_BYTES_MIN: Final = 100 * 1024 * 1024
DISK_RESERVE_BYTES: Final = 4 * WAL_SEGMENT_BYTES
"""The disk space that the copy must leave free, because the WAL grows meanwhile."""
CHECK_SECONDS: Final = 60.0
REPEAT_SECONDS_MIN: Final = 3600.0
"""The time after an attempt, whatever its result. Otherwise a failure would be repeated every
minute, and a member that fills its file between two compactions would copy it after each."""


class AutoDefrag:
    """Checks the database's sizes every minute. Used only on the event loop."""

    def __init__(
        self,
        scheduler: Scheduler,
        storage: MemberStorage,
        compactions: Compactions,
        directory: str,
        log: Logger,
    ) -> None:
        """`directory` contains the database."""
        self._checks = Job(scheduler.maintenance, self._check)
        self._scheduler = scheduler
        self._compactions = compactions
        self._storage = storage
        self._directory = directory
        self._log = log

    def start(self) -> None:
        self._checks.wake(CHECK_SECONDS)

    def _is_due(self) -> bool:
        storage = self._storage
        is_busy = storage.is_defragmenting or storage.is_installing or self._compactions.jobs
        used = storage.backend.size_in_use_bytes
        free = storage.backend.size_bytes - used
        return free > max(used, FREE_BYTES_MIN) and not is_busy and not self._scheduler.is_stopped

    def _check(self) -> bool:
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
            sizes = database_sizes(backend) | {"needed_disk_bytes": needed}
            self._log.warn("too little disk space for an automatic defragmentation", **sizes)
            self._checks.wake(REPEAT_SECONDS_MIN)
        else:
            self._storage.defragment(lambda failure: self._checks.wake(REPEAT_SECONDS_MIN))


def free_disk_bytes(directory: str) -> int:
    """Return the space that this user may fill, or 0 if it is unknown."""
    try:
        return RealFileSystem().free_bytes(directory)
    except OSError:
        return 0
