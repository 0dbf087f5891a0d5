"""Encodes and decodes `InternalRaftRequest`, the data of a log entry (spec/raft-wire.md §3).

It consists of a header and one operation, which is identified by its field number.
"""

from __future__ import annotations

from typing import Final

from kvserver.errors import PermissionDenied
from kvserver.proto import internal_pb2
from kvserver.wire.decoding import decode_trusted
from kvserver.wire.fields import BYTES
from kvserver.wire.plain_requests import extent
from kvserver.wire.varint import VARINT_BYTES_MAX, low_bits, read_varint, varint

_HEADER_FIELD: Final = 100
_HEADER_TAG: Final = varint(_HEADER_FIELD << 3 | BYTES)
_ID_TAG: Final = 0x08
"""The tag of the field `ID`, both in the header and at the start of a legacy request."""


class RequestHeaderEncoder:
    """Encodes the `RequestHeader` of Raft entries. It caches the encoded high bits of the request
    ID, which rarely change."""

    __slots__ = ("_encoded_high_bits", "_high_bits")

    def __init__(self) -> None:
        self._high_bits = -1
        self._encoded_high_bits = b""

    def encode(self, request_id: int, username: str = "", auth_revision: int = 0) -> bytes:
        """Encode a header with its tag (spec/auth.md §2). Raises `PermissionDenied` if `username`
        isn't valid UTF-8.

        `request_id` must be at least 2^14, because its lowest 14 bits and its other bits are
        encoded separately. Real IDs are always that large, because they contain the time."""
        high = request_id >> 14
        if high != self._high_bits:
            self._high_bits = high
            self._encoded_high_bits = varint(high)
        body = low_bits(request_id) + self._encoded_high_bits
        if username:
            try:
                name = username.encode()
            except UnicodeEncodeError:
                # etcd 3.6 and older could create such a user. Refuse the request, because
                # etcd 3.7 couldn't parse an entry with this name.
                raise PermissionDenied from None
            # 0x12 and 0x18 are the tags of the fields `username` and `auth_revision`.
            body = b"%b\x12%b%b\x18%b" % (body, varint(len(name)), name, varint(auth_revision))
        return b"%b%b\x08%b" % (_HEADER_TAG, varint(len(body) + 1), body)


def encode_internal_request(field: int, operation: bytes, header: bytes) -> bytes:
    """Build an encoded `InternalRaftRequest` from an encoded `operation` and `header`. `field` is
    the operation's protobuf field number."""
    tag = varint(field << 3 | BYTES)
    length = varint(len(operation))
    if field < _HEADER_FIELD:
        return b"%b%b%b%b" % (tag, length, operation, header)
    return b"%b%b%b%b" % (header, tag, length, operation)


def plain_operation(data: bytes) -> tuple[int, int, int, bytes]:
    """Split an encoded `InternalRaftRequest` without the protobuf library. Return the operation's
    field number, its start and end offsets, and the header's bytes after the request ID.

    Only the common form is supported: one short operation, followed by a short header that starts
    with the ID. For any other data, the returned field number is 0."""
    size = len(data)
    if size < 3 or data[0] & 0x87 != BYTES:  # not the one-byte tag of a length-delimited field
        return 0, 0, 0, b""
    start, end = extent(data, 1)
    id_start = end + 4  # after the header's tag (two bytes), its length, and the tag of the ID
    if (
        not start  # the operation is long, or its length is padded
        or not id_start < size < id_start + 0x7F  # the header's length must fit in one byte
        or data[end : end + 2] != _HEADER_TAG
        or data[end + 2] != size - end - 3  # the header must fill the rest of the data
        or data[end + 3] != _ID_TAG
    ):
        return 0, 0, 0, b""
    for position in range(id_start, min(id_start + VARINT_BYTES_MAX, size)):
        if data[position] < 0x80:  # the last byte of the ID
            return data[0] >> 3, start, end, data[position + 1 :]
    return 0, 0, 0, b""


def request_id_of(data: bytes) -> int:
    """Return the request ID in an entry that Keydeck has encoded. For any other data, the result is
    an arbitrary number."""
    try:
        at = 0
        if data[0] != _ID_TAG:  # not a legacy request
            if not data.startswith(_HEADER_TAG):  # skip the operation, whose tag has one byte
                size, at = read_varint(data[: VARINT_BYTES_MAX + 1], 1)
                at += size
            at += len(_HEADER_TAG)
            _, length_bytes = read_varint(data[at : at + VARINT_BYTES_MAX], 0)
            at += length_bytes
        request_id, _ = read_varint(data[at + 1 : at + 1 + VARINT_BYTES_MAX], 0)
    except IndexError:
        return 0
    return request_id


def decode_internal_request(data: bytes) -> tuple[internal_pb2.InternalRaftRequest, dict[str, str]]:
    """Decode an `InternalRaftRequest`. Return the request, and its string fields that aren't valid
    UTF-8 (see `decode_trusted`).

    Raises `DecodeError` for invalid data, and for a v2 request of etcd 3.5 or older
    (spec/raft-wire.md W7)."""
    if data and data[0] == _ID_TAG:
        # This may be a v2 request. Parse strictly, because only a parse error identifies it.
        return internal_pb2.InternalRaftRequest.FromString(data), {}
    return decode_trusted(internal_pb2.InternalRaftRequest, data)
