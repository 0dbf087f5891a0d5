"""Converts protobuf fields that `table.txt` doesn't describe, so that an edit doesn't lose them.

Such fields come from newer Kubernetes releases and from unknown kinds. JSON names them by their
number, such as `field30`. Their type is guessed, but each form can be written back unchanged:

    5, "text"                         an integer or a string
    {"field1": …}                     a nested message
    {"base64": "…"}                   bytes that are neither text nor a message
    {"fixed32": 1}, {"fixed64": 1}    a fixed-width number
    [1, 2]                            a field that occurs several times

JSON shows the fields of an embedded struct in the outer object, so their names have two numbers:
`field2.30` is field 30 of the struct that is embedded as field 2.
"""

from __future__ import annotations

import base64
import re
from collections.abc import Iterable, Mapping
from typing import Final

from kvserver.admin.kubernetes_objects.codecs import write_base64
from kvserver.admin.kubernetes_objects.errors import ObjectError
from kvserver.admin.kubernetes_objects.json_text import Json
from kvserver.admin.kubernetes_objects.read_fields import read_fields
from kvserver.wire.fields import BYTES, FIXED32, FIXED64, VARINT, WireField, signed, write_field

NAME: Final = re.compile(r"field(?P<number>[1-9][0-9]{0,8})(?:\.(?P<inner>.+))?")
CONTROL: Final = re.compile(r"[\x00-\x08\x0b-\x1f\x7f]")
DEPTH_MAX: Final = 32
"""Unknown protobuf messages that are nested deeper than this aren't decoded. The limit is low
because each level re-encodes everything below it."""


def read_unknown(fields: Iterable[WireField], depth: int = 0) -> dict[str, Json]:
    by_name: dict[str, list[Json]] = {}
    for number, wire_type, value in sorted(fields, key=lambda field: field[0]):
        if isinstance(value, bytes):
            shown = _read_bytes(value, depth)
        elif wire_type == VARINT:
            shown = signed(value)
        else:
            shown = {"fixed32" if wire_type == FIXED32 else "fixed64": value}
        by_name.setdefault(f"field{number}", []).append(shown)
    return {name: values if len(values) > 1 else values[0] for name, values in by_name.items()}


def _read_bytes(value: bytes, depth: int) -> Json:
    try:
        text = value.decode()
    except UnicodeDecodeError:
        text = None
    is_text = text is not None and not CONTROL.search(text)
    if is_text and not value.startswith(b"\n"):  # "\n" may be the tag of a message's field 1
        return text
    try:
        message = read_unknown(read_fields(value), depth + 1) if depth < DEPTH_MAX else {}
    except ObjectError:
        message = {}
    if message and write_unknown_message(message) == value:
        return message
    return text if is_text else {"base64": base64.b64encode(value).decode()}


def write_unknown_message(fields: Mapping[str, Json]) -> bytes:
    """Encode fields named `field<number>` in the order of their numbers. YAML sorts `field10`
    before `field2`. Raises ObjectError like `write_unknown`."""
    names = sorted(fields, key=lambda name: (len(name), name))
    return b"".join(write_unknown(name, fields[name]) for name in names)


def write_unknown(name: str, value: Json) -> bytes:
    """Encode a field named `field<number>`. Raises ObjectError for another name or an invalid
    value."""
    match = NAME.fullmatch(name)
    if match is None or match["inner"]:
        raise ObjectError("unknown field", name)
    number = int(match["number"])
    values = value if isinstance(value, list) else [value]
    try:
        return b"".join(_write(number, item) for item in values)
    except ObjectError as error:
        raise error.within(name) from None


def _write(number: int, value: Json) -> bytes:
    match value:
        case bool() | None | float():
            raise ObjectError("expected an integer, a string or an object")
        case int():
            return write_field(number, VARINT, value)
        case str():
            return write_field(number, BYTES, value.encode())
        case {"base64": str(text), **rest} if not rest:
            return write_field(number, BYTES, write_base64(text))
        case {"fixed32": int(bits), **rest} if not rest and 0 <= bits < 2**32:
            return write_field(number, FIXED32, bits)
        case {"fixed64": int(bits), **rest} if not rest and 0 <= bits < 2**64:
            return write_field(number, FIXED64, bits)
        case dict():
            return write_field(number, BYTES, write_unknown_message(value))
    raise ObjectError("a list must not contain another list")
