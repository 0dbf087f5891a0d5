"""Converts the values of Kubernetes fields between protobuf and JSON.

A codec converts one type: `read` from protobuf to JSON, and `write` back. Ordinary structs are
handled by `messages.py`. This module has the codecs for scalars, and for types with a special JSON
form, such as a quantity ("500m"). `CODECS` lists them by their type names in `table.txt`.
"""

from __future__ import annotations

import base64
import binascii
import struct
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Final, Protocol

from kvserver.admin.kubernetes_objects import timestamps
from kvserver.admin.kubernetes_objects.errors import ObjectError
from kvserver.admin.kubernetes_objects.json_text import Json, compact, parse
from kvserver.admin.kubernetes_objects.quantity import canonical
from kvserver.admin.kubernetes_objects.read_fields import last_values, read_fields
from kvserver.wire.fields import BYTES, FIXED64, VARINT, Value, signed, write_field


class Codec(Protocol):
    """Converts the values of one field type between protobuf and JSON. Both methods raise
    ObjectError for an invalid value."""

    @property
    def wire_type(self) -> int: ...

    def read(self, value: Value) -> Json: ...

    def write(self, value: Json) -> Value: ...


@dataclass(frozen=True, slots=True)
class Simple:
    """A codec that is defined by two functions, for protobuf to JSON and for JSON to protobuf."""

    wire_type: int
    read: Callable[..., Json]
    write: Callable[[Json], Value]


@dataclass(frozen=True, slots=True)
class Scalar(Simple):
    """The codec of a scalar type, such as a string or an integer. Go's `omitempty` omits a scalar's
    zero value from JSON."""


# Scalars


def read_text(value: bytes) -> str:
    return value.decode(errors="surrogateescape")


def write_text(value: Json) -> bytes:
    """Encode a string. Raises ObjectError for any other type."""
    if not isinstance(value, str):
        raise ObjectError(f"expected a string, not {abbreviated(value)}")
    return value.encode(errors="surrogateescape")


def _integer(bits: int) -> Callable[[Json], int]:
    limit = 2 ** (bits - 1)

    def write(value: Json) -> int:
        if type(value) is not int:
            raise ObjectError(f"expected an integer, not {abbreviated(value)}")
        if not -limit <= value < limit:
            raise ObjectError(f"{value} is out of range for a {bits}-bit integer")
        return value

    return write


def _write_bool(value: Json) -> int:
    if not isinstance(value, bool):
        raise ObjectError(f"expected true or false, not {abbreviated(value)}")
    return int(value)


def _read_double(value: int) -> float:
    [number] = struct.unpack("<d", value.to_bytes(8, "little"))
    assert isinstance(number, float)
    return number


def _write_double(value: Json) -> int:
    if isinstance(value, bool) or not isinstance(value, int | float):
        raise ObjectError(f"expected a number, not {abbreviated(value)}")
    return int.from_bytes(struct.pack("<d", value), "little")


def _read_base64(value: bytes) -> str:
    return base64.b64encode(value).decode()


def write_base64(value: Json) -> bytes:
    """Decode base64 text to the stored bytes. Raises ObjectError if the text is invalid."""
    try:
        return base64.b64decode(write_text(value), validate=True)
    except binascii.Error:
        raise ObjectError(f"{abbreviated(value)} is not valid base64") from None


def abbreviated(value: Json) -> str:
    """Shorten a value for use in an error message."""
    text = compact(value)
    return text if len(text) <= 60 else text[:57] + "..."


# Messages with a custom JSON form


def _read_raw(data: bytes) -> Json:
    """Read a `RawExtension`, `FieldsV1` or `JSON` message, which contains JSON text."""
    text = last_values(data).get(1)
    return parse(read_text(text)) if isinstance(text, bytes) and text else None


def _write_raw(value: Json) -> bytes:
    if value is None:
        return b""
    return write_field(1, BYTES, compact(value).encode(errors="surrogateescape"))


def _read_quantity(data: bytes) -> str:
    text = last_values(data).get(1)
    return read_text(text) if isinstance(text, bytes) else "0"


def _write_quantity(value: Json) -> bytes:
    if value is None:
        value = "0"
    if isinstance(value, bool) or not isinstance(value, str | int | float):
        raise ObjectError(f"expected a quantity, not {abbreviated(value)}")
    text = value.strip() if isinstance(value, str) else compact(value)
    return write_field(1, BYTES, canonical(text).encode())


def _read_int_or_string(data: bytes) -> int | str:
    """Read an `IntOrString` message, in which field 1 says where the value is: 0 means the number
    in field 2, and 1 means the string in field 3."""
    fields = last_values(data)
    kind = fields.get(1, 0)
    number = fields.get(2, 0)
    text = fields.get(3, b"")
    if kind == 0 and isinstance(number, int):
        return signed(number)
    if kind == 1 and isinstance(text, bytes):
        return read_text(text)
    raise ObjectError("invalid IntOrString value: expected a number or a string")


def _write_int_or_string(value: Json) -> bytes:
    kind = 0
    number: Value = 0
    text = b""
    if isinstance(value, str):
        kind = 1
        text = write_text(value)
    elif value is not None:
        number = INT32.write(value)
    return (
        write_field(1, VARINT, kind) + write_field(2, VARINT, number) + write_field(3, BYTES, text)
    )


def _read_strings(data: bytes) -> list[str]:
    """Read a list of strings that is wrapped in a message as field 1."""
    return [read_text(value) for _, _, value in read_fields(data) if isinstance(value, bytes)]


def _write_strings(value: Json) -> bytes:
    if not isinstance(value, list | None):
        raise ObjectError(f"expected a list, not {abbreviated(value)}")
    return b"".join(write_field(1, BYTES, write_text(item)) for item in value or [])


INT32: Final = Scalar(VARINT, signed, _integer(32))

CODECS: Final[dict[str, Codec]] = {
    "string": Scalar(BYTES, read_text, write_text),
    "int32": INT32,
    "int64": Scalar(VARINT, signed, _integer(64)),
    "bool": Scalar(VARINT, bool, _write_bool),
    "double": Scalar(FIXED64, _read_double, _write_double),
    "bytes": Scalar(BYTES, _read_base64, write_base64),
    "time": Simple(BYTES, timestamps.read_time, timestamps.write_time),
    "microtime": Simple(
        BYTES, timestamps.read_microtime, partial(timestamps.write_time, keeps_fraction=True)
    ),
    "raw": Simple(BYTES, _read_raw, _write_raw),
    "quantity": Simple(BYTES, _read_quantity, _write_quantity),
    "int|string": Simple(BYTES, _read_int_or_string, _write_int_or_string),
    "strings": Simple(BYTES, _read_strings, _write_strings),
}
