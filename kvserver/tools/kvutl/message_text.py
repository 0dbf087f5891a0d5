"""Formats protobuf messages on one line, as older Go programs do: `key:"a" lease:5 `."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message

ESCAPES = {"\n": "\\n", "\r": "\\r", "\t": "\\t", '"': '\\"', "\\": "\\\\"}
_BYTE_TEXTS = [
    ESCAPES.get(chr(byte), chr(byte) if 0x20 <= byte < 0x7F else f"\\{byte:03o}")
    for byte in range(256)
]


def octal_quoted(data: bytes) -> str:
    return '"' + data.decode("latin-1").translate(_BYTE_TEXTS) + '"'


def message_text(message: Message, quote: Callable[[bytes], str] = octal_quoted) -> str:
    """Format every field that is set, each followed by a space."""
    pieces = []
    # Use a stack, because messages may be nested too deeply for recursion.
    pending: list[Message | str] = [message]
    while pending:
        item = pending.pop()
        if isinstance(item, str):
            pieces.append(item)
        else:
            pending += reversed(list(_fields(item, quote)))
    return "".join(pieces)


def _fields(message: Message, quote: Callable[[bytes], str]) -> Iterator[Message | str]:
    for field, value in message.ListFields():
        items = value if field.is_repeated else [value]
        for item in items:
            if isinstance(item, Message):
                yield from (f"{field.name}:<", item, "> ")
            else:
                yield f"{field.name}:{_value(field, item, quote)} "


def _value(field: FieldDescriptor, value: Any, quote: Callable[[bytes], str]) -> str:
    if field.enum_type is not None and value in field.enum_type.values_by_number:
        return str(field.enum_type.values_by_number[value].name)
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, str | bytes):
        return quote(value.encode() if isinstance(value, str) else value)
    return str(value)
