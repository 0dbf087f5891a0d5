"""Counts requests by key, only while a client asks for the counts."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final, NamedTuple

from kvserver.proto import rpc_pb2
from kvserver.rpc.diagnostics.request_stats import parsed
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
"""If there are too many different keys, only the busiest ones are still counted."""
KEY_BYTES_MAX: Final = 4096
"""Requests for longer keys are not counted."""


class KeyUse(NamedTuple):
    """The requests for one key, or for a range if there is an end."""

    key: bytes
    range_end: bytes
    is_write: bool


class BusyKeys:
    """Owner: the event loop."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._methods: list[Method] = []
        self._handlers: list[Any] = []
        """Those of the methods while they are replaced by counting ones."""
        self._counts: list[Counter[KeyUse]] = []
        """One for each caller that is waiting."""

    def observe(self, methods: Iterable[Method]) -> None:
        """Choose the methods whose requests can be counted."""
        self._methods = [method for method in methods if method.path in REQUESTS]

    def count(self, seconds: float, report: Callable[[Counter[KeyUse]], None]) -> None:
        """Count from now on, and report the result after so many seconds."""
        counts: Counter[KeyUse] = Counter()
        if not self._counts:
            self._handlers = [method.handler for method in self._methods]
            for method in self._methods:
                method.handler = self._counting(REQUESTS[method.path], method.handler)
        self._counts.append(counts)

        def finish() -> None:
            self._counts = [each for each in self._counts if each is not counts]
            if not self._counts:
                for method, handler in zip(self._methods, self._handlers, strict=True):
                    method.handler = handler
            report(counts)

        self._loop.call_later(seconds, finish)

    def _counting(self, request_type: Any, handler: Any) -> Any:
        def counted(call: AnyCall, body: bytes) -> bytes | None:
            uses = set(_uses(parsed(request_type, body)))
            for counts in self._counts:
                counts.update(uses)
                if len(counts) > KEYS_MAX:
                    busiest = dict(counts.most_common(KEYS_KEPT))
                    counts.clear()
                    counts.update(busiest)
            result: bytes | None = handler(call, body)
            return result

        return counted


def _uses(request: Any) -> Iterator[KeyUse]:
    """The keys of a request. For a transaction, those that are used if its conditions are met."""
    is_txn = isinstance(request, rpc_pb2.TxnRequest)
    for each in _operations(request.success) if is_txn else (request,):
        end = b"" if isinstance(each, rpc_pb2.PutRequest) else each.range_end
        if each.key and len(each.key) + len(end) <= KEY_BYTES_MAX:
            yield KeyUse(each.key, end, not isinstance(each, rpc_pb2.RangeRequest))


def _operations(branch: Iterable[rpc_pb2.RequestOp]) -> Iterator[Any]:
    """The operations of a branch, with both branches of nested transactions."""
    for each in branch:
        kind = each.WhichOneof("request")
        if kind == "request_txn":
            yield from _operations([*each.request_txn.success, *each.request_txn.failure])
        elif kind is not None:
            yield getattr(each, kind)
