"""Handles the requests of a watch stream: create, cancel and progress (spec/watch.md §1).

One gRPC stream can carry many watchers, each with its own watch ID. `WatchHub` sends their events.
A watcher is *synced* if it has received all events up to the current revision."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from kvserver.errors import Compacted, PermissionDenied
from kvserver.proto import rpc_pb2
from kvserver.watch.hub import WatchHub
from kvserver.watch.watcher import (
    NO_DELETE,
    NO_PUT,
    NUL,
    PREV_KV,
    Phase,
    Sink,
    StreamState,
    Watcher,
)

Authorize = Callable[[bytes, bytes, bool], str | None]
"""A function that checks whether the user may watch [key, end), and is told whether the stream has
no watcher yet. It returns an error message, or None if the watch is allowed (spec/watch.md §6)."""

BROADCAST_ID: Final = -1
"""The watch ID in responses that belong to no watcher: rejections and stream-wide progress."""
RANGE_EMPTY: Final = "mvcc: watcher range is empty"
DUPLICATE_ID: Final = "mvcc: duplicate watch ID provided on the WatchStream"

_FILTERS: Final = {
    rpc_pb2.WatchCreateRequest.NOPUT: NO_PUT,
    rpc_pb2.WatchCreateRequest.NODELETE: NO_DELETE,
}


class WatchStream:
    """Handles the requests of one watch stream. Used only on the event loop.

    The caller must stop passing requests while the stream's output is full. Otherwise a client that
    never reads its responses could exhaust the memory."""

    def __init__(
        self,
        hub: WatchHub,
        output: Sink,
        authorize: Authorize | None = None,
        resume_later: Callable[[float, StreamState], None] | None = None,
    ) -> None:
        """`resume_later(seconds, state)` must resume sending after a failpoint has delayed it."""
        self.state = StreamState(output, resume_later)
        self._hub = hub
        self._authorize = authorize
        self._next_id = 0
        hub.streams[self.state] = None

    def request(self, request: rpc_pb2.WatchRequest) -> None:
        """Handle one request; an empty or unknown one is ignored."""
        kind = request.WhichOneof("request_union")
        if kind == "create_request":
            self._create(request.create_request)
        elif kind == "cancel_request":
            self._hub.cancel(self.state, request.cancel_request.watch_id)
        elif kind == "progress_request":
            self._answer_progress_request()

    def restrict(self, may_read: Callable[[bytes, bytes], bool]) -> bool:
        """Cancel the watchers whose range the user may not read, and return True.

        If that would cancel all watchers, cancel none and return False. The caller then ends the
        stream, which every client notices (spec/watch.md A3)."""
        watchers = self.state.watchers
        forbidden = [
            watcher.id for watcher in watchers.values() if not may_read(watcher.key, watcher.end)
        ]
        if watchers and len(forbidden) == len(watchers):
            return False
        for watch_id in forbidden:
            self._hub.cancel(self.state, watch_id, PermissionDenied.message)
        return True

    def resume(self) -> None:
        """Continue sending to this stream's watchers, because its output is no longer full."""
        self._hub.resume(self.state)

    def progress_tick(self) -> None:
        """Send the periodic progress notification to each watcher that asked for it and has
        received no events since the previous call (spec/watch.md G2)."""
        header = b""
        for watcher in self.state.watchers.values():
            if not watcher.wants_progress:
                continue
            had_events = watcher.had_events
            watcher.had_events = False
            if had_events or watcher.phase is not Phase.SYNCED or not self.state.sink.writable:
                continue
            header = header or self._hub.header(self._hub.revision)
            self.state.sink.send(header + watcher.id_field)

    def close(self) -> None:
        """Close the stream and end all its watchers (spec/watch.md W14)."""
        self._hub.close(self.state)

    def _create(self, request: rpc_pb2.WatchCreateRequest) -> None:
        key = request.key or NUL
        end = request.range_end
        reason = self._rejection_reason(request, key, end)
        if reason is not None:
            self._respond(
                rpc_pb2.WatchResponse(
                    watch_id=BROADCAST_ID, created=True, canceled=True, cancel_reason=reason
                )
            )
            return
        watcher = Watcher(self.state, request.watch_id or self._take_id(), key, end)
        watcher.options = PREV_KV if request.prev_kv else 0
        for name in request.filters:
            watcher.options |= _FILTERS.get(name, 0)
        watcher.wants_fragments = request.fragment
        watcher.wants_progress = request.progress_notify
        self.state.watchers[watcher.id] = watcher
        self.state.key_bytes += len(key) + len(end)
        self._respond(rpc_pb2.WatchResponse(watch_id=watcher.id, created=True))
        self._hub.start(watcher, request.start_revision)

    def _rejection_reason(
        self, request: rpc_pb2.WatchCreateRequest, key: bytes, end: bytes
    ) -> str | None:
        """Return the reason for rejecting a request to create a watch, or None (spec/watch.md
        W2)."""
        if request.start_revision < 0:
            return Compacted.message
        is_first = not self.state.watchers
        reason = None if self._authorize is None else self._authorize(key, end, is_first)
        if reason is not None:
            return reason
        if end and end != NUL and key >= end:
            return RANGE_EMPTY
        if request.watch_id and request.watch_id in self.state.watchers:
            return DUPLICATE_ID
        return None

    def _take_id(self) -> int:
        """Return the next free watch ID. IDs chosen by the client don't advance the counter
        (spec/watch.md W3)."""
        while self._next_id in self.state.watchers:
            self._next_id += 1
        watch_id = self._next_id
        self._next_id += 1
        return watch_id

    def _answer_progress_request(self) -> None:
        """Answer a progress request, if all watchers of the stream are synced (spec/watch.md
        W11)."""
        if self.state.active and not self.state.behind and self.state.sink.writable:
            self._respond(rpc_pb2.WatchResponse(watch_id=BROADCAST_ID))

    def _respond(self, response: rpc_pb2.WatchResponse) -> None:
        self.state.sink.send(self._hub.header(self._hub.revision) + response.SerializeToString())
