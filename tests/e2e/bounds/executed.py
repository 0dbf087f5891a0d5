"""The well-formed requests that cost the most when they are executed or applied."""

from __future__ import annotations

from google.protobuf.message import Message

from kvserver.proto import rpc_pb2 as rpc
from tests.support.cost import PREFIX, Case, end_of

KV = "/etcdserverpb.KV/"


def unary(path: str, name: str, request: Message, user: str = "reader", error: str = "") -> Case:
    return Case(path, name, lambda caller: caller.call(path, request), user, error)


def read(prefix: bytes, **options: object) -> rpc.RangeRequest:
    return rpc.RangeRequest(key=prefix, range_end=end_of(prefix), **options)  # type: ignore[arg-type]


CASES = [
    unary(KV + "Range", "sorted by value", read(PREFIX, sort_target="VALUE", sort_order="DESCEND")),
]
