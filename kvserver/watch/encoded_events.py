"""Encodes watch events as protobuf, and caches the result so that all watchers share it."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Protocol

from kvserver.storage.mvcc.event import Event
from kvserver.watch.watcher import NO_DELETE, NO_PUT, PREV_KV
from kvserver.wire.watch_response import event_entry


class History(Protocol):
    """The interface through which watchers read past events and values from the MVCC store."""

    @property
    def revision(self) -> int: ...

    @property
    def compact_revision(self) -> int: ...

    def events_from(self, main: int, sub: int, last_revision: int, limit: int) -> Sequence[Event]:
        """Return up to `limit` events, oldest first. They start at position `sub` within the
        revision `main`, and go no further than `last_revision`."""
        ...

    def kv_at(self, key: bytes, revision: int) -> bytes | None: ...


class EncodedEvents:
    """A list of watch events with a cache of their protobuf encodings. Each event has two
    encodings: with and without prev_kv."""

    __slots__ = ("_history", "_plain", "_with_prev", "events", "with_prev_bytes")

    def __init__(self, events: Sequence[Event], history: History) -> None:
        self.events = events
        self.with_prev_bytes = 0
        """The size of the cached encodings with prev_kv."""
        self._history = history
        self._plain: dict[int, bytes] = {}
        self._with_prev: dict[int, bytes] = {}

    def select(self, positions: Iterable[int], options: int) -> list[bytes]:
        """Return the encoded events at `positions`, without the events that a watcher's `options`
        filter out."""
        encode = self._entry_with_prev if options & PREV_KV else self._entry
        if not options & (NO_PUT | NO_DELETE):
            return [encode(position) for position in positions]
        events = self.events
        return [
            encode(position) for position in positions if not is_filtered(events[position], options)
        ]

    def _entry(self, position: int) -> bytes:
        entry = self._plain.get(position)
        if entry is None:
            entry = self._plain[position] = encode_event(self.events[position], None)
        return entry

    def _entry_with_prev(self, position: int) -> bytes:
        entry = self._with_prev.get(position)
        if entry is None:
            event = self.events[position]
            prev_kv = prev_kv_of(event, self._history)
            entry = self._entry(position) if prev_kv is None else encode_event(event, prev_kv)
            self._with_prev[position] = entry
            self.with_prev_bytes += len(entry)
        return entry


def encode_event(event: Event, prev_kv: bytes | None) -> bytes:
    return event_entry(event.is_delete, event.kv, prev_kv)


def is_filtered(event: Event, options: int) -> bool:
    """Whether a watcher with these options filters out the event."""
    return bool(options & (NO_DELETE if event.is_delete else NO_PUT))


def prev_kv_of(event: Event, history: History) -> bytes | None:
    """Return the encoded `KeyValue` that the event's key had before the event. Return None if the
    key didn't exist or the previous revision is compacted (spec/watch.md N1-N3)."""
    if event.is_create or event.main - 1 < history.compact_revision:
        return None
    return history.kv_at(event.key, event.main - 1)
