"""Turns the bytes of a fuzz input into decisions, boundary values and corrupted data."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, TypeVar

from google.protobuf.descriptor import Descriptor, FieldDescriptor

from kvserver.wire.varint import varint

T = TypeVar("T")
Known = Mapping[str, Sequence[Any]]
"""Valid values by field name. Bytes represent a nested message."""

UINT64 = 2**64 - 1
NUMBERS = (0, 1, 2, 3, 5, 127, 128, 2**31 - 1, 2**31, 2**32, 2**63 - 1, 2**63, UINT64 - 1, UINT64)
BYTES = (b"a", b"b", b"a/1", b"", b"\0", b"\0\0", b"\xff" * 3, b"a" * 600, b"a" * 20_000)
TEXTS = (
    *("a", "", "\0", "\r\n", " ", "é", "\u202e", "\U0001f600", "²", "٣", "%ff", "%", "=", "/../"),
    *("0", "-1", "1_0", "0x1", "1e999", "f" * 17, "9" * 5000, "3.6", "3.².0", "y" * 600),
    *("http://", "http://[", "http://a:99999", "http://\u0100:1", "unix://\0", "http://a..b:1"),
)
JSON_TEXTS = (
    *("null", "true", "0", "-1", "1.5", "1e999", "NaN", "[]", "{}", '""', "[[]]", "[1]", "[null]"),
    *('"\\ud800"', '["\\udc80"]', '{"a":{}}', str(2**64), "9" * 400, "9" * 5000),
    *("[" * 200 + "]" * 200, "[" * 3000 + "]" * 3000, '{"a":' * 600 + "1" + "}" * 600),
)
YAML_TEXTS = (
    *("a: &a [*a]", "a: !!binary 5", "a: !!int x", "a: 2001-13-45", "1: 2", "[a]: b", "a: .nan"),
    *("a: !!set {b}", "<<: 1", "a: 0x" + "f" * 5000, "a: !!timestamp x", "a: !!bool x"),
    *("a: !!float ''", "a: 1:2:3.5", "a: *b", "--- 1\n--- 2", 'a: "\\ud800"'),
)
YAML_VALUES = (
    *("~", "!!bool m", "!!int ''", "!!float x", "!!binary 5", "!!timestamp x", "!!set {b}", "!a b"),
    *("0x" + "f" * 5000, "[0x" + "f" * 5000 + "]", "0o7", "1:2:3", ".inf", ".nan", "2001-13-45"),
    *(
        "&a [*a]",
        "&a {<<: *a}",
        "*b",
        "{<<: 1}",
        "{[a]: b}",
        "!!int [1]",
        "!!str {=: a}",
        "|",
        ">-",
    ),
    *JSON_TEXTS,
)
DEPTH_MAX = 4


def field(number: int, value: int | bytes) -> bytes:
    """Encode one protobuf field."""
    if isinstance(value, int):
        return varint(number << 3) + varint(value & UINT64)
    return varint(number << 3 | 2) + varint(len(value)) + value


class Choices:
    """Reads decisions from a fuzz input. After the input ends, each decision is the first or
    harmless option."""

    def __init__(self, data: bytes) -> None:
        self._data = data
        self._position = 0

    def take(self, count: int) -> bytes:
        self._position += count
        return self._data[self._position - count : self._position].ljust(count, b"\0")

    def below(self, bound: int) -> int:
        return int.from_bytes(self.take((bound.bit_length() + 7) // 8)) % bound

    def one_in(self, count: int) -> bool:
        return self.below(count) == count - 1

    def one_of(self, values: Sequence[T]) -> T:
        return values[self.below(len(values))]

    def up_to(self, count: int) -> Iterator[int]:
        """Yield up to `count` loop steps, and stop early if the input ends."""
        for step in range(self.below(count + 1)):
            if self._position >= len(self._data):
                return
            yield step

    def number(self, near: int | None = None) -> int:
        """Return an unsigned 64-bit number."""
        if near is not None and not self.one_in(8):
            return (near + self.one_of((0, 0, 0, 0, 1, -1, 2, -2, 9))) & UINT64
        return self.one_of(NUMBERS) if self.one_in(2) else self.below(12)

    def blob(self) -> bytes:
        if self.one_in(8):
            return self.take(self.below(12))
        return self.one_of(BYTES if self.one_in(2) else BYTES[:3])

    def text(self, *usual: str) -> str:
        return self.one_of(usual if usual and not self.one_in(8) else TEXTS)

    def pieces(self, data: bytes) -> Iterator[bytes]:
        """Split the data into chunks, as a socket might deliver it."""
        for _ in self.up_to(3):
            size = self.below(len(data) + 1)
            yield data[:size]
            data = data[size:]
        yield data

    def damaged(self, data: bytes, one_in: int = 1) -> bytes:
        """Return the data with a few bytes changed, added, repeated or removed."""
        if not self.one_in(one_in):
            return data
        result = bytearray(data)
        for _ in range(1 + self.below(3)):
            at, size = self.below(len(result) + 1), self.one_of((1, 2, 4, 8))
            match self.below(6):
                case 0:
                    result[at : at + 1] = self.take(1)
                case 1:
                    number = self.number() % 256**size
                    result[at : at + size] = number.to_bytes(size, self.one_of(("little", "big")))
                case 2:
                    result[at:at] = self.text().encode()
                case 3:
                    result[at:at] = result[at : at + self.below(40)]
                case 4:
                    del result[at : at + size]
                case _:
                    del result[at:]
        return bytes(result)

    def json(self, value: Any, one_in: int = 12) -> str:
        """Encode the value as JSON, with some parts replaced by arbitrary values or omitted."""
        if self.one_in(one_in):
            return self.one_of(JSON_TEXTS) if self.one_in(2) else json.dumps(self.text())
        if isinstance(value, dict):
            items = [
                f"{self.json(name, 4 * one_in)}:{self.json(inner, one_in)}"
                for name, inner in value.items()
                if not self.one_in(2 * one_in)
            ]
            return "{" + ",".join(items) + "}"
        if isinstance(value, list):
            return "[" + ",".join(self.json(inner, one_in) for inner in value) + "]"
        return json.dumps(value)

    def yaml_value(self) -> str:
        """Return an odd YAML value in one line. Some expand to billions of items."""
        if not self.one_in(8):
            return self.one_of(YAML_VALUES)
        if self.one_in(8):
            return "[" * 100_000 + "]" * 100_000
        form = self.one_of(("[%s]", "{<<: [%s]}"))
        width, depth = self.one_of(((2, 3), (9, 12), (1, 1200)))
        levels = (f"&a{n + 1} " + form % ", ".join([f"*a{n}"] * width) for n in range(depth))
        return f"[&a0 {{a: b}}, {', '.join(levels)}]"

    def message(
        self, kind: Descriptor, known: Known, *, is_valid: bool = False, depth: int = 0
    ) -> bytes:
        """Encode a random protobuf message. Unless `is_valid` is set, it may have fields that
        parsers disagree about."""
        chosen = {self.one_of(union.fields) for union in kind.oneofs}
        parts = []
        for descriptor in kind.fields:
            is_likely = (
                descriptor.name in known
                or descriptor.message_type is not None
                or descriptor.is_repeated
            )
            if descriptor.containing_oneof:
                is_set = descriptor in chosen
            else:
                is_set = not self.one_in(12) if is_likely else self.one_in(4)
            if not is_set or (descriptor.message_type is not None and depth == DEPTH_MAX):
                continue
            for _ in self.up_to(2) if descriptor.is_repeated else range(1):
                parts.append(
                    field(descriptor.number, self._value(descriptor, known, is_valid, depth))
                )
        if not is_valid and self.one_in(8 + 24 * depth):
            parts.insert(self.below(len(parts) + 1), self._odd_field(parts))
        return b"".join(parts)

    def _value(
        self, descriptor: FieldDescriptor, known: Known, is_valid: bool, depth: int
    ) -> int | bytes:
        if descriptor.name in known and not self.one_in(8):
            value = self.one_of(known[descriptor.name])
            return value.encode() if isinstance(value, str) else value
        if descriptor.message_type is not None:
            return self.message(descriptor.message_type, known, is_valid=is_valid, depth=depth + 1)
        if descriptor.enum_type is not None:
            return (
                self.number()
                if self.one_in(16)
                else self.one_of(descriptor.enum_type.values).number
            )
        if descriptor.type == FieldDescriptor.TYPE_BYTES:
            return self.blob()
        if descriptor.type == FieldDescriptor.TYPE_STRING:
            return b"\xff" if not is_valid and self.one_in(16) else self.text().encode()
        return self.number()

    def _odd_field(self, others: Sequence[bytes]) -> bytes:
        number = self.one_of((15, 1, 2, 3, 100, 2**29 - 1))
        match self.below(5):
            case 0:
                return field(number, self.blob() if self.one_in(2) else self.number())
            case 1:  # groups around protobuf's limit for nesting
                depth = self.one_of((1, 98, 99, 100, 101, 5000))
                return varint(number << 3 | 3) * depth + varint(number << 3 | 4) * depth
            case 2:  # a varint that is too long, or overflows
                return varint(number << 3) + b"\x81" * self.one_of((1, 8, 9, 10)) + self.take(1)
            case 3:
                return self.one_of(others or [b""])
            case _:
                return self.damaged(self.one_of(others or [b""]))
