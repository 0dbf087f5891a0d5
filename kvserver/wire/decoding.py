"""Decodes clients' requests and raft entries (spec/raft-wire.md §3.1).

The protobuf library and the parsers of different etcd releases don't accept the same inputs, but
all members must be able to apply every entry. So there are two decoders:

- `decode_request` is strict. It uses only the library, and drops unknown fields, so that every
  member can parse the entry that is made from the request.
- `decode_trusted` is lenient, because an entry that an etcd member has proposed must be applied. If
  the library rejects the data, a parser in Python is used, which is about twenty times slower."""

from __future__ import annotations

from functools import cache
from typing import Any, Final, TypeVar

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import DecodeError, Message

from kvserver import errors
from kvserver.limits import TXN_DEPTH_MAX
from kvserver.proto import rpc_pb2
from kvserver.proto.pool import is_repeated
from kvserver.wire.fields import BYTES, GROUP, GROUP_END, VARINT, WIDTHS
from kvserver.wire.varint import INVALID_DATA, read_checked_varint, varint

M = TypeVar("M", bound=Message)

_PARSED_TXN_LEVELS: Final = 50
"""The deepest nesting of transactions that the protobuf library parses."""
_SHORT_BYTES_MAX: Final = 128
"""Requests up to this size are never parsed a second time to save memory, because they occupy only
a few kilobytes."""
_SUCCESS_TAG: Final = b"\x12"
_NESTED_TXN_TAG: Final = b"\x22"


def decode_request(kind: type[M], body: bytes) -> M:
    """Decode a client's request and drop its unknown fields. Raises `DecodeError` for invalid data,
    and `TooManyOps` for a transaction with more than `TXN_DEPTH_MAX` levels."""
    request: M
    # Check the depth only if it could be too large. Each nested transaction starts with the byte
    # 0x22 (or 0xA2 if its tag is padded), so the number of these bytes limits the depth.
    if kind is rpc_pb2.TxnRequest and (
        body.count(_NESTED_TXN_TAG) + body.count(b"\xa2") >= TXN_DEPTH_MAX
    ):
        request = _decode_txn_with_depth_limit(body)
    else:
        request = kind.FromString(body)
    request.DiscardUnknownFields()
    if len(body) > _SHORT_BYTES_MAX:
        # If a field occurs twice, the parsed message keeps the memory of both values. Parsing the
        # canonical form frees the memory of the replaced value.
        canonical = request.SerializeToString()
        if canonical != body:
            return kind.FromString(canonical)
    return request


def _decode_txn_with_depth_limit(body: bytes) -> Any:
    """Decode a transaction, or raise `TooManyOps` if it has more than `TXN_DEPTH_MAX` levels.

    The protobuf library has a higher depth limit. The transaction is wrapped in extra levels that
    make up the difference, so that the library checks our limit."""
    added_levels = _PARSED_TXN_LEVELS - TXN_DEPTH_MAX
    prefix = b""
    for tag in (_NESTED_TXN_TAG, _SUCCESS_TAG) * added_levels:
        prefix = tag + varint(len(prefix) + len(body)) + prefix
    try:
        txn = rpc_pb2.TxnRequest.FromString(prefix + body)
    except DecodeError as error:
        if "MaxDepth" in str(error):
            raise errors.TooManyOps from None
        raise
    for _ in range(added_levels):
        txn = txn.success[0].request_txn
    return txn


def decode_trusted(kind: type[M], data: bytes) -> tuple[M, dict[str, str]]:
    """Decode a Raft entry or a response as the protobuf type `kind`. Raises `DecodeError` only if
    every etcd release would reject the data.

    Returns the message and a dict of its string fields that aren't valid UTF-8, because a protobuf
    object can't hold them. The dict's keys are full field names; invalid bytes become
    surrogates."""
    try:
        return kind.FromString(data), {}
    except DecodeError:
        message = kind()
        return message, _parse_leniently(message, data)


def _parse_leniently(message: Any, data: bytes) -> dict[str, str]:
    """Parse the protobuf bytes `data` into `message` in pure Python, skipping unknown fields.
    Return the string fields that aren't valid UTF-8."""
    invalid_strings: dict[str, str] = {}
    parents: list[tuple[Any, int]] = []  # the enclosing messages, each with its end offset
    fields = _fields_by_tag(message.DESCRIPTOR)
    position = 0
    end = len(data)
    open_groups = 0
    while position < end or parents or open_groups:
        if position == end and not open_groups:
            message, end = parents.pop()
            fields = _fields_by_tag(message.DESCRIPTOR)
            continue
        tag, start = read_checked_varint(data, position, end, False)
        wire_type = tag & 7
        if wire_type == VARINT:
            value, position = read_checked_varint(data, start, end, False)
        elif wire_type == BYTES:
            value, start = read_checked_varint(data, start, end, False)
            position = start + value
        elif wire_type in WIDTHS:
            position = start + WIDTHS[wire_type]
        elif wire_type == GROUP:
            open_groups += 1
            position = start
        elif wire_type == GROUP_END and open_groups:
            open_groups -= 1
            position = start
        else:
            raise DecodeError(INVALID_DATA)
        if position > end:
            raise DecodeError(INVALID_DATA)
        field = None if open_groups else fields.get(tag)
        if field is None:
            continue
        if wire_type == VARINT:
            message.MergeFromString(varint(tag) + varint(value))
        elif field.type == FieldDescriptor.TYPE_MESSAGE:
            parents.append((message, end))
            message = getattr(message, field.name)
            message = message.add() if is_repeated(field) else message
            message.SetInParent()
            fields = _fields_by_tag(message.DESCRIPTOR)
            end = position
            position = start
        else:
            content = data[start:position]
            if field.type == FieldDescriptor.TYPE_STRING:
                valid = content.decode("utf-8", "replace").encode()
                if valid != content:
                    invalid_strings[field.full_name] = content.decode("utf-8", "surrogateescape")
                    content = valid
            message.MergeFromString(varint(tag) + varint(len(content)) + content)
    return invalid_strings


@cache
def _fields_by_tag(descriptor: Any) -> dict[int, Any]:
    """Return a protobuf message type's fields by tag (field number and wire type)."""
    delimited = (
        FieldDescriptor.TYPE_MESSAGE,
        FieldDescriptor.TYPE_STRING,
        FieldDescriptor.TYPE_BYTES,
    )
    fields = {}
    for field in descriptor.fields:
        if field.type in delimited or is_repeated(field):
            fields[field.number << 3 | BYTES] = field
        if field.type not in delimited:
            fields[field.number << 3 | VARINT] = field
    return fields
