"""Fuzzes the conversion of built-in Kubernetes objects from stored values to JSON and YAML, and
back."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from kvserver.admin.kubernetes_objects import objects
from kvserver.admin.kubernetes_objects.codecs import CODECS, Codec
from kvserver.admin.kubernetes_objects.errors import ObjectError
from kvserver.admin.kubernetes_objects.fields import Map
from kvserver.admin.kubernetes_objects.json_text import pretty
from kvserver.admin.kubernetes_objects.messages import Message
from kvserver.admin.kubernetes_objects.table import table
from kvserver.admin.kubernetes_objects.yaml_text import from_yaml, to_yaml
from kvserver.wire.fields import BYTES, write_field
from tests.fuzz.choices import YAML_TEXTS, Choices, field

KINDS = [
    (version, resource.kind)
    for resource in table().resources
    if table().has_kind(version := f"{resource.group}/v1".lstrip("/"), resource.kind)
] + [("example.com/v1", "Unknown")]
SPECIAL = [*CODECS.values(), table()._message("apiextensions.v1.JSONSchemaProps")]
QUANTITIES = ("1", "1.5Gi", "100m", "1e3", "-.1E-9", "1e999999999", "1e-999999999", "0.0000000001n")


def value_of(choose: Choices, codec: Codec, depth: int) -> int | bytes:
    if codec.wire_type != BYTES:
        return choose.number()
    if isinstance(codec, Message):
        parts, fields = [], list(codec.fields.values())
        for _ in choose.up_to(5 if depth < 6 and fields else 0):
            chosen = choose.one_of(fields)
            inner = write_field(
                chosen.number, chosen.codec.wire_type, value_of(choose, chosen.codec, depth + 1)
            )
            if isinstance(chosen, Map):
                entry = write_field(
                    2, chosen.codec.wire_type, value_of(choose, chosen.codec, depth + 1)
                )
                entry = field(2, choose.one_of((1, b""))) if choose.one_in(12) else entry
                inner = field(chosen.number, field(1, choose.blob()) + entry)
            parts.append(field(99, choose.blob()) if choose.one_in(30) else inner)
        return choose.damaged(b"".join(parts), 40)
    if codec is CODECS["raw"]:
        return field(1, choose.json({"a": [1.5, "b"]}, 3).encode())
    if codec is CODECS["quantity"]:
        return field(1, choose.text(*QUANTITIES).encode())
    if codec in (CODECS["string"], CODECS["bytes"]):
        return choose.blob()[:600]
    return field(1, choose.number()) + field(2, choose.number()) + field(3, b"a")


def read_and_write(choose: Choices) -> None:
    """Fuzz a field with a special JSON form directly: few random objects are deep enough to have
    one."""
    codec = choose.one_of(SPECIAL)
    with suppress(ObjectError):
        content = codec.read(value_of(choose, codec, 0))
        codec.write(from_yaml(choose.json(content, 6)))


def stored(choose: Choices) -> bytes:
    version, kind = choose.one_of(KINDS)
    if choose.one_in(8):
        return choose.json({"apiVersion": version, "kind": kind, "spec": {"a": [1.5]}}, 5).encode()
    type_meta = field(1, version.encode()) + field(2, kind.encode())
    body = value_of(choose, table().kind(version, kind), 0)
    if choose.one_in(30):
        for _ in range(2000):
            body = field(99, body)
    envelope = field(1, type_meta) + field(2, body) + field(3, b"") + field(4, b"")
    return objects.MAGIC + choose.damaged(envelope, 12)


async def run(choose: Choices, directory: Path) -> None:
    for _ in choose.up_to(8):
        read_and_write(choose)
        value = stored(choose)
        with suppress(ObjectError):
            objects.type_of(objects.embedded(value))
        with suppress(ObjectError):
            content = objects.decode(value)
            pretty(content).encode()
            text = to_yaml(content) + (choose.one_of(YAML_TEXTS) if choose.one_in(4) else "")
            edited = from_yaml(choose.json(content, 30) if choose.one_in(2) else text)
            if isinstance(edited, dict):
                objects.encode(edited)
