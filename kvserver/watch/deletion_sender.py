"""Sends the watch events of a request that deletes very many keys, without blocking the event loop.

Encoding these events takes many steps, and newer revisions are applied meanwhile. To keep the
responses of each stream in order:

1. Each affected stream gets a `ResponseQueue`, with a placeholder for the deletion's response.
2. While `LongRevision` encodes the events, newer responses are queued behind the placeholder.
3. When all events are encoded, the queued responses are sent, and the queue is removed."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from typing import NamedTuple

from kvserver.limits import WorkLimits
from kvserver.proto import rpc_pb2
from kvserver.watch.delivery import CachedResponse, send_large
from kvserver.watch.encoded_events import History
from kvserver.watch.long_revision import LongRevision
from kvserver.watch.unsynced_watchers import READ_EVENT_MICROSECONDS
from kvserver.watch.watcher import Sink, StreamState, Watcher


class DeletionResponse(NamedTuple):
    """One watcher's response for a large deletion, whose events may not all be encoded yet."""

    watcher: Watcher
    header: bytes
    events: CachedResponse


class ResponseQueue:
    """Queues a watch stream's responses while the events of a large deletion are being encoded. It
    implements `Sink`, so that it can replace the stream's `output` during that time."""

    def __init__(self, output: Sink, fragment_bytes: int, limits: WorkLimits) -> None:
        self._deletions_max = limits.queued_deletions_max
        self._bytes_max = limits.queued_bytes_max
        self._output = output
        self.responses: deque[bytes | DeletionResponse] = deque()
        self._fragment_bytes = fragment_bytes
        self._bytes = 0
        self._revisions: set[int] = set()
        """One revision for each queued deletion, to count the deletions."""

    @property
    def writable(self) -> bool:
        return self._bytes < self._bytes_max and len(self._revisions) < self._deletions_max

    @property
    def batch_bytes_max(self) -> int:
        return self._output.batch_bytes_max

    def admit(self, size: int) -> bool:
        return self._output.admit(size)

    def send(self, body: bytes) -> None:
        """Add a watch response to the queue. Also send up to two older responses, so that the queue
        shrinks even under constant load."""
        for _ in range(min(2, len(self.responses))):
            if isinstance(self.responses[0], bytes):
                self.send_next()
        self.responses.append(body)
        self._bytes += len(body)

    def send_parts(self, parts: list[bytes]) -> None:
        self.send(b"".join(parts))

    def send_many(self, bodies: list[bytes]) -> None:
        for body in bodies:
            self.send(body)

    def add_deletion(self, response: DeletionResponse) -> None:
        self.responses.append(response)
        self._revisions.add(response.events.next_revision)

    def drop_events(self, watcher: Watcher) -> None:
        """Remove the queued events and progress notifications of a failed watcher. Sending them
        would hide that earlier events are missing."""
        # If the client has cancelled the watcher, a new watcher may have the same ID.
        owns_id = watcher.stream.watchers.get(watcher.id) is watcher
        queued = self.responses
        self.responses = deque()
        self._bytes = 0
        self._revisions.clear()
        for item in queued:
            if not isinstance(item, bytes):
                if item.watcher is not watcher:
                    self.add_deletion(item)
                continue
            response = rpc_pb2.WatchResponse.FromString(item)
            is_for_watcher = owns_id and response.watch_id == watcher.id
            if not is_for_watcher or response.created or response.canceled:
                self.responses.append(item)
                self._bytes += len(item)

    def send_next(self) -> int | None:
        """Send the oldest queued watch response. Return its number of events if it is for a large
        deletion, else 0. Return None if the response can't be sent yet."""
        oldest = self.responses[0]
        if not self._output.writable:
            return None
        if isinstance(oldest, bytes):
            self.responses.popleft()
            self._bytes -= len(oldest)
            self._output.send(oldest)
            return 0
        watcher, header, events = oldest
        if not events.is_complete or not self._output.admit(sum(map(len, events.entries))):
            return None
        self.responses.popleft()
        self._revisions.discard(events.next_revision)
        send_large(
            self._output, watcher, events.entries, header, self._fragment_bytes, events.bodies
        )
        return events.event_count


class DeletionSender:
    """Encodes and sends the watch events of requests that delete very many keys. Used only by
    `WatchHub`.

    The callback `fail(watchers, error)` cancels watchers whose events can't be read."""

    def __init__(
        self,
        fragment_bytes: int,
        limits: WorkLimits,
        fail: Callable[[Iterable[Watcher], Exception], None],
    ) -> None:
        self.encoding: deque[LongRevision] = deque()
        self.queues: dict[StreamState, ResponseQueue] = {}
        self.ready: deque[StreamState] = deque()
        """Streams that may be able to send a queued response."""
        self._fragment_bytes = fragment_bytes
        self._limits = limits
        self._fail = fail

    def add(self, deletion: History, watchers: list[Watcher], header: bytes) -> None:
        """Start sending a large deletion to `watchers`: queue a placeholder response for each of
        them. `encode` later fills in the events."""
        encoder = LongRevision(
            deletion, deletion.revision, watchers, self._fragment_bytes, self._limits
        )
        self.encoding.append(encoder)
        for watcher in watchers:
            stream = watcher.stream
            if stream not in self.queues:
                stream.sink = self.queues[stream] = ResponseQueue(
                    stream.output, self._fragment_bytes, self._limits
                )
            response = DeletionResponse(watcher, header, encoder.response(watcher))
            self.queues[stream].add_deletion(response)

    def encode(self) -> int:
        """Encode some events of one large deletion. Return the estimated cost in microseconds."""
        deletion = self.encoding.popleft()
        count = 0
        try:
            count = deletion.read()
            if not deletion.is_complete:
                self.encoding.append(deletion)  # deletions take turns, so small ones finish early
                return READ_EVENT_MICROSECONDS * count
        except Exception as error:
            for watcher in deletion.watchers:
                if watcher.stream in self.queues:
                    self.queues[watcher.stream].drop_events(watcher)
            self._fail(deletion.watchers, error)
        self.ready.extend(self.queues)
        return READ_EVENT_MICROSECONDS * count

    def send_next(self, stream: StreamState) -> int | None:
        """Send a stream's oldest queued watch response. Return the number of deletion events sent,
        or None if no response can be sent now."""
        queue = self.queues.get(stream)
        if queue is None:
            return None
        events = queue.send_next()
        if events is not None:
            if queue.responses:
                self.ready.append(stream)
            else:
                self.remove_queue(stream)
        return events

    def remove_queue(self, stream: StreamState) -> None:
        """Discard a watch stream's queued responses. Later responses are sent directly."""
        self.queues.pop(stream, None)
        stream.sink = stream.output
