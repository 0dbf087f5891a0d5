"""Converts the Go structs described in `table.txt` between protobuf and JSON."""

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
        """The fields by JSON name, including those of embedded structs."""
        found: dict[str, Field] = {}
        for field in self.fields.values():
            if isinstance(field.codec, Message) and not field.name:
                found |= dict.fromkeys(field.codec.names, field)
            else:
                found[field.name] = field
        return found

    def read(self, data: Value) -> dict[str, Json]:
        assert isinstance(data, bytes)
        fields = self.fields
        known: dict[int, list[Value]] = {}
        unknown = []
        for wire_field in read_fields(data):
            number, wire_type, value = wire_field
            if number not in fields:
                unknown.append(wire_field)
            elif wire_type not in fields[number].wire_types:
                raise ObjectError(f"field {number} has the wire type {wire_type}")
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
        return content | read_unknown(unknown) if unknown else content

    def write(self, content: Json) -> bytes:
        if not isinstance(content, dict | None):
            raise ObjectError(f"expected an object, not {abbreviated(content)}")
        embedded: dict[int, dict[str, Json]] = {}
        parts: dict[int, bytes] = {}
        for name, value in (content or {}).items():
            field = self.names.get(name)
            if field is not None and not field.name:
                embedded.setdefault(field.number, {})[name] = value
            elif field is None and not (self._type_meta and name in TYPE_META):
                match = NAME.fullmatch(name)
                if match and match[2] and int(match[1]) in self.fields:
                    embedded.setdefault(int(match[1]), {})[f"field{match[2]}"] = value
                else:
                    parts[int(match[1]) if match else 0] = write_unknown(name, value)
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
    return {
        f"field{number}.{match[1]}" if (match := NAME.fullmatch(name)) else name: value
        for name, value in content.items()
    }
