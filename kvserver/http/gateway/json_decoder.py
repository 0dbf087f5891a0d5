"""Decodes JSON to protobuf messages (spec/wire-api.md §4.1).

protobuf's own JSON parser isn't used, because it ignores invalid characters in base64 instead of
rejecting them, and so would change a key.
"""

from __future__ import annotations

import binascii
import json
import re
from functools import cache
from typing import Any, NoReturn

from google.protobuf.descriptor import Descriptor, FieldDescriptor
from google.protobuf.message import Message

from kvserver.errors import Code, RequestError
from kvserver.limits import TXN_OPS_MAX
from kvserver.proto.pool import is_repeated

_INTEGERS = frozenset(
    {
        FieldDescriptor.CPPTYPE_INT32,
        FieldDescriptor.CPPTYPE_INT64,
        FieldDescriptor.CPPTYPE_UINT32,
        FieldDescriptor.CPPTYPE_UINT64,
    }
)
_EXPECTED_JSON: dict[int, str] = {
    FieldDescriptor.TYPE_BYTES: "a base64 string",
    FieldDescriptor.TYPE_STRING: "a string",
    FieldDescriptor.TYPE_BOOL: "a boolean",
}
_DECIMAL = re.compile(r"-?[0-9]{1,20}")


VALUES_PER_TXN_OP = 512
"""The number of JSON values that a request may contain for each operation that `--max-txn-ops`
allows. This limits how long parsing a request blocks the event loop."""

_OUTSIDE_STRINGS = re.compile(rb'["{}\[\]]')
_INSIDE_STRINGS = re.compile(rb'["\\]')
_SPACE = b" \t\r\n"


class BadJson(RequestError):
    """Raised if a body isn't valid JSON or doesn't match the message type."""

    code = Code.INVALID_ARGUMENT


def _refuse_constant(name: str) -> NoReturn:
    raise ValueError(f"{name} is not a JSON number")


_decoder = json.JSONDecoder(parse_constant=_refuse_constant)


def decode(kind: type[Message], body: bytes, txn_ops_max: int = TXN_OPS_MAX) -> Message:
    """Decode the first JSON value of the body as a message of type `kind`, and ignore the rest. An
    empty body is an empty message.

    Raises `BadJson` if the JSON is invalid, doesn't fit `kind`, or has too many values (see
    `VALUES_PER_TXN_OP`)."""
    message = kind()
    values_max = VALUES_PER_TXN_OP * max(txn_ops_max, TXN_OPS_MAX)
    # This estimate also counts characters inside strings. That matters little: base64 has none of
    # these characters, and other strings are short.
    estimated_values = body.count(b",") + body.count(b"{") + body.count(b"[")
    if estimated_values > values_max:
        raise BadJson(
            f"the JSON has more than {values_max} values; split the request, or raise --max-txn-ops"
        )
    try:
        text = body.decode().lstrip(" \t\r\n")
        if text:
            value, _ = _decoder.raw_decode(text)
            if value is not None:
                _fill(message, value)
    except RecursionError:
        raise BadJson("the JSON is nested too deeply") from None
    except UnicodeError:
        raise BadJson("the JSON is not UTF-8") from None
    except ValueError as error:
        raise BadJson(str(error)) from None
    return message


@cache
def _fields(descriptor: Descriptor) -> dict[str, FieldDescriptor]:
    """Return a message's fields by proto name and by lowerCamelCase name."""
    fields = {field.json_name: field for field in descriptor.fields}
    return fields | {field.name: field for field in descriptor.fields}


def _fill(message: Any, value: Any) -> None:
    descriptor = message.DESCRIPTOR
    if not isinstance(value, dict):
        raise ValueError(f"{descriptor.name} must be an object, not {_json_type_name(value)}")
    fields = _fields(descriptor)
    for name, inner in value.items():
        field = fields.get(name)
        if field is None or inner is None or _is_unknown_enum_name(field, inner):
            continue
        union = field.containing_oneof
        if union is not None and message.WhichOneof(union.name) is not None:
            raise ValueError(f"{name}: only one field of {union.name} may be set")
        _set(message, field, inner)


def _set(message: Any, field: FieldDescriptor, value: Any) -> None:
    is_message = field.cpp_type == FieldDescriptor.CPPTYPE_MESSAGE
    if is_repeated(field):
        if not isinstance(value, list):
            raise ValueError(f"{field.name} must be a list, not {_json_type_name(value)}")
        target = getattr(message, field.name)
        for item in value:
            if is_message:
                _fill(target.add(), item)
            elif not _is_unknown_enum_name(field, item):
                target.append(_scalar(field, item))
    elif is_message:
        inner = getattr(message, field.name)
        inner.SetInParent()
        _fill(inner, value)
    else:
        setattr(message, field.name, _scalar(field, value))


