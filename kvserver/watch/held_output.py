"""Keeps the responses of a stream in order while those for a long deletion are being encoded."""

from __future__ import annotations

from collections import deque
from typing import Final, NamedTuple

from kvserver.proto import rpc_pb2
from kvserver.watch.encoded import CachedResponse, send_large
from kvserver.watch.watcher import Sink, Watcher

HELD_BYTES_MAX: Final = 16 * 1024 * 1024
RESERVED_REVISIONS_MAX = 128  # not Final: the simulator changes it
"""Above either limit, watchers become unsynced as with any full stream."""


class Reservation(NamedTuple):
    """The place of a response that may be incomplete."""

    watcher: Watcher
    header: bytes
    response: CachedResponse


class HeldOutput:
    """A `Sink` that queues responses for another one. Owner: its stream."""

    def __init__(self, sink: Sink, fragment_bytes: int) -> None:
        self.sink = sink
        self.queue: deque[bytes | Reservation] = deque()
        self._fragment_bytes = fragment_bytes
        self._bytes = 0
        self._revisions: set[int] = set()

    @property
    def writable(self) -> bool:
        return self._bytes < HELD_BYTES_MAX and len(self._revisions) < RESERVED_REVISIONS_MAX

    def send(self, body: bytes) -> None:
        """Also passes on two older responses if possible, so the queue shrinks under any load."""
        for _ in range(min(2, len(self.queue))):
            if isinstance(self.queue[0], bytes):
                self.send_next()
        self.queue.append(body)
        self._bytes += len(body)

    def send_parts(self, parts: list[bytes]) -> None:
        self.send(b"".join(parts))

    def send_many(self, bodies: list[bytes]) -> None:
        for body in bodies:
            self.send(body)

    def reserve(self, reservation: Reservation) -> None:
        self.queue.append(reservation)
        self._revisions.add(reservation.response.next_revision)

    def drop_events(self, watcher: Watcher) -> None:
        """Drop the events and the progress of a watcher that has failed, or it would get those
        after a gap."""
        owns_id = watcher.stream.watchers.get(watcher.id) is watcher
        queued, self.queue = self.queue, deque()
        self._bytes = 0
        self._revisions.clear()
        for each in queued:
            if not isinstance(each, bytes):
                if each.watcher is not watcher:
                    self.reserve(each)
                continue
            response = rpc_pb2.WatchResponse.FromString(each)
            is_its = owns_id and response.watch_id == watcher.id
            if not is_its or response.created or response.canceled:
                self.queue.append(each)
                self._bytes += len(each)

    def send_next(self) -> int | None:
        """Pass on the oldest response. Returns the number of its events if it was reserved, else 0.
        None: it has to wait for the sink, or is incomplete."""
        oldest = self.queue[0]
        if not self.sink.writable:
            return None
        if isinstance(oldest, bytes):
            self.queue.popleft()
            self._bytes -= len(oldest)
            self.sink.send(oldest)
            return 0
        watcher, header, response = oldest
        if not response.is_complete:
            return None
        self.queue.popleft()
        self._revisions.discard(response.next_revision)
        send_large(self.sink, watcher, response.entries, header, self._fragment_bytes)
        return response.event_count
