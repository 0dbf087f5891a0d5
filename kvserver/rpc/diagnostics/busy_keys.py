"""Finds the keys that clients request most often, for the RPC method `Clients.BusyKeys`.

Counting has to decode each request a second time. So the KV handlers are wrapped only for the
seconds that the caller asks for, and requests pay nothing at other times."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final, NamedTuple

from kvserver.proto import rpc_pb2
from kvserver.rpc.diagnostics.request_stats import parse_or_empty
from kvserver.rpc.local_call import AnyCall
from kvserver.transport import Method

REQUESTS: Final[dict[str, Any]] = {
    "/etcdserverpb.KV/Range": rpc_pb2.RangeRequest,
    "/etcdserverpb.KV/Put": rpc_pb2.PutRequest,
    "/etcdserverpb.KV/DeleteRange": rpc_pb2.DeleteRangeRequest,
    "/etcdserverpb.KV/Txn": rpc_pb2.TxnRequest,
}
KEYS_MAX: Final = 10_000
KEYS_KEPT: Final = 1_000
"""When more than `KEYS_MAX` keys have been counted, only the `KEYS_KEPT` busiest are kept."""
KEY_BYTES_MAX: Final = 4096
"""Maximum length of a key whose requests are counted."""


class KeyUse(NamedTuple):
    """A key or range, and whether it is read or written."""

    key: bytes
    range_end: bytes
    is_write: bool


class BusyKeys:
    """Counts requests by key for a limited time. Used only on the event loop."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._methods: list[Method] = []
        self._handlers: list[Any] = []
        """The original RPC handlers, which are replaced while requests are being counted."""
        self._counts: list[Counter[KeyUse]] = []
        """Request counts by key: one counter for each `count` call in progress."""

    def observe(self, methods: Iterable[Method]) -> None:
        """Register the RPC methods whose requests `count` will count."""
        self._methods = [method for method in methods if method.path in REQUESTS]

    def count(self, seconds: float, report: Callable[[Counter[KeyUse]], None]) -> None:
        """Count the requests for each key during `seconds`, then call `report` with the counts."""
        counts: Counter[KeyUse] = Counter()
        if not self._counts:
            self._handlers = [method.handler for method in self._methods]
            for method in self._methods:
                method.handler = self._counting_handler(REQUESTS[method.path], method.handler)
        self._counts.append(counts)

        def finish() -> None:
            self._counts = [other for other in self._counts if other is not counts]
            if not self._counts:
                for method, handler in zip(self._methods, self._handlers, strict=True):
                    method.handler = handler
            report(counts)

        self._loop.call_later(seconds, finish)

    def _counting_handler(self, request_type: Any, handler: Any) -> Any:
        def count_and_handle(call: AnyCall, body: bytes) -> bytes | None:
            uses = set(_key_uses(parse_or_empty(request_type, body)))
            for counts in self._counts:
                counts.update(uses)
                if len(counts) > KEYS_MAX:
                    busiest = dict(counts.most_common(KEYS_KEPT))
                    counts.clear()
                    counts.update(busiest)
            result: bytes | None = handler(call, body)
            return result

        return count_and_handle


def _key_uses(request: Any) -> Iterator[KeyUse]:
    """Yield the keys that a request reads or writes. A transaction's failure branch is ignored."""
    is_txn = isinstance(request, rpc_pb2.TxnRequest)
    operations: Iterable[Any] = _operations(request.success) if is_txn else (request,)
    for operation in operations:
        end = b"" if isinstance(operation, rpc_pb2.PutRequest) else operation.range_end
        if operation.key and len(operation.key) + len(end) <= KEY_BYTES_MAX:
            is_write = not isinstance(operation, rpc_pb2.RangeRequest)
            yield KeyUse(operation.key, end, is_write)


def _operations(branch: Iterable[rpc_pb2.RequestOp]) -> Iterator[Any]:
    """Yield the operations in a branch of a transaction, including those in nested transactions."""
    for operation in branch:
        kind = operation.WhichOneof("request")
        if kind == "request_txn":
            yield from _operations([*operation.request_txn.success, *operation.request_txn.failure])
        elif kind is not None:
            yield getattr(operation, kind)
