"""Logs requests that took longer than a tenth of a second, as etcd does with its `trace[n] put`
lines (spec/observability.md §6).

etcd's lines also contain the duration of each step. Keydeck doesn't measure them, because that
would make all requests slower, so the list of steps is empty.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import chain
from typing import Any

from google.protobuf.message import Message

from kvserver.apply.redacted import TEXT_CHARACTERS_MAX
from kvserver.observability.logs import Logger, timestamp
from kvserver.platform.clock import Clock
from kvserver.platform.durations import format_duration
from kvserver.proto import rpc_pb2
from kvserver.rpc.diagnostics.request_stats import KV, LogRateLimiter, parsed, parsed_request
from kvserver.transport.slow_calls import CompletedCall

TRACE_SECONDS = 0.1
Fields = dict[str, object]


def _range(request: Any, response: Any) -> Fields:
    return {
        "range_begin": _text(request.key),
        "range_end": _text(request.range_end),
        "response_count": len(response.kvs),
        "response_revision": response.header.revision,
    }


def _put(request: Any, response: Any) -> Fields:
    return {
        "key": _text(request.key),
        "req_size": request.ByteSize(),
        "response_revision": response.header.revision,
    }


def _delete_range(request: Any, response: Any) -> Fields:
    return {
        "key": _text(request.key),
        "range_end": _text(request.range_end),
        "number_of_response": response.deleted,
        "response_revision": response.header.revision,
    }


def _txn(request: Any, response: Any) -> Fields:
    is_read_only = not any(
        op.HasField("request_put") or op.HasField("request_delete_range")
        for op in chain(request.success, request.failure)
    )
    return {
        "read_only": str(is_read_only).lower(),
        "response_revision": response.header.revision,
        "number_of_response": len(response.responses),
    }


def _compact(request: Any, response: Any) -> Fields:
    return {"revision": request.revision, "response_revision": response.header.revision}


TRACED: dict[str, tuple[str, type[Message], type[Message], Callable[[Any, Any], Fields]]] = {
    KV + "Range": ("range", rpc_pb2.RangeRequest, rpc_pb2.RangeResponse, _range),
    KV + "Put": ("put", rpc_pb2.PutRequest, rpc_pb2.PutResponse, _put),
    KV + "DeleteRange": (
        "delete_range",
        rpc_pb2.DeleteRangeRequest,
        rpc_pb2.DeleteRangeResponse,
        _delete_range,
    ),
    KV + "Txn": ("transaction", rpc_pb2.TxnRequest, rpc_pb2.TxnResponse, _txn),
    KV + "Compact": ("compact", rpc_pb2.CompactionRequest, rpc_pb2.CompactionResponse, _compact),
}


class RequestTraces:
    """Writes etcd's `trace[n]` log line for each slow key-value request."""

    def __init__(self, clock: Clock, log: Logger) -> None:
        self._clock = clock
        self._log = log
        self._limiter = LogRateLimiter(clock)
        self._number = 0

    def report(self, call: CompletedCall) -> None:
        traced = TRACED.get(call.path)
        if traced is None or call.took_seconds < TRACE_SECONDS or not self._limiter.allows():
            return
        operation, request_type, response_type, fields_of = traced
        fields = fields_of(
            parsed_request(request_type, call), parsed(response_type, call.abridged_response)
        )
        if call.item_count:
            fields["response_count"] = call.item_count
        end = self._clock.wall()
        self._number += 1
        self._log.info(
            f"trace[{self._number}] {operation}",
            detail="{" + "".join(f"{name}:{value}; " for name, value in fields.items()) + "}",
            duration=format_duration(call.took_seconds),
            start=timestamp(end - call.took_seconds),
            end=timestamp(end),
            steps=[],
            step__count=0,
            **self._limiter.take_dropped(),
        )


def _text(key: bytes) -> str:
    return key[:TEXT_CHARACTERS_MAX].decode("utf-8", "backslashreplace")
