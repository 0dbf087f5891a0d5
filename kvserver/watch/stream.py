"""One client stream of watchers: its requests and its ids (spec/watch.md §1)."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from kvserver.errors import Compacted
from kvserver.platform import failpoints
from kvserver.proto import rpc_pb2
from kvserver.watch.held_output import HeldOutput
from kvserver.watch.watcher import NO_DELETE, NO_PUT, NUL, PREV_KV, Phase, Sink, Watcher
from kvserver.wire import watch_response

if TYPE_CHECKING:
    from kvserver.watch.hub import WatchHub

Authorize = Callable[[bytes, bytes], str | None]
"""Returns the reason why this stream's user may not watch [key, end), or None if it may
(spec/watch.md §6)."""

RANGE_EMPTY: Final = "mvcc: watcher range is empty"
DUPLICATE_ID: Final = "mvcc: duplicate watch ID provided on the WatchStream"

_FILTERS: Final = {
    rpc_pb2.WatchCreateRequest.NOPUT: NO_PUT,
    rpc_pb2.WatchCreateRequest.NODELETE: NO_DELETE,
}


ResumeLater = Callable[[float], None]
"""Have the stream's `resume` and the hub's `step` run after so many seconds."""


def no_delay(seconds: float) -> None:
    """For streams without a loop."""


def allow_all(key: bytes, end: bytes) -> str | None:
    return None


class WatchStream:
    """The watchers of one stream. Created by `WatchHub.open_stream`; owner: the event loop.

    Responses to requests are sent even if the stream is blocked. So its requests must not be read
    meanwhile, or a client that only writes could fill the queue.
    """

    def __init__(
        self, hub: WatchHub, sink: Sink, authorize: Authorize, resume_later: ResumeLater
    ) -> None:
        self.sink = sink
        self.held: HeldOutput | None = None
        """Queues the responses that follow a long deletion; it is the `sink` meanwhile."""
        self.watchers: dict[int, Watcher] = {}
        self.blocked: dict[Watcher, None] = {}
        """Lagging watchers that wait for the sink; a dict as an ordered set."""
        self.behind = 0
        """Watchers that are lagging or wait for a future revision."""
        self.active = 0
        """Watchers that are not cancelled."""
        self._hub = hub
        self._authorize = authorize
        self._next_id = 0
        self._resume_later = resume_later
        self._is_delayed = self._is_past_delay = False

    def request(self, request: rpc_pb2.WatchRequest) -> None:
        """Handle one request; an empty or unknown one is ignored."""
        kind = request.WhichOneof("request_union")
        if kind == "create_request":
            self._create(request.create_request)
        elif kind == "cancel_request":
            self.cancel(request.cancel_request.watch_id)
        elif kind == "progress_request":
            self._progress()

    def resume(self) -> None:
        """The output accepts responses again: blocked watchers continue in the hub's next step."""
        self._is_past_delay, self._is_delayed = self._is_delayed, False
        blocked = list(self.blocked)
        self.blocked.clear()
        self._hub.resume(self, blocked)

    def hold(self, fragment_bytes: int) -> HeldOutput:
        """Queue all responses from now on, until `release`."""
        if self.held is None:
            self.held = HeldOutput(self.sink, fragment_bytes)
            self._set_sink(self.held)
        return self.held

    def release(self) -> None:
        """Send responses directly again. Those that are still held are dropped."""
        if self.held is not None:
            self._set_sink(self.held.sink)
            self.held.queue.clear()  # reservations and cancelled watchers form a cycle
            self.held = None

    def _set_sink(self, sink: Sink) -> None:
        self.sink = sink
        for watcher in self.watchers.values():
            watcher.sink = sink

    def must_delay(self) -> bool:
        """Whether the armed failpoint delays the next response of this stream. Its watchers are
        blocked meanwhile."""
        if self._is_past_delay:
            self._is_past_delay = False
            return False
        seconds = 0.0 if self._is_delayed else failpoints.pause("beforeSendWatchResponse")
        if seconds:
            self._is_delayed = True
            self._resume_later(seconds)
        return self._is_delayed

    def progress_tick(self) -> None:
        """Send progress to watchers that requested it and had no events since the last tick
        (G2)."""
        header = b""
        for watcher in self.watchers.values():
            if not watcher.wants_progress:
                continue
            had_events, watcher.had_events = watcher.had_events, False
            if had_events or watcher.phase is not Phase.LIVE or not self.sink.writable:
                continue
            header = header or self._hub.header(self._hub.revision)
            self.sink.send(watch_response.progress(header, watcher.id))

    def close(self) -> None:
        """The stream has ended, and with it all its watchers (W14)."""
        for watcher in self.watchers.values():
            self._hub.stop(watcher)
        self.watchers.clear()
        self.release()
        self._hub.streams.pop(self, None)

    def _create(self, request: rpc_pb2.WatchCreateRequest) -> None:
        hub = self._hub
        key = request.key or NUL
        end = request.range_end
        reason = self._refusal(request, key, end)
        if reason is not None:
            self.sink.send(watch_response.refused(hub.header(hub.revision), reason))
            return
        watcher = Watcher(self, request.watch_id or self._take_id(), key, end)
        watcher.kind = PREV_KV if request.prev_kv else 0
        for name in request.filters:
            watcher.kind |= _FILTERS.get(name, 0)
        watcher.wants_fragments = request.fragment
        watcher.wants_progress = request.progress_notify
        self.watchers[watcher.id] = watcher
        self.sink.send(watch_response.created(hub.header(hub.revision), watcher.id))
        hub.start(watcher, request.start_revision)

    def _refusal(self, request: rpc_pb2.WatchCreateRequest, key: bytes, end: bytes) -> str | None:
        """The checks of W2, in its order."""
        if request.start_revision < 0:
            return Compacted.message
        reason = self._authorize(key, end)
        if reason is not None:
            return reason
        if end and end != NUL and key >= end:
            return RANGE_EMPTY
        if request.watch_id and request.watch_id in self.watchers:
            return DUPLICATE_ID
        return None

    def _take_id(self) -> int:
        """The counter's next free id; explicit ids do not move it (W3)."""
        while self._next_id in self.watchers:
            self._next_id += 1
        self._next_id += 1
        return self._next_id - 1

    def cancel(self, watch_id: int) -> None:
        watcher = self.watchers.pop(watch_id, None)
        if watcher is None:
            return
        self._hub.stop(watcher)
        header = self._hub.header(self._hub.revision)
        self.sink.send(watch_response.canceled(header, watch_id))

    def _progress(self) -> None:
        """One answer for the whole stream, if every watcher of it is live (W11)."""
        if self.active and not self.behind and self.sink.writable:
            header = self._hub.header(self._hub.revision)
            self.sink.send(watch_response.progress(header, watch_response.BROADCAST_ID))
