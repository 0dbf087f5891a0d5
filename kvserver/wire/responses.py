"""Encodes frequent responses without the protobuf library, for speed.

A *record* is an encoded `KeyValue` from the backend, which is copied into the response unchanged.
The byte literals are protobuf tags. Most functions omit the response header, which the caller puts
in front of their result."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from kvserver.wire.varint import SHORT_VARINTS, length_delimited, number_field, varint

_KVS_PREFIXES: Final = [b"\x12" + length for length in SHORT_VARINTS]
"""For each record size, the tag and the length that precede the record in `RangeResponse.kvs`."""

RANGE_OP: Final = b"\x0a"
"""The protobuf tag of `ResponseOp.response_range`."""
PUT_OP: Final = b"\x12"
DELETE_OP: Final = b"\x1a"
TXN_SUCCEEDED: Final = b"\x10\x01"
_EMPTY_HEADER: Final = b"\x0a\x00"


def get_response(record: bytes) -> bytes:
    """Encode a `RangeResponse` with one record."""
    return b"\x12%b%b\x20\x01" % (varint(len(record)), record)


def range_kvs_parts(records: list[bytes]) -> list[bytes]:
    """Encode `records` as the field `RangeResponse.kvs`. The result is a list of byte strings,
    which avoids copying a large response."""
    # Hot path: the even positions get the tags and lengths, and the odd positions the records.
    # Assigning slices is three times as fast as a Python loop over the records.
    parts = records * 2
    try:
        parts[::2] = map(_KVS_PREFIXES.__getitem__, map(len, records))
    except IndexError:  # a long record
        parts[::2] = [b"\x12" + varint(len(record)) for record in records]
    parts[1::2] = records
    return parts


def range_summary(more: bool, count: int) -> bytes:
    """Encode the fields of a `RangeResponse` that follow its records."""
    return number_field(b"\x18", int(more)) + number_field(b"\x20", count)


def range_stream_response(range_response: bytes) -> bytes:
    return length_delimited(b"\x0a", range_response)


def delete_response(deleted: int) -> bytes:
    """Encode a `DeleteRangeResponse` that reports the number of `deleted` keys."""
    return number_field(b"\x10", deleted)


def prev_kvs(records: Iterable[bytes]) -> bytes:
    """Encode `records` as the field `DeleteRangeResponse.prev_kvs`."""
    return b"".join([length_delimited(b"\x1a", record) for record in records])


def op_response(op: bytes, revision: int, response: bytes) -> bytes:
    """Encode one element of `TxnResponse.responses`. `op` is `RANGE_OP`, `PUT_OP` or `DELETE_OP`.
    The operation's `response` gets a header that has only the revision (spec/kv.md H3)."""
    header = length_delimited(b"\x0a", b"\x18" + varint(revision))
    return length_delimited(b"\x1a", length_delimited(op, header + response))


def op_response_prefix(op: bytes, revision: int, response_bytes: int) -> bytes:
    """Return the bytes to put before an operation's encoded response of `response_bytes` bytes, so
    that it becomes an element of `TxnResponse.responses`."""
    header = length_delimited(b"\x0a", b"\x18" + varint(revision))
    inner = op + varint(len(header) + response_bytes) + header
    return b"\x1a" + varint(len(inner) + response_bytes) + inner


def nested_txn_prefix(response_bytes: int) -> bytes:
    """Return the bytes to put before an encoded nested `TxnResponse` of `response_bytes` bytes, so
    that it becomes an element of the outer transaction's `responses` (spec/kv.md H3)."""
    inner = b"\x22" + varint(len(_EMPTY_HEADER) + response_bytes) + _EMPTY_HEADER
    return b"\x1a" + varint(len(inner) + response_bytes) + inner


def keep_alive_response(header: bytes, plain_request: bytes, ttl_seconds: int) -> bytes:
    """Encode a `LeaseKeepAliveResponse` with a positive TTL.

    `plain_request` is the encoded request, from which the lease ID is copied. It must contain only
    the ID field, which `plain_keep_alive` checks."""
    return b"%b\x10%b\x18%b" % (header, plain_request[1:], varint(ttl_seconds))


def names_response(names: Iterable[str]) -> bytes:
    """Encode a response that lists user or role names. Unlike the protobuf library, this accepts
    names that aren't UTF-8."""
    encoded = [name.encode("utf-8", "surrogateescape") for name in names]
    return b"".join([length_delimited(b"\x12", name) for name in encoded])
