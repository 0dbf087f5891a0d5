"""Converts Kubernetes' Go structs, such as a PodSpec, between protobuf and JSON.

`table.txt` lists the fields of each struct. Two kinds of field need special handling:

- An embedded struct is a nested message in protobuf, but JSON shows its fields in the outer object.
  The `Field` of an embedded struct has an empty name.
- A field that the table doesn't list is kept under a name such as `field30` (see unknown.py)."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from functools import cached_property
from typing import Final

from kvserver.admin.kubernetes_objects.codecs import abbreviated
from kvserver.admin.kubernetes_objects.errors import ObjectError
from kvserver.admin.kubernetes_objects.fields import ABSENT, Field
from kvserver.admin.kubernetes_objects.json_text import Json
from kvserver.admin.kubernetes_objects.read_fields import read_fields
from kvserver.admin.kubernetes_objects.unknown import NAME, read_unknown, write_unknown
from kvserver.wire.fields import BYTES, Value

TYPE_META: Final = ("kind", "apiVersion")


class Message:
    """Converts one Go struct type of the Kubernetes API between protobuf and JSON."""

    wire_type = BYTES

    def __init__(
        self, find_fields: Callable[[], Iterable[Field]], type_meta: Mapping[str, str]
    ) -> None:
        """Create the codec of a struct. `find_fields` returns the struct's fields; it is called on
        first use, because structs refer to each other. `type_meta` holds the kind and API version
        to add to the JSON, and is empty for nested structs."""
        self._find_fields = find_fields
        self._type_meta = type_meta

    @cached_property
    def fields(self) -> dict[int, Field]:
        """The fields by protobuf number, in Go's order."""
        return {field.number: field for field in self._find_fields()}

    @cached_property
    def names(self) -> dict[str, Field]:
        """The fields by JSON name. Each name inside an embedded struct maps to the field that
        holds the whole embedded struct."""
        by_name: dict[str, Field] = {}
        for field in self.fields.values():
            if isinstance(field.codec, Message) and not field.name:
                by_name |= dict.fromkeys(field.codec.names, field)
            else:
                by_name[field.name] = field
        return by_name

    def read(self, data: Value) -> dict[str, Json]:
        """Convert a protobuf message to a JSON object. Raises ObjectError if `data` is
        malformed."""
        assert isinstance(data, bytes)
        fields = self.fields
        known: dict[int, list[Value]] = {}
        unknown = []
        for wire_field in read_fields(data):
            number, wire_type, value = wire_field
            if number not in fields:
                unknown.append(wire_field)
            elif wire_type not in fields[number].wire_types:
                expected = fields[number].wire_types[0]
                raise ObjectError(
                    f"field {number} has the wire type {wire_type}; expected {expected}"
                )
            else:
                known.setdefault(number, []).append(value)
        content: dict[str, Json] = dict(self._type_meta)
        name = ""
        try:
            for number, field in fields.items():
                name = field.name
                value = field.read(known.get(number, ()))
                if not name:
                    content |= _renamed(value, number)
                elif value is not ABSENT:
                    content[name] = value
        except ObjectError as error:
            raise error.within(name) if name else error from None
        if unknown:
            content |= read_unknown(unknown)
        return content

    def write(self, content: Json) -> bytes:
        """Convert a JSON object to a protobuf message. Raises ObjectError for an unknown field name
        or an invalid value."""
        if not isinstance(content, dict | None):
            raise ObjectError(f"expected an object, not {abbreviated(content)}")
        embedded: dict[int, dict[str, Json]] = {}
        parts: dict[int, bytes] = {}
        for name, value in (content or {}).items():
            field = self.names.get(name)
            is_type_meta = bool(self._type_meta) and name in TYPE_META  # added by `read`
            if field is not None and not field.name:
                embedded.setdefault(field.number, {})[name] = value
            elif field is None and not is_type_meta:
                match = NAME.fullmatch(name)
                number = int(match["number"]) if match else 0
                if match and match["inner"] and number in self.fields:
                    # An unknown field of an embedded struct, such as `field2.30`.
                    embedded.setdefault(number, {})[f"field{match['inner']}"] = value
                else:
                    parts[number] = write_unknown(name, value)
        name = ""
        try:
            for number, field in self.fields.items():
                name = field.name
                value = (content or {}).get(name) if name else embedded.get(number)
                parts[number] = field.write(value)
        except ObjectError as error:
            raise error.within(name) if name else error from None
        return b"".join([parts[number] for number in sorted(parts)])


def _renamed(content: dict[str, Json], number: int) -> dict[str, Json]:
    """Rename an embedded struct's unknown fields from `fieldN` to `field<number>.N`."""
    renamed: dict[str, Json] = {}
    for name, value in content.items():
        if match := NAME.fullmatch(name):
            name = f"field{number}.{match['number']}"
        renamed[name] = value
    return renamed
