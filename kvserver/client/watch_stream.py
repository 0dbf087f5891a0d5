"""One gRPC Watch stream to one member. It can carry many watches, and doesn't reconnect: for that,
see `resumable_watch.py`.

Iterate over a `WatchStream` in one thread. Any thread may `close` it.
"""

from __future__ import annotations

import queue
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import closing
from typing import Any

import grpc

from kvserver.client.channels import CurrentChannel
from kvserver.client.config import Endpoint
from kvserver.client.errors import MOVED, RESPONSE_DROPPED, CallFailed
from kvserver.client.stubs import REQUIRE_LEADER
from kvserver.client.transport import Transport
from kvserver.client.waiting import monotonic
from kvserver.errors import Code
from kvserver.proto import rpc_pb2

PROGRESS_SECONDS = 0.1
"""The interval at which a watch progress request is repeated, because a member ignores it while
sending past events (spec/watch.md W11)."""

IDLE_SECONDS = 2.0
"""How long a stream may go without an event or a new revision before its member is probed. A
stopped process, a hanging disk or a network that drops packets doesn't close the connection."""

_CODES_BY_GO_NAME = {code.name.title().replace("_", ""): code for code in Code}
"""The status codes by the names that Go prints, such as PermissionDenied."""

BATCH_REVISIONS = 1000
"""The most revisions with past events that a member sends at once (spec/watch.md V5)."""
FIRST_CHOSEN_ID = 100
"""The lowest ID that a caller should choose for a watch. etcd's gRPC proxy ignores chosen IDs and
counts from 0, so a lower ID in a response shows that the endpoint is that proxy."""
PROXIED = "this doesn't work through etcd's gRPC proxy: connect to the members or a gateway"

FRAGMENTED_STREAMS_MAX = 10
COMPACTED = "required revision has been compacted"


