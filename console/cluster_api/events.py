"""Reads the past changes of a key or a key range, for pages that show history.

A range's changes are replayed: a watch starts at an old revision and ends at a given one. There can
be very many, so the time, the number of events and their size are limited."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from itertools import chain
from typing import Any

from console.cluster_api import conversion
from console.cluster_api.errors import cluster_errors
from console.cluster_api.read_slots import read_slot
from console.domain.history.versions import KeyVersions
from console.domain.records import Event, History
from kvserver.admin.history.key_history import KeyHistory
from kvserver.admin.history.replay import Replay
from kvserver.client import Client
from kvserver.client.key_ranges import KeyRange

HISTORY_SECONDS = 20.0
EVENTS_MAX = 1000
VERSIONS_MAX = 50
BYTES_MAX = 32 * 1024 * 1024
PREFETCHED_BYTES = 256 * 1024


class Scan:
    """An iterable over the past events of a key range, oldest first. It can be used only once.
    Afterwards, `covered` tells which revisions were read."""

    def __init__(
        self,
        client: Client,
        keys: KeyRange,
        *,
        start: int,
        until: int,
        seconds: float | None = None,
    ) -> None:
        self._until = until
        self._replay = Replay(
            client,
            keys.start,
            keys.range_end,
            start=start,
            until=until,
            seconds=HISTORY_SECONDS if seconds is None else seconds,
            has_prev=True,
        )
        self._batches = self._replay.batches()
        self._prefetched: list[list[Any]] = []

    def without_prev(self) -> Scan:
        """Make this scan omit the previous version of each changed key, and return the scan.

        This is faster, because etcd reads the previous versions one by one before it sends any
        event. After a large deletion, that can take minutes."""
        self._replay.has_prev = False
        return self

    def prefetch(self) -> None:
        """Read the first events, up to about PREFETCHED_BYTES. This may run in another thread,
        before the iteration begins. Raises `ClusterError` if the replay fails."""
        size_bytes = 0
        with cluster_errors():
            for batch in self._batches:
                self._prefetched.append(batch)
                size_bytes += sum(event.ByteSize() for event in batch)
                if size_bytes > PREFETCHED_BYTES:
                    return

    def __iter__(self) -> Iterator[Event]:
        read_slot.take()
        with cluster_errors(), closing(self._batches):
            for batch in chain(self._prefetched, self._batches):
                for event in map(conversion.event, batch):
                    read_slot.count(event.size_bytes)
                    yield event

    def covered(self, events: tuple[Event, ...] = (), left_out: int = 0) -> History:
        """Return a `History` that says which revisions the scan has read. `events` are the events
        that the caller kept, and `left_out` is the number that it dropped."""
        replay = self._replay
        return History(
            events=events,
            first=replay.first_revision,
            compacted=replay.compact_revision,
            read_to=min(replay.last_revision, self._until),
            until=self._until,
            left_out=left_out,
            is_complete=replay.is_complete,
        )

    def newest(self) -> History:
        """Read the key range's past events and return the newest ones, up to the count and size
        limits. The result also says how many older events were left out."""
        kept: deque[Event] = deque()
        kept_bytes = left_out = 0
        for event in self:
            kept.append(event)
            kept_bytes += event.size_bytes
            while len(kept) > EVENTS_MAX or kept_bytes > BYTES_MAX:
                kept_bytes -= kept.popleft().size_bytes
                left_out += 1
        return self.covered(tuple(kept), left_out)


def key_versions(
    client: Client, key: bytes, *, until: int, compacted: int, replay_from: int
) -> KeyVersions:
    """Read one page of a key's changes, newest first, beginning at revision `until`. The page ends
    after VERSIONS_MAX changes or about BYTES_MAX bytes. `compacted` is the cluster's compaction
    revision, and `replay_from` is the oldest revision at which a watch may start."""
    history = KeyHistory(
        client,
        key,
        until=until,
        compacted=compacted,
        replay_from=lambda _: replay_from,
        seconds=HISTORY_SECONDS,
    )
    read_slot.take()
    events: list[Event] = []
    size_bytes = 0
    for event in map(conversion.event, history):
        read_slot.count(event.size_bytes)
        if events:
            events[-1] = replace(events[-1], prev=event.now)
        if len(events) == VERSIONS_MAX or size_bytes > BYTES_MAX:
            return KeyVersions(events, next_revision=event.revision)
        events.append(event)
        size_bytes += event.size_bytes
    return KeyVersions(events, unread=0 if history.is_complete else history.unread)
