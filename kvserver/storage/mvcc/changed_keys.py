"""Selects the revisions that changed certain keys, in steps that don't block the event loop."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final

from kvserver.storage.backend.api import UpcomingRecords
from kvserver.storage.mvcc.event import EVENTS_BYTES_MAX
from kvserver.storage.mvcc.revision import revision_key
from kvserver.storage.mvcc.store import Store

STEP_READS: Final = 16
READ_EVENTS: Final = 32


class ChangedKeysCursor:
    """Finds those of `revisions` that changed a key for which `is_wanted` is true. A change counts
    only while the store has it, so a compaction leaves only each key's version at that revision."""

    def __init__(
        self, store: Store, revisions: Iterable[int], is_wanted: Callable[[bytes], bool]
    ) -> None:
        self.found: list[int] = []
        self._store = store
        self._is_wanted = is_wanted
        existing = {revision for revision in revisions if 0 < revision <= store.revision}
        self._left = sorted(existing, reverse=True)
        self._next_sub = 0
        """Where to continue within the revision at the end of `_left`."""

    def upcoming(self) -> UpcomingRecords | None:
        return [revision_key(main, 0) for main in self._left[-STEP_READS:]]

    def step(self) -> bool:
        """Read more. Return whether all revisions have been checked."""
        read_bytes = 0
        for _ in range(STEP_READS):
            if not self._left or read_bytes >= EVENTS_BYTES_MAX:
                break
            read_bytes += self._read()
        return not self._left

    def _read(self) -> int:
        """Check the next events of the current revision, and return their size."""
        main = self._left[-1]
        events = self._store.events_from(main, self._next_sub, main, READ_EVENTS)
        is_found = any(self._is_wanted(event.key) for event in events)
        if is_found:
            self.found.append(main)
        if is_found or not events:
            self._left.pop()
            self._next_sub = 0
        else:
            self._next_sub = events[-1].sub + 1
        return sum(len(event.kv) for event in events)