class WatchStream:
    """A bidirectional Watch call. Iteration raises `CallFailed` if it breaks, but not after
    `close`.

    To refuse etcd's gRPC proxy, create a watch with a `watch_id` of at least `FIRST_CHOSEN_ID`.
    Iteration then fails if the endpoint is that proxy. The proxy has three problems:

    - It can drop events when it combines equal watches.
    - It doesn't answer progress requests.
    - It may remove a namespace from the keys."""

    def __init__(
        self,
        transport: Transport,
        endpoint: Endpoint | None = None,
        *,
        seconds: float | None = None,
        fragment_attempt: int = 0,
        on_tick: Callable[[], None] = lambda: None,
    ) -> None:
        """Open a stream to `endpoint`, or to the client's current member.

        Without `endpoint`, the stream fails when the client moves to another member. It also fails
        when the member has no leader, because the member then gets no new events (spec/watch.md
        §7). A thread of gRPC calls `on_tick` at least every `PROGRESS_SECONDS`.

        `fragment_attempt` is the number of earlier streams for which `needs_fragments` was true. If
        it is above 0, the member splits large responses. That isn't the default, because etcd takes
        minutes of processor time to split the events of a large deletion."""
        self._on_tick = on_tick
        self._fragment_attempt = fragment_attempt
        self.endpoint = endpoint or transport.reachable()
        self._transport = transport
        self._is_monitored = endpoint is None
        self._advanced_at = monotonic()
        self._revision = 0
        self._requested_keys = deque[bytes]()
        self._watched_key = b""
        """The key of the latest accepted watch. Probes use it, because the user may read it."""
        self.polls_progress = False
        """Set this to send a progress request after every `PROGRESS_SECONDS` without a request."""
        self._progress_requests = 0
        self.progress_requests_before_create = 0
        """How many progress requests were sent before the last create request."""
        self._requests: queue.SimpleQueue[rpc_pb2.WatchRequest | None] = queue.SimpleQueue()
        self.is_closed = False
        self._chooses_ids = False
        route = endpoint or CurrentChannel.READS
        extra = REQUIRE_LEADER if self._is_monitored else ()
        self._call: Any = transport.stream(
            route, lambda stubs: stubs.watch.Watch, self._outgoing(), seconds, extra
        )

    def create(self, request: rpc_pb2.WatchCreateRequest) -> None:
        self._requested_keys.append(request.key)
        request.fragment = bool(self._fragment_attempt)
        if request.watch_id >= FIRST_CHOSEN_ID:
            self._chooses_ids = True
        self._requests.put(rpc_pb2.WatchRequest(create_request=request))

    def needs_fragments(self, error: CallFailed) -> bool:
        """Whether a response was too large, so that a new stream should ask for fragments.

        This can also happen with fragments: etcd doesn't split a response that was ready before it
        confirmed the watch. So up to `FRAGMENTED_STREAMS_MAX` streams are tried."""
        if self._fragment_attempt:
            return (
                self._fragment_attempt < FRAGMENTED_STREAMS_MAX
                and RESPONSE_DROPPED in error.message
            )
        return error.code is Code.RESOURCE_EXHAUSTED

    def cancel(self, watch_id: int) -> None:
        request = rpc_pb2.WatchCancelRequest(watch_id=watch_id)
        self._requests.put(rpc_pb2.WatchRequest(cancel_request=request))

    def request_progress(self) -> None:
        request = rpc_pb2.WatchRequest(progress_request=rpc_pb2.WatchProgressRequest())
        self._requests.put(request)

    def close(self) -> None:
        self.is_closed = True
        self._requests.put(None)
        self._call.cancel()

    def __iter__(self) -> Iterator[rpc_pb2.WatchResponse]:
        try:
            for response in self._call:
                if response.events or response.header.revision > self._revision:
                    self._advanced_at = monotonic()
                    self._revision = response.header.revision
                if response.created and self._chooses_ids:
                    self._check_id(response)
                if response.created and self._requested_keys:
                    key = self._requested_keys.popleft()
                    if not response.canceled:
                        self._watched_key = key
                yield response
        except grpc.RpcError as error:
            if self.is_closed:
                return
            failure = CallFailed.from_rpc(error, str(self.endpoint), is_write=False)
            is_cancelled = failure.code is Code.CANCELLED and not self._transport.is_closed
            if self._is_monitored and is_cancelled:
                failure = CallFailed(Code.UNAVAILABLE, MOVED, failure.endpoint, was_sent=True)
            raise failure from None

    def _check_id(self, response: rpc_pb2.WatchResponse) -> None:
        if not response.canceled and response.watch_id < FIRST_CHOSEN_ID:
            raise CallFailed(Code.UNIMPLEMENTED, PROXIED, str(self.endpoint), was_sent=True)

    def _outgoing(self) -> Iterator[rpc_pb2.WatchRequest]:
        """Yield the requests to send. Runs in a gRPC thread, which ends with the call."""
        while True:
            self._check_member_if_idle()
            self._on_tick()
            try:
                request = self._requests.get(timeout=PROGRESS_SECONDS)
            except queue.Empty:
                if self.is_closed or not self._call_is_active():
                    return
                if self.polls_progress:
                    self.request_progress()
                continue
            if request is None:
                return
            if request.HasField("progress_request"):
                self._progress_requests += 1
            if request.HasField("create_request"):
                self.progress_requests_before_create = self._progress_requests
            yield request

    def _check_member_if_idle(self) -> None:
        """Probe the member if the stream is idle. With only one endpoint that isn't needed, because
        gRPC's keepalive replaces a dead connection."""
        is_idle = monotonic() >= self._advanced_at + IDLE_SECONDS
        if is_idle and self._is_monitored and len(self._transport.config.endpoints) > 1:
            self._advanced_at = monotonic()
            self._transport.check_idle_watch(self._watched_key)

    def _call_is_active(self) -> bool:
        # gRPC's thread can get here before `__init__` has assigned `_call`.
        call = getattr(self, "_call", None)
        return call is None or bool(call.is_active())


def refuse_proxy(transport: Transport, key: bytes, range_end: bytes) -> None:
    """Raise `CallFailed` if the current endpoint is etcd's gRPC proxy. To detect the proxy, this
    briefly watches the range from `key` to `range_end`."""
    request = rpc_pb2.WatchCreateRequest(key=key, range_end=range_end, watch_id=FIRST_CHOSEN_ID)
    with closing(WatchStream(transport)) as stream:
        stream.create(request)
        next(iter(stream), None)


def is_progress(response: rpc_pb2.WatchResponse) -> bool:
    """Whether a watch response is a progress notification (spec/watch.md W12)."""
    return not (response.events or response.created or response.canceled)


def cancellation_error(response: rpc_pb2.WatchResponse, endpoint: Endpoint) -> CallFailed:
    """Convert a watch rejection or cancellation (not a compaction) to a `CallFailed`.

    The response's reason may contain a gRPC status as text (spec/watch.md A1)."""
    text = response.cancel_reason
    code = Code.UNKNOWN
    message = text
    if text.startswith("rpc error: code = ") and " desc = " in text:
        name, _, message = text.removeprefix("rpc error: code = ").partition(" desc = ")
        code = _CODES_BY_GO_NAME.get(name, Code.UNKNOWN)
    elif "permission denied" in text:
        code = Code.PERMISSION_DENIED
    elif "watcher range is empty" in text:
        code = Code.INVALID_ARGUMENT
    elif COMPACTED in text:
        code = Code.OUT_OF_RANGE
    return CallFailed(code, message, str(endpoint), was_sent=True)
