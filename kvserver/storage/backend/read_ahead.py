"""Reads records in another thread, so that the event loop finds their pages in memory.

LMDB maps its file into memory. A thread that reads a page which isn't in memory blocks until the
disk has delivered the page. This happens often if the database is larger than the memory, and on
the event loop it would delay all requests.
"""

from __future__ import annotations

import resource
from collections.abc import Sequence
from itertools import islice
from typing import Final

from kvserver.platform import system
from kvserver.storage.backend.api import RecordRange, UpcomingRecords
from kvserver.storage.backend.environment import Environment, lmdb_errors

RESIDENT_KEYS_MAX: Final = 50_000
_MAJOR_FAULTS: Final = 7
"""The index of `ru_majflt` in `getrusage`'s result; indexing is faster than the attribute."""


def major_faults() -> int:
    """How often this thread has waited for a page from the disk."""
    return int(resource.getrusage(system.THREAD_USAGE)[_MAJOR_FAULTS])


class ReadAheadJob:
    """Reads records to load their pages into memory.

    The event loop creates and closes the job; any thread may call `run`. Until it is closed, the
    job counts in `Environment.snapshots`, which keeps the database file open."""

    def __init__(self, environment: Environment, upcoming: UpcomingRecords) -> None:
        self.upcoming = upcoming
        self.page_faults = 0
        self._environment = environment
        environment.snapshots += 1

    def run(self) -> None:
        before = major_faults()
        upcoming = self.upcoming
        # Begin the transaction here and not in `__init__`, because LMDB allows only 126 readers,
        # and more jobs than that may be queued.
        with lmdb_errors("cannot read the backend"), self._environment.begin_read() as txn:
            cursor = txn.cursor()
            if isinstance(upcoming, RecordRange):
                if cursor.set_range(upcoming.first):
                    for key, _ in islice(cursor.iternext(), upcoming.limit):
                        if key >= upcoming.last:
                            break
            else:
                for key in upcoming:
                    cursor.get(key)
        self.page_faults = major_faults() - before

    def close(self) -> None:
        self._environment.release()


class ResidentRecords:
    """Remembers which records were read recently, and so are probably still in memory.

    The keys are kept in two sets. When the newer set is full, the older set is dropped."""

    __slots__ = ("_older", "_younger")

    def __init__(self) -> None:
        self._older: set[bytes] = set()
        self._younger: set[bytes] = set()

    def __contains__(self, revision_key: bytes) -> bool:
        return revision_key in self._younger or revision_key in self._older

    def add(self, revision_keys: Sequence[bytes]) -> None:
        if len(self._younger) + len(revision_keys) > RESIDENT_KEYS_MAX:
            self._older = self._younger
            self._younger = set()
        self._younger.update(revision_keys[-RESIDENT_KEYS_MAX:])

    def clear(self) -> None:
        self._older = set()
        self._younger = set()
