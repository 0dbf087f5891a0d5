"""Converts the fields of a CustomResourceDefinition that hold either a schema or something else.

For example, `additionalProperties` is a JSON schema or a boolean, and `items` is a schema or a list
of schemas. Protobuf stores such a value as a message with a field for each alternative. JSON shows
only the alternative that is set. `read` and `write` raise ObjectError for an invalid value.
"""

from __future__ import annotations

from dataclasses import dataclass

from kvserver.admin.kubernetes_objects.codecs import abbreviated, read_text, write_text
from kvserver.admin.kubernetes_objects.errors import ObjectError
from kvserver.admin.kubernetes_objects.json_text import Json
from kvserver.admin.kubernetes_objects.messages import Message
from kvserver.admin.kubernetes_objects.read_fields import read_typed
from kvserver.wire.fields import BYTES, VARINT, Value, write_field


@dataclass(frozen=True, slots=True)
class SchemaOrBool:
    """Converts a CustomResourceDefinition field that holds either a boolean or a JSON schema
    between protobuf and JSON. Protobuf field 1 is the boolean, and field 2 is the schema."""

    schema: Message
    wire_type: int = BYTES

    def read(self, data: Value) -> Json:
        assert isinstance(data, bytes)
        fields = dict(read_typed(data, {1: VARINT, 2: BYTES}))
        return self.schema.read(fields[2]) if 2 in fields else bool(fields.get(1, 0))

    def write(self, value: Json) -> bytes:
        if isinstance(value, bool):
            return write_field(1, VARINT, int(value))
        return write_field(1, VARINT, 1) + write_field(2, BYTES, self.schema.write(value))


@dataclass(frozen=True, slots=True)
class SchemaOrList:
    """Converts a CustomResourceDefinition field that holds either one JSON schema or a list (of
    schemas or names) between protobuf and JSON. Protobuf field 1 is the schema, and field 2 is the
    list."""

    schema: Message
    has_names: bool
    """Whether the list holds names instead of schemas."""
    wire_type: int = BYTES

    def read(self, data: Value) -> Json:
        assert isinstance(data, bytes)
        fields = read_typed(data, {1: BYTES, 2: BYTES})
        elements = [value for number, value in fields if number == 2]
        if elements:
            return [self._read_element(value) for value in elements]
        return next((self.schema.read(value) for number, value in fields if number == 1), None)

    def _read_element(self, value: Value) -> Json:
        assert isinstance(value, bytes)
        return read_text(value) if self.has_names else self.schema.read(value)

    def write(self, value: Json) -> bytes:
        if not isinstance(value, list | dict | None):
            raise ObjectError(f"expected a schema or a list, not {abbreviated(value)}")
        if isinstance(value, list):
            write = write_text if self.has_names else self.schema.write
            return b"".join(write_field(2, BYTES, write(element)) for element in value)
        return b"" if value is None else write_field(1, BYTES, self.schema.write(value))
