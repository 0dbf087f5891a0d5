"""Decodes protobuf messages as etcd does (spec/raft-wire.md §3.1).

Python's protobuf parser and those of old and new etcd releases accept different inputs. A client's
request must be valid for all of them, and its unknown fields are dropped. A raft entry need only be
valid for one. `_merge` parses the rare inputs that Python's protobuf can't."""

from __future__ import annotations

import re
from functools import cache
from typing import Any, Final, TypeVar

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import DecodeError, Message

from kvserver import errors
from kvserver.limits import TXN_DEPTH_MAX, UNUSUAL_REQUEST_FIELDS_MAX
from kvserver.proto import rpc_pb2
from kvserver.wire.fields import BYTES, GROUP, GROUP_END, VARINT, WIDTHS
from kvserver.wire.varint import INVALID_DATA, length_delimited, read_checked_varint, varint

M = TypeVar("M", bound=Message)

FIELD_NUMBER_MAX: Final = 2**29 - 1
GROUP_DEPTH_MAX: Final = 10_000

_OVERFLOW: Final = re.compile(rb"[\x80-\xff]{9}[\x02-\xff]")
"""Matches bytes that may be a varint of more than 64 bits, which only etcd 3.7 rejects."""
_SHORT_BYTES: Final = 256
"""Requests up to this size are always searched for varints of more than 64 bits."""

_PARSED_LEVELS: Final = 100
_DISCARDED_LEVELS: Final = 62
"""The deepest message nesting that the protobuf library handles. `DiscardUnknownFields` silently
skips deeper levels."""
_SUCCESS_TAG: Final = b"\x12"
_NESTED_TXN_TAG: Final = b"\x22"


def decode_request(kind: type[M], body: bytes) -> M:
    """Decode a client's request and drop its unknown fields. Raises `DecodeError` if etcd 3.7
    rejects it, and `RequestError` if it exceeds Keydeck's limits."""
    try:
        request = kind.FromString(body)
        if kind is rpc_pb2.TxnRequest:
            _require_shallow(body)
    except DecodeError:
        pass
    else:
        request.DiscardUnknownFields()
        is_canonical = len(body) > _SHORT_BYTES and request.SerializeToString() == body
        if is_canonical or not _OVERFLOW.search(body):
            return request
    request = kind()
    _merge(request, body, is_request=True)
    return request


def _require_shallow(txn: bytes) -> None:
    """Raise `DecodeError` if a transaction is nested too deeply for `DiscardUnknownFields`. To find
    out, wrap it in so many levels that it would then exceed the parser's higher depth limit."""
    if txn.count(_NESTED_TXN_TAG) + txn.count(b"\xa2") < _DISCARDED_LEVELS // 2 - 1:
        return  # A2 begins the same tag in more than one byte
    for _ in range((_PARSED_LEVELS - _DISCARDED_LEVELS) // 2):
        txn = length_delimited(_SUCCESS_TAG, length_delimited(_NESTED_TXN_TAG, txn))
    rpc_pb2.TxnRequest.FromString(txn)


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
        return message, _merge(message, data, is_request=False)


def _merge(message: Any, data: bytes, *, is_request: bool) -> dict[str, str]:
    """Parse the protobuf bytes `data` into `message` in pure Python, skipping unknown fields.
    Return the string fields that aren't valid UTF-8."""
    invalid_strings: dict[str, str] = {}
    parents: list[tuple[Any, int]] = []
    groups: list[int] = []
    position, end, count = 0, len(data), 0
    while position < end or parents or groups:
        if position == end and not groups:
            message, end = parents.pop()
            continue
        tag, start = read_checked_varint(data, position, end, is_request)
        number, wire_type = tag >> 3, tag & 7
        if wire_type == VARINT:
            value, position = read_checked_varint(data, start, end, is_request)
        elif wire_type == BYTES:
            value, start = read_checked_varint(data, start, end, is_request)
            position = start + value
        elif wire_type in WIDTHS:
            position = start + WIDTHS[wire_type]
        elif wire_type == GROUP:
            groups.append(number)
            position = start
        elif wire_type == GROUP_END and groups and (groups.pop() == number or not is_request):
            position = start
        else:
            raise DecodeError(INVALID_DATA)
        if position > end:
            raise DecodeError(INVALID_DATA)
        if is_request:
            count += 1
            _check_limits(number, len(parents), len(groups), count)
        field = None if groups else _fields_by_tag(message.DESCRIPTOR).get(tag)
        if field is None:
            continue
        if wire_type == VARINT:
            message.MergeFromString(varint(tag) + varint(value))
        elif field.type == FieldDescriptor.TYPE_MESSAGE:
            parents.append((message, end))
            message = getattr(message, field.name)
            message = message.add() if field.is_repeated else message
            message.SetInParent()
            position, end = start, position
        else:
            content = data[start:position]
            if field.type == FieldDescriptor.TYPE_STRING and not is_request:
                valid = content.decode("utf-8", "replace").encode()
                if valid != content:
                    invalid_strings[field.full_name] = content.decode("utf-8", "surrogateescape")
                    content = valid
            message.MergeFromString(varint(tag) + varint(len(content)) + content)
    return invalid_strings


def _check_limits(field_number: int, messages: int, groups: int, count: int) -> None:
    if not 0 < field_number <= FIELD_NUMBER_MAX or groups > GROUP_DEPTH_MAX:
        raise DecodeError(INVALID_DATA)
    if messages > 2 * TXN_DEPTH_MAX:  # a transaction and an operation for each level
        raise errors.TooManyOps
    if count > UNUSUAL_REQUEST_FIELDS_MAX:
        raise errors.RequestTooLarge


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
        if field.type in delimited or field.is_repeated:
            fields[field.number << 3 | BYTES] = field
        if field.type not in delimited:
            fields[field.number << 3 | VARINT] = field
    return fields
