"""Encoded request bodies. Frequent ones are encoded by hand, since a run needs a million of
them."""

from __future__ import annotations

import struct
from collections.abc import Sequence
from functools import cache

from kvserver.proto import rpc_pb2 as rpc

VALUE = bytes(range(33, 97)) * 4
"""The 256-byte value that all benchmarks write."""
assert len(VALUE) == 256

PUT = "/etcdserverpb.KV/Put"
RANGE = "/etcdserverpb.KV/Range"
TXN = "/etcdserverpb.KV/Txn"


def key(index: int, prefix: bytes = b"/bench/k/") -> bytes:
    return b"%s%010d" % (prefix, index)


@cache
def _value_field() -> bytes:
    return rpc.PutRequest(value=VALUE).SerializeToString()


def put_bodies(first: int, count: int, prefix: bytes = b"/bench/k/") -> list[bytes]:
    """Encode puts of `count` consecutive keys."""
    value = _value_field()
    tag = b"\x0a" + struct.pack("B", len(key(0, prefix)))
    return [b"%s%s%010d%s" % (tag, prefix, i, value) for i in range(first, first + count)]


def put_cycle(keys: int, count: int, prefix: bytes) -> list[bytes]:
    """Encode `count` puts that cycle through the first `keys` keys."""
    once = put_bodies(0, keys, prefix)
    return (once * (count // keys + 1))[:count]


def get_bodies(keys: int, count: int, *, serializable: bool) -> list[bytes]:
    """Encode single-key reads that are spread over the first `keys` keys."""
    suffix = b"\x38\x01" if serializable else b""
    tag = b"\x0a" + struct.pack("B", len(key(0)))
    stride = 7919
    return [tag + key(i * stride % keys) + suffix for i in range(count)]


def range_bodies(first: Sequence[int], limit: int, prefix: bytes = b"/bench/k/") -> list[bytes]:
    """Encode one range for each index in `first`: at most `limit` keys, up to the end of the
    prefix."""
    end = prefix[:-1] + bytes([prefix[-1] + 1])
    return [
        rpc.RangeRequest(key=key(i, prefix), range_end=end, limit=limit).SerializeToString()
        for i in first
    ]


def create_bodies(first: int, count: int, prefix: bytes) -> list[bytes]:
    """Encode transactions like those with which Kubernetes creates objects: put if absent, else
    read."""
    return [_create(key(i, prefix)) for i in range(first, first + count)]


def _create(name: bytes) -> bytes:
    absent = rpc.Compare(target=rpc.Compare.MOD, result=rpc.Compare.EQUAL, key=name, mod_revision=0)
    put = rpc.RequestOp(request_put=rpc.PutRequest(key=name, value=VALUE))
    read = rpc.RequestOp(request_range=rpc.RangeRequest(key=name))
    return rpc.TxnRequest(compare=[absent], success=[put], failure=[read]).SerializeToString()
