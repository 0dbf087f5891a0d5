"""Defragments a member's database automatically (`--auto-defrag`).

A compaction frees pages inside the database file, but only a defragmentation shrinks the file.
space_policy.py decides whether that is needed, and how urgently. This module chooses the time, and
checks that the disk has room for a copy of the database."""

from __future__ import annotations

import asyncio
import math
from typing import Final

from kvserver.member.disk.defragmenter import Defragmenter, database_sizes
from kvserver.member.disk.storage import MemberStorage
from kvserver.member.maintenance.quota_alarm import QuotaAlarm
from kvserver.member.maintenance.space_policy import Remedy, needs_early_defragmentation
from kvserver.member.runtime import Runtime
from kvserver.member.state_machines import StateMachines
from kvserver.platform.scheduler import Job
from kvserver.storage.filesystem import RealFileSystem

REPEAT_SECONDS_MIN: Final = 3600.0
"""How long a defragmentation that isn't urgent waits after the previous attempt. Without this wait,
a failed attempt would be repeated at once, and a busy member would copy its file after every
compaction."""
RETRY_SECONDS: Final = 60.0
"""The delay before a failed attempt is repeated, if it is urgent."""


class AutoDefrag:
    """Checks the database's sizes every few seconds, and starts a defragmentation when one is due.
    Used only on the event loop."""

    def __init__(
        self,
        runtime: Runtime,
        state: StateMachines,
        quota: QuotaAlarm,
        defragmenter: Defragmenter,
        storage: MemberStorage,
        directory: str,
    ) -> None:
        """`directory` is the directory of the database file. Its disk must have room for a copy."""
        self._checks = Job(runtime.scheduler.maintenance, self._check)
        self._scheduler = runtime.scheduler
        self._limits = runtime.limits
        self._log = runtime.log
        self._state = state
        self._quota = quota
        self._defragmenter = defragmenter
        self._storage = storage
        self._directory = directory
        self._mostly_free_since = math.inf
        """When the file became mostly free pages; infinity if the file is mostly in use."""
        self._attempted_at = -math.inf
        self._failed_at = -math.inf
        self._defragmented_compact_revision = 0
        """The compact revision at the last defragmentation."""
        self._compacts_early = runtime.config.auto_compaction_retention_min > 0
        self._measured_compact_revision = 0
        self._compacted_bytes = 0
        """The bytes in use after the last compaction; 0 if a defragmentation has followed it."""
        self._defragmented_bytes = 0
        """The fewest bytes that were in use since the last defragmentation."""

    def start(self) -> None:
        self._checks.wake(self._limits.defrag_check_seconds)

    def _is_due(self) -> bool:
        now = self._scheduler.loop.time()
        remedy = self._quota.remedy()
        if remedy is Remedy.DEFRAGMENT_IN_TURN:
            self._mostly_free_since = min(self._mostly_free_since, now)
        else:
            self._mostly_free_since = math.inf
        is_busy = self._defragmenter.is_running or self._storage.is_installing
        if is_busy or self._state.store.compactions.jobs or self._scheduler.is_stopped:
            return False
        if remedy is Remedy.DEFRAGMENT_NOW or self._is_due_before_alarm():
            return now >= self._failed_at + RETRY_SECONDS
        copy_seconds = (
            self._storage.backend.size_in_use_bytes / self._limits.defrag_bytes_per_second
        )
        turn_seconds = max(self._limits.defrag_turn_seconds_min, copy_seconds)
        if remedy is Remedy.DEFRAGMENT_AFTER_COMPACTION:
            is_compacted = self._state.store.compact_revision > self._defragmented_compact_revision
            return is_compacted and now >= self._attempted_at + turn_seconds
        # A compaction frees space on all members at once. The members defragment in the order of
        # their IDs, `turn_seconds` apart, so that the copying doesn't slow down the disks of a
        # whole quorum. If no defragmentation is needed, `due_at` is infinity.
        members = self._state.membership.members()
        earlier_members = [member for member in members if member.id < self._quota.member_id]
        due_at = self._mostly_free_since + (len(earlier_members) + 1) * turn_seconds
        return now >= max(due_at, self._attempted_at + REPEAT_SECONDS_MIN)

    def _is_due_before_alarm(self) -> bool:
        return self._compacted_bytes > 0 and needs_early_defragmentation(
            self._quota.sizes(), self._compacted_bytes, self._defragmented_bytes
        )

    def _measure_finished_compaction(self) -> None:
        store = self._state.store
        storage = self._storage

        def measure() -> None:
            self._compacted_bytes = storage.backend.size_in_use_bytes
            self._defragmented_bytes = min(self._defragmented_bytes, self._compacted_bytes)

        if store.compact_revision > self._measured_compact_revision and not store.compactions.jobs:
            self._measured_compact_revision = store.compact_revision
            # Wait for two flushes, because the first may have begun before the last deletions.
            storage.when_durable(lambda: storage.when_durable(measure))

    def _check(self) -> bool:
        self._quota.clear_if_resolved()
        if self._compacts_early:
            self._measure_finished_compaction()
        if self._is_due():
            disk_bytes = self._scheduler.loop.run_in_executor(
                None, free_disk_bytes, self._directory
            )
            disk_bytes.add_done_callback(self._begin)
        else:
            self._checks.wake(self._limits.defrag_check_seconds)
        return False

    def _begin(self, disk_bytes: asyncio.Future[int]) -> None:
        backend = self._storage.backend
        needed_bytes = backend.size_in_use_bytes + self._limits.defrag_reserve_bytes
        if not self._is_due():
            self._checks.wake(self._limits.defrag_check_seconds)
        elif disk_bytes.result() < needed_bytes:
            failure = "too little disk space for an automatic defragmentation"
            self._log.warn(failure, **database_sizes(backend), needed_disk_bytes=needed_bytes)
            self._ended(failure)
        else:
            self._defragmented_compact_revision = self._state.store.compact_revision
            self._defragmenter.run(self._ended)

    def _ended(self, failure: str) -> None:
        self._attempted_at = self._scheduler.loop.time()
        if failure:
            self._failed_at = self._attempted_at
            self._defragmented_compact_revision = 0
        else:
            self._failed_at = -math.inf
            self._compacted_bytes = 0
            self._defragmented_bytes = self._storage.backend.size_in_use_bytes
        self._checks.wake(0.0)


def free_disk_bytes(directory: str) -> int:
    """Return the free disk space in `directory` that this process may use, or 0 if it is
    unknown."""
    try:
        return RealFileSystem().free_bytes(directory)
    except OSError:
        return 0
