"""Response header blocks, built without any encoder state.

Only static-table references and literals without indexing are used (RFC 7541 §6.2.2), so a block
is a constant that may be sent on any connection at any time.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import lru_cache
from typing import Final
from urllib.parse import quote

_STATUS_INDEXES: Final = {200: 8, 204: 9, 206: 10, 304: 11, 400: 12, 404: 13, 500: 14}
_STATUS_NAME_INDEX: Final = 8

TABLE_SIZE_ZERO: Final = b"\x20"
"""The HPACK instruction that sets the dynamic table's size to 0. It is sent after a client has
lowered the maximum table size."""

# Everything printable but "%"; `quote` leaves letters, digits and "_.-~" alone by itself.
_MESSAGE_SAFE: Final = " !\"#$&'()*+,/:;<=>?@[\\]^`{|}"


def integer(value: int, prefix_bits: int, first: int) -> bytes:
    """Encode an integer (RFC 7541 §5.1). It begins in the low `prefix_bits` bits of the first byte;
    `first` gives the other bits of that byte."""
    limit = (1 << prefix_bits) - 1
    if value < limit:
        return bytes((first | value,))
    out = bytearray((first | limit,))
    value -= limit
    while value >= 0x80:
        out.append(value & 0x7F | 0x80)
        value >>= 7
    out.append(value)
    return bytes(out)


def status_field(status: int) -> bytes:
    index = _STATUS_INDEXES.get(status)
    if index is not None:
        return bytes((0x80 | index,))
    text = b"%d" % status
    return integer(_STATUS_NAME_INDEX, 4, 0) + integer(len(text), 7, 0) + text


def field(name: bytes, value: bytes) -> bytes:
    return b"\x00" + integer(len(name), 7, 0) + name + integer(len(value), 7, 0) + value


def block(status: int, fields: Iterable[tuple[bytes, bytes]]) -> bytes:
    return status_field(status) + b"".join(field(name, value) for name, value in fields)


def percent_encoded(message: str) -> bytes:
    """Encode a `grpc-message`: escape `%` and all bytes that aren't printable ASCII."""
    return quote(message, safe=_MESSAGE_SAFE, errors="replace").encode("ascii")


GRPC_RESPONSE: Final = block(200, [(b"content-type", b"application/grpc")])
GRPC_OK_TRAILERS: Final = field(b"grpc-status", b"0")
GRPC_EMPTY_MESSAGE: Final = field(b"grpc-message", b"")


@lru_cache(maxsize=256)
def grpc_trailers(code: int, message: str) -> bytes:
    status = field(b"grpc-status", b"%d" % code)
    return status + (field(b"grpc-message", percent_encoded(message)) if message else b"")


def grpc_trailers_only(
    code: int, message: str, status: int = 200, extra: Iterable[tuple[bytes, bytes]] = ()
) -> bytes:
    """Return the single header block of a gRPC response that has a status but no messages."""
    head = block(status, [(b"content-type", b"application/grpc"), *extra])
    return head + grpc_trailers(code, message)
