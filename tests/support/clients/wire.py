"""Builds unusual protobuf encodings that no library produces."""

from __future__ import annotations

from kvserver.proto import rpc_pb2
from kvserver.wire.varint import varint

OVERFLOWING = b"\x80" * 9 + b"\x02"
"""A varint with a 65th bit: etcd 3.7 rejects it, older releases ignore that bit."""


def delimited(number: int, content: bytes) -> bytes:
    return varint(number << 3 | 2) + varint(len(content)) + content


def groups(depth: int) -> bytes:
    """Encode `depth` nested groups of field 15, a number that no request uses."""
    return b"\x7b" * depth + b"\x7c" * depth


def nested(txn: bytes, depth: int) -> bytes:
    """Wrap the encoded transaction `txn` in other transactions, to a total of `depth` levels."""
    prefixes, size = [], len(txn)
    for _ in range(depth - 1):
        for tag in (b"\x22", b"\x12"):
            prefixes.append(tag + varint(size))
            size += len(prefixes[-1])
    return b"".join(reversed(prefixes)) + txn


def nested_put(depth: int, key: bytes = b"k", value: bytes = b"v") -> bytes:
    put = rpc_pb2.RequestOp(request_put=rpc_pb2.PutRequest(key=key, value=value))
    return nested(rpc_pb2.TxnRequest(success=[put]).SerializeToString(), depth)
