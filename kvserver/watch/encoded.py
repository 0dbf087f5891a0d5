"""Events encoded once, and responses shared by every watcher that may share them (design D7)."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final, Protocol

from kvserver.platform import failpoints
from kvserver.watch.watcher import NO_DELETE, NO_PUT, PREV_KV, Sink, Watcher
from kvserver.wire.watch_response import Event, event_entry, fragments

BEFORE_SEND: Final = "beforeSendWatchResponse"
BODIES_MAX: Final = 16
"""Responses kept for watchers of the same id: enough for many streams of one watcher each."""


class History(Protocol):
    """The part of the store that the hub uses."""

    @property
    def revision(self) -> int: ...

    @property
    def compact_revision(self) -> int: ...

    def events_from(
        self, main: int, sub: int, last_revision: int, limit: int
    ) -> Sequence[Event]: ...

    def kv_at(self, key: bytes, revision: int) -> bytes | None: ...


class EncodedEvents:
    """Events and their `WatchResponse.events` entries, made when first wanted.

    Both forms are kept, with and without prev_kv, because watchers of both kinds are common and
    a previous value costs a read of the store.
    """

    __slots__ = ("_history", "_plain", "_with_prev", "events")

    def __init__(self, events: Sequence[Event], history: History) -> None:
        self.events = events
        self._history = history
        self._plain: dict[int, bytes] = {}
        self._with_prev: dict[int, bytes] = {}

    def select(self, positions: Iterable[int], kind: int) -> list[bytes]:
        """Entries of the events at these positions that a watcher of this kind wants (W7)."""
        make = self._entry_with_prev if kind & PREV_KV else self._entry
        if not kind & (NO_PUT | NO_DELETE):
            return [make(position) for position in positions]
        events = self.events
        return [make(position) for position in positions if not is_filtered(events[position], kind)]

    def _entry(self, position: int) -> bytes:
        entry = self._plain.get(position)
        if entry is None:
            entry = self._plain[position] = event_entry(self.events[position], None)
        return entry

    def _entry_with_prev(self, position: int) -> bytes:
        entry = self._with_prev.get(position)
        if entry is None:
            event = self.events[position]
            prev_kv = prev_kv_of(event, self._history)
            entry = self._entry(position) if prev_kv is None else event_entry(event, prev_kv)
            self._with_prev[position] = entry
        return entry


def is_filtered(event: Event, kind: int) -> bool:
    """Whether a watcher of this kind filters out the event."""
    return bool(kind & (NO_DELETE if event.is_delete else NO_PUT))


def prev_kv_of(event: Event, history: History) -> bytes | None:
    """The key one revision earlier; none for creations or when compacted (N1-N3)."""
    if event.is_create or event.main - 1 < history.compact_revision:
        return None
    return history.kv_at(event.key, event.main - 1)


def deliver(
    watchers: Iterable[Watcher],
    entries: Sequence[bytes],
    header: bytes,
    limit_bytes: int,
    bodies: dict[int, bytes],
) -> list[Watcher] | None:
    """Send the same entries to every watcher whose sink takes them; returns the others.

    Hot path: once per watcher and revision. Watchers with the same id (each the first of its
    stream, say) share one bytes object; `bodies` are the responses made from these entries and
    this header so far.
    """
    if failpoints.is_armed(BEFORE_SEND):
        watchers = list(watchers)
        delayed = [watcher for watcher in watchers if watcher.stream.must_delay()]
        if delayed:
            others = [watcher for watcher in watchers if watcher not in delayed]
            return delayed + (_deliver(others, entries, header, limit_bytes, bodies) or [])
    return _deliver(watchers, entries, header, limit_bytes, bodies)


def _deliver(
    watchers: Iterable[Watcher],
    entries: Sequence[bytes],
    header: bytes,
    limit_bytes: int,
    bodies: dict[int, bytes],
) -> list[Watcher] | None:
    events = entries[0] if len(entries) == 1 else b"".join(entries)
    if len(entries) > 1 and len(events) + len(header) + _ID_BYTES_MAX >= limit_bytes:
        return _deliver_large(watchers, entries, header, limit_bytes)
    slow: list[Watcher] | None = None
    # Neighbours of one stream, which were often created one after the other, go out together.
    together: list[bytes] = []
    neighbour: Sink | None = None
    together_max = 1 + TOGETHER_BYTES_MAX // (len(header) + len(events) + _ID_BYTES_MAX)
    for watcher in watchers:
        sink = watcher.sink
        if sink is not neighbour or len(together) >= together_max:
            if neighbour is not None and together:
                _send(neighbour, together)
                together = []
            neighbour = sink if sink.writable else None
        if neighbour is None:
            if slow is None:
                slow = []
            slow.append(watcher)
            continue
        watch_id = watcher.id
        body = bodies.get(watch_id)
        if body is None:
            body = bodies[watch_id] = header + watcher.id_field + events
        watcher.had_events = True
        together.append(body)
    if neighbour is not None and together:
        _send(neighbour, together)
    return slow


TOGETHER_BYTES_MAX: Final = 8 * 1024
"""Responses for one stream that are handed over at once: they fit a frame."""


def _send(sink: Sink, bodies: list[bytes]) -> None:
    if len(bodies) == 1:
        sink.send(bodies[0])
    else:
        sink.send_many(bodies)


_ID_BYTES_MAX: Final = 11


def _deliver_large(
    watchers: Iterable[Watcher], entries: Sequence[bytes], header: bytes, limit_bytes: int
) -> list[Watcher]:
    slow = []
    for watcher in watchers:
        if watcher.sink.writable:
            send_large(watcher.sink, watcher, entries, header, limit_bytes)
        else:
            slow.append(watcher)
    return slow


def send_large(
    sink: Sink, watcher: Watcher, entries: Sequence[bytes], header: bytes, limit_bytes: int
) -> None:
    """Send a response that may reach the fragment limit F (D6, D7)."""
    watcher.had_events = True
    prefix = header + watcher.id_field
    if watcher.wants_fragments and len(prefix) + sum(map(len, entries)) >= limit_bytes:
        for parts in fragments(prefix, entries, limit_bytes):
            sink.send_parts(parts)
    else:
        sink.send_parts([prefix, *entries])


class CachedResponse:
    """A response for all watchers of one interval, kind and cursor."""

    __slots__ = ("bodies", "entries", "event_count", "header", "is_complete", "next_revision")

    def __init__(self, entries: list[bytes], next_revision: int) -> None:
        self.entries = entries
        self.event_count = len(entries)
        self.is_complete = True
        """False while a `LongRevision` adds entries, each of which may be several events."""
        self.next_revision = next_revision
        self.header = b""
        self.bodies: dict[int, bytes] = {}

    def send(self, watcher: Watcher, header: bytes, limit_bytes: int) -> bool:
        """Whether the watcher's stream accepted it."""
        if header != self.header or len(self.bodies) >= BODIES_MAX:
            self.header = header
            self.bodies = {}
        return not deliver((watcher,), self.entries, header, limit_bytes, self.bodies)
