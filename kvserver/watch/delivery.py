"""Builds watch responses from encoded events, and sends them to watchers.

Many watchers often need the same events, so they share the encoded bytes:

- An *entry* is an encoded event.
- A *body* is an encoded WatchResponse: a header, a watch ID and entries. Small bodies are cached by
  watch ID, in a dict named `bodies`.
- A large response is sent as a list of parts, so that its entries aren't copied for each stream."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Final

from kvserver.platform import failpoints
from kvserver.watch.watcher import BEFORE_SEND, Sink, Watcher
from kvserver.wire.watch_response import fragments

GROUP_BYTES_MAX: Final = 8 * 1024
"""Maximum total size of the responses that are sent to a stream together, in one HTTP/2 frame.
The events of a larger response aren't copied for each stream."""
_SHORT_EVENT_BYTES: Final = 2048
_JOINED_EVENTS_KEY: Final = 2**63
"""The key under which `bodies` caches the concatenated events of a large response. The other keys
are watch IDs, which are always smaller."""
_ID_BYTES_MAX: Final = 11
"""The maximum size of an encoded `watch_id` field."""
CACHED_BODIES_MAX: Final = 16
"""The maximum number of encoded watch responses that are cached for reuse on other streams."""


def deliver(
    watchers: Collection[Watcher],
    entries: Sequence[bytes],
    header: bytes,
    fragment_bytes: int,
    bodies: dict[int, bytes],
) -> list[Watcher]:
    """Send the encoded events `entries` to all watchers. Return the watchers whose stream is full.

    Hot path. `bodies` caches the encoded response by watch ID, so that watchers with the same ID on
    different streams share it. A response is split at `fragment_bytes` if the watcher allows."""
    blocked: list[Watcher] = []
    if failpoints.is_armed(BEFORE_SEND):
        blocked = [watcher for watcher in watchers if watcher.stream.must_delay()]
        watchers = [watcher for watcher in watchers if watcher not in blocked]
    events_bytes = len(entries[0]) if len(entries) == 1 else sum(map(len, entries))
    response_bytes = len(header) + _ID_BYTES_MAX + events_bytes
    may_need_fragments = len(entries) > 1 and response_bytes >= fragment_bytes
    if response_bytes > GROUP_BYTES_MAX or may_need_fragments:
        for watcher in watchers:
            if watcher.stream.sink.writable and watcher.stream.sink.admit(events_bytes):
                send_large(watcher.stream.sink, watcher, entries, header, fragment_bytes, bodies)
            else:
                blocked.append(watcher)
        return blocked
    # Send the responses for consecutive watchers of one stream as a group. Such watchers are
    # common, because a client often creates several watchers at once.
    group: list[bytes] = []
    group_sink: Sink | None = None
    group_max = 1 + GROUP_BYTES_MAX // response_bytes
    for watcher in watchers:
        sink = watcher.stream.sink
        if sink is not group_sink or len(group) >= group_max:
            if group_sink is not None:
                _send(group_sink, group)
                group = []
            group_sink = sink if sink.writable else None
        if group_sink is None:
            blocked.append(watcher)
            continue
        body = bodies.get(watcher.id)
        if body is None:
            body = bodies[watcher.id] = b"".join([header, watcher.id_field, *entries])
        watcher.had_events = True
        group.append(body)
    if group_sink is not None:
        _send(group_sink, group)
    return blocked


def _send(sink: Sink, bodies: list[bytes]) -> None:
    if len(bodies) == 1:
        sink.send(bodies[0])
    else:
        sink.send_many(bodies)


def send_large(
    sink: Sink,
    watcher: Watcher,
    entries: Sequence[bytes],
    header: bytes,
    fragment_bytes: int,
    bodies: dict[int, bytes],
) -> None:
    """Send the encoded events `entries` to a watcher. If the watcher allows fragmented responses,
    split the response at `fragment_bytes`. `bodies` is the cache of `deliver`."""
    watcher.had_events = True
    prefix = header + watcher.id_field
    size = (
        len(bodies[_JOINED_EVENTS_KEY]) if _JOINED_EVENTS_KEY in bodies else sum(map(len, entries))
    )
    if watcher.wants_fragments and len(prefix) + size >= fragment_bytes:
        for parts in fragments(prefix, entries, fragment_bytes):
            sink.send_parts(parts)
    elif size < _SHORT_EVENT_BYTES * len(entries):  # join short events once for all streams
        if _JOINED_EVENTS_KEY not in bodies:
            bodies[_JOINED_EVENTS_KEY] = b"".join(entries)
        sink.send_parts([prefix, bodies[_JOINED_EVENTS_KEY]])
    else:
        sink.send_parts([prefix, *entries])


class CachedResponse:
    """A watch response shared by all watchers with the same key range, options and next
    revision."""

    __slots__ = (
        "bodies",
        "entries",
        "event_count",
        "header",
        "is_complete",
        "is_full",
        "next_revision",
    )

    def __init__(self, entries: list[bytes], next_revision: int) -> None:
        self.entries = entries
        self.event_count = len(entries)
        self.is_complete = True
        """False while a `LongRevision` is still adding encoded events to this response."""
        self.is_full = False
        """Whether the response has the maximum number of revisions that etcd sends at once
        (`WATCH_CATCH_UP_REVISIONS_MAX`)."""
        self.next_revision = next_revision
        self.header = b""
        self.bodies: dict[int, bytes] = {}

    def send(self, watcher: Watcher, header: bytes, fragment_bytes: int) -> bool:
        """Send the response to a watcher, and return whether its stream accepted it."""
        # Cached bodies contain the header, so drop them if it has changed, or if the cache is full.
        # The joined events of a large response contain no header, and are kept.
        if _JOINED_EVENTS_KEY not in self.bodies and (
            header != self.header or len(self.bodies) >= CACHED_BODIES_MAX
        ):
            self.header = header
            self.bodies = {}
        blocked = deliver((watcher,), self.entries, header, fragment_bytes, self.bodies)
        return not blocked