def _scalar(field: FieldDescriptor, value: Any) -> Any:
    if field.type == FieldDescriptor.TYPE_BYTES and isinstance(value, str):
        return _bytes(field.name, value)
    if field.cpp_type in _INTEGERS:
        return _integer(field.name, value)
    if field.cpp_type == FieldDescriptor.CPPTYPE_BOOL and isinstance(value, bool):
        return value
    if field.type == FieldDescriptor.TYPE_STRING and isinstance(value, str):
        return value
    if field.cpp_type == FieldDescriptor.CPPTYPE_ENUM:
        return _enum(field, value)
    expected = _EXPECTED_JSON.get(field.type, "of another type")
    raise ValueError(f"{field.name} must be {expected}, not {_json_type_name(value)}")


def _bytes(name: str, text: str) -> bytes:
    """Decode standard or URL-safe base64, with or without padding."""
    is_padded = "=" in text
    is_valid = len(text) % 4 == 0 if is_padded else len(text) % 4 != 1
    if "-" in text or "_" in text:
        is_valid = is_valid and "+" not in text and "/" not in text
        text = text.replace("-", "+").replace("_", "/")
    try:
        if is_valid:
            return binascii.a2b_base64(text + "=" * (-len(text) % 4), strict_mode=True)
    except ValueError:
        pass
    raise ValueError(f"{name} is not valid base64")


def _integer(name: str, value: Any) -> int:
    if isinstance(value, str) and _DECIMAL.fullmatch(value):
        return int(value)
    if isinstance(value, float) and value.is_integer():
        return int(value)
    if isinstance(value, int) and not isinstance(value, bool):
        return value
    raise ValueError(f"{name} must be an integer, not {_json_type_name(value)}")


def _is_unknown_enum_name(field: FieldDescriptor, value: Any) -> bool:
    """Whether `value` is a name that the field's enum lacks. etcd ignores such values."""
    enum = field.enum_type
    if enum is None or not isinstance(value, str):
        return False
    if not value.isascii():  # the lookup below would fail for a lone surrogate
        return True
    return value not in enum.values_by_name


def _enum(field: FieldDescriptor, value: Any) -> int:
    if isinstance(value, str) and field.enum_type is not None:
        return int(field.enum_type.values_by_name[value].number)
    return _integer(field.name, value)


def _json_type_name(value: Any) -> str:
    kinds = {dict: "an object", list: "a list", str: "a string", bool: "a boolean"}
    return "null" if value is None else kinds.get(type(value), "a number")


class JsonSplitter:
    """Splits a byte stream into JSON objects, buffering at most `bytes_max` bytes.

    It recognizes only brackets and strings; the decoder checks the rest. Every byte is read once,
    whatever the sizes of the received parts are."""

    __slots__ = ("_buffer", "_bytes_max", "_depth", "_in_string", "_scanned")

    def __init__(self, bytes_max: int) -> None:
        self._buffer = bytearray()
        self._bytes_max = bytes_max
        self._depth = 0
        self._in_string = False
        self._scanned = 0

    @property
    def held_bytes(self) -> int:
        return len(self._buffer)

    def feed(self, data: bytes) -> list[bytes]:
        """Add `data` to the buffer, and return the JSON objects that are now complete. Raises
        `BadJson` if the incomplete rest is longer than `bytes_max`."""
        self._buffer += data
        objects = []
        while (end := self._end_of_object()) is not None:
            objects.append(bytes(self._buffer[:end]).strip(_SPACE))
            del self._buffer[:end]
            self._scanned = 0
        if len(self._buffer) > self._bytes_max:
            raise BadJson(f"a JSON request is longer than the limit of {self._bytes_max} bytes")
        return objects

    def end(self) -> None:
        """Mark the end of the body. Raises `BadJson` if an object is incomplete."""
        if self._buffer.strip(_SPACE):
            raise BadJson("unexpected end of the JSON")

    def _end_of_object(self) -> int | None:
        buffer = self._buffer
        while True:
            pattern = _INSIDE_STRINGS if self._in_string else _OUTSIDE_STRINGS
            match = pattern.search(buffer, self._scanned)
            if match is None:
                self._scanned = max(self._scanned, len(buffer))
                return None
            character = match[0]
            self._scanned = match.end()
            if character == b"\\":
                self._scanned += 1  # skip the escaped character
            elif character == b'"':
                self._in_string = not self._in_string
            elif character in b"{[":
                self._depth += 1
            else:
                self._depth -= 1
                if self._depth <= 0:
                    self._depth = 0
                    return match.end()
