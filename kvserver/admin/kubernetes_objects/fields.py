"""Converts the fields of Kubernetes' Go structs between protobuf and JSON, following Go's rules.

There is one class for each kind of Go field, because Go omits empty values differently for each:

- With the tag `omitempty`, JSON omits a field that is nil or a zero scalar, but never a struct.
- Protobuf contains every field that isn't nil, even if it is zero.

`read` converts protobuf to JSON, and `write` converts JSON to protobuf. Both raise ObjectError for
an invalid value."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from kvserver.admin.kubernetes_objects.codecs import Codec, abbreviated, read_text, write_text
from kvserver.admin.kubernetes_objects.errors import ObjectError
from kvserver.admin.kubernetes_objects.json_text import Json
from kvserver.admin.kubernetes_objects.read_fields import read_packed, read_typed
from kvserver.wire.fields import BYTES, VARINT, Value, write_field

ABSENT: Final = object()
"""A marker for a field that is omitted from JSON."""


@dataclass(frozen=True, slots=True)
class Field:
    """A field of a Go struct. This base class handles scalars that are not pointers. `read` and
    `write` raise ObjectError for an invalid value."""

    name: str
    """The name in JSON. Empty for an embedded struct, whose fields appear in the outer object."""
    number: int
    codec: Codec
    omits_empty: bool
    """Whether the Go field has the JSON option `omitempty`."""
    omits_zero: bool
    """Whether the Go field has the JSON option `omitzero`."""

    @property
    def wire_types(self) -> tuple[int, ...]:
        """Return the protobuf wire types that are accepted for this field."""
        return (self.codec.wire_type,)

    def read(self, values: Sequence[Value]) -> Json:
        """Convert the field's protobuf `values` to JSON. Return ABSENT if JSON omits the field."""
        value = self.codec.read(values[-1] if values else self._zero())
        return ABSENT if self.omits_empty and not value else value

    def write(self, value: Json) -> bytes:
        """Encode the field with its tag. `value` is None if the field is missing from the JSON."""
        return self._tagged(self._zero() if value is None else self.codec.write(value))

    def _zero(self) -> Value:
        return b"" if self.codec.wire_type == BYTES else 0

    def _json_for_nil(self) -> Json:
        return ABSENT if self.omits_empty else None

    def _tagged(self, value: Value) -> bytes:
        return write_field(self.number, self.codec.wire_type, value)


class Struct(Field):
    """A Go struct field that holds another struct by value, not by pointer."""

    def read(self, values: Sequence[Value]) -> Json:
        value = self.codec.read(values[-1] if values else b"")
        return ABSENT if value is None and self.omits_zero else value

    def write(self, value: Json) -> bytes:
        return self._tagged(self.codec.write(value))


class Pointer(Field):
    """A Go struct field whose type is a pointer to a scalar or to a struct."""

    def read(self, values: Sequence[Value]) -> Json:
        return self.codec.read(values[-1]) if values else self._json_for_nil()

    def write(self, value: Json) -> bytes:
        return b"" if value is None else self._tagged(self.codec.write(value))


class Bytes(Pointer):
    """A Go struct field of type `[]byte`. A nil value is different from an empty one."""

    def read(self, values: Sequence[Value]) -> Json:
        value = super().read(values)
        return ABSENT if self.omits_empty and not value else value


class List(Field):
    """A struct field whose Go type is a slice: a repeated field in protobuf, an array in JSON."""

    @property
    def wire_types(self) -> tuple[int, ...]:
        """The accepted wire types. Packed numbers are included, although Kubernetes writes none."""
        return (self.codec.wire_type, BYTES)

    def read(self, values: Sequence[Value]) -> Json:
        read = self.codec.read
        if self.codec.wire_type == VARINT:
            values = _unpacked(values)
        return [read(value) for value in values] or self._json_for_nil()

    def write(self, value: Json) -> bytes:
        if not isinstance(value, list | None):
            raise ObjectError(f"expected a list, not {abbreviated(value)}")
        written: list[bytes] = []
        try:
            for element in value or []:
                written.append(self._tagged(self.codec.write(element)))
        except ObjectError as error:
            raise error.within(f"[{len(written)}]") from None
        return b"".join(written)


def _unpacked(values: Sequence[Value]) -> list[Value]:
    numbers: list[Value] = []
    for value in values:
        numbers += read_packed(value) if isinstance(value, bytes) else [value]
    return numbers


class Map(Field):
    """A Go map field with string keys. In protobuf it is a list of key (1) and value (2)
    messages."""

    @property
    def wire_types(self) -> tuple[int, ...]:
        return (BYTES,)

    def read(self, values: Sequence[Value]) -> Json:
        return dict(map(self._read_entry, values)) or self._json_for_nil()

    def _read_entry(self, entry: Value) -> tuple[str, Json]:
        assert isinstance(entry, bytes)
        parts = dict(read_typed(entry, {2: self.codec.wire_type}))
        key = parts.get(1, b"")
        if not isinstance(key, bytes):
            raise ObjectError("a map key must be a string")
        return read_text(key), self.codec.read(parts.get(2, self._zero()))

    def write(self, value: Json) -> bytes:
        if not isinstance(value, dict | None):
            raise ObjectError(f"expected an object, not {abbreviated(value)}")
        written = b""
        key = ""
        try:
            for key, part in sorted((value or {}).items()):
                body = write_field(1, BYTES, write_text(key))
                body += write_field(2, self.codec.wire_type, self.codec.write(part))
                written += write_field(self.number, BYTES, body)
        except ObjectError as error:
            raise error.within(f"[{key}]") from None
        return written
