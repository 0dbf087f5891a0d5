"""Writes etcd's "request stats" log line for slow unary calls (spec/observability.md §6).

The line has the call's method, duration, sizes and keys, but never the keys' values."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Any, Final, TypeVar

from google.protobuf.message import DecodeError, Message

from kvserver import errors
from kvserver.apply.redacted import redacted
from kvserver.observability.logs import Logger, timestamp
from kvserver.platform.clock import Clock
from kvserver.proto import rpc_pb2
from kvserver.transport.slow_calls import CompletedCall, SlowCall
from kvserver.wire.decoding import decode_request

M = TypeVar("M", bound=Message)
UNKNOWN = -1
"""The placeholder that is logged if an RPC method has no item count or size to report."""
LINES_PER_SECOND_MAX = 10
CONTENT_CHARS_KEPT = 300
"""How much of a request's text is kept in the list of recent slow calls."""
FAILED_TXN_BYTES_MAX = 64 * 1024


def _range_counts(request: Any, response: Any) -> tuple[int, int]:
    return 0, response.count


def _put_counts(request: Any, response: Any) -> tuple[int, int]:
    return 1, 0


def _delete_range_counts(request: Any, response: Any) -> tuple[int, int]:
    return 0, response.deleted


def _txn_counts(request: Any, response: Any) -> tuple[int, int]:
    return len(request.success if response.succeeded else request.failure), 0


Count = Callable[[Any, Any], tuple[int, int]]
"""A function that returns the log fields "request count" and "response count" of a call."""
KV = "/etcdserverpb.KV/"
COUNTED_METHODS: dict[str, tuple[type[Message], type[Message], Count]] = {
    KV + "Range": (rpc_pb2.RangeRequest, rpc_pb2.RangeResponse, _range_counts),
    KV + "Put": (rpc_pb2.PutRequest, rpc_pb2.PutResponse, _put_counts),
    KV + "DeleteRange": (
        rpc_pb2.DeleteRangeRequest,
        rpc_pb2.DeleteRangeResponse,
        _delete_range_counts,
    ),
    KV + "Txn": (rpc_pb2.TxnRequest, rpc_pb2.TxnResponse, _txn_counts),
}


BUSY_KEYS: Final = "/keydeckpb.Clients/BusyKeys"
"""An RPC method that is never logged as slow, because the client chooses its duration."""


class LogRateLimiter:
    """Limits the number of log lines per second, so that logging doesn't add to an overload."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._second = 0
        self._lines = 0
        self._dropped = 0

    def count_line(self) -> bool:
        """Count a log line, and return whether it is within this second's limit."""
        second = int(self._clock.monotonic())
        if second != self._second:
            self._second = second
            self._lines = 0
        self._lines += 1
        if self._lines <= LINES_PER_SECOND_MAX:
            return True
        self._dropped += 1
        return False

    def take_dropped(self) -> dict[str, int]:
        """Return a log field with the number of suppressed log lines, and reset that number."""
        dropped = self._dropped
        self._dropped = 0
        return {"requests left out": dropped} if dropped else {}


class RequestStats:
    """Logs completed unary gRPC calls. A call that took longer than
    `--warning-unary-request-duration` is logged as a warning. Other calls can be logged at debug
    level."""

    def __init__(
        self,
        clock: Clock,
        log: Logger,
        warning_seconds: float,
        recent: deque[SlowCall],
        *,
        logs_all: bool = False,
    ) -> None:
        """Calls slower than `warning_seconds` are logged and added to `recent`. If
        `warning_seconds` is 0, no call counts as slow. With `logs_all`, the other calls are logged
        at debug level."""
        self._clock = clock
        self._log = log
        self._warning_seconds = warning_seconds
        self._recent = recent
        self._logs_all = logs_all
        self._limiter = LogRateLimiter(clock)

    def report(self, call: CompletedCall) -> None:
        is_slow = 0 < self._warning_seconds <= call.took_seconds and call.path != BUSY_KEYS
        should_log = self._limiter.count_line() if is_slow else self._logs_all
        if not should_log:
            return
        request_count = UNKNOWN
        response_count = UNKNOWN
        content = ""
        types = COUNTED_METHODS.get(call.path)
        if types is not None:
            request_type, response_type, count = types
            request = parsed_request(request_type, call)
            content = redacted(request)
            response = parse_or_empty(response_type, call.abridged_response)
            request_count, response_count = count(request, response)
        began = self._clock.wall() - call.took_seconds
        if is_slow:
            excerpt = content[:CONTENT_CHARS_KEPT]
            self._recent.append(SlowCall(began, call.path, call.remote, call.took_seconds, excerpt))
        write = self._log.warn if is_slow else self._log.debug
        write(
            "request stats",
            **{
                "start time": timestamp(began),
                "time spent": call.took_seconds,
                "remote": call.remote,
                "response type": call.path,
                "request count": request_count,
                "request size": len(call.request),
                "response count": response_count,
                "response size": call.response_bytes if call.response_parts else UNKNOWN,
                "request content": content,
                **(self._limiter.take_dropped() if is_slow else {}),
            },
        )


def parsed_request(message: type[M], call: CompletedCall) -> M:
    """Decode a call's request. For a large Txn that failed, return an empty message instead: the
    Txn may have a million operations, and processing them would block the event loop."""
    is_failed_txn = message is rpc_pb2.TxnRequest and not call.response_parts
    is_skipped = is_failed_txn and len(call.request) > FAILED_TXN_BYTES_MAX
    return parse_or_empty(message, b"" if is_skipped else call.request)


def parse_or_empty(message: type[M], body: bytes) -> M:
    try:
        return decode_request(message, body)
    except (DecodeError, errors.RequestError):
        return message()  # the request was rejected as invalid
