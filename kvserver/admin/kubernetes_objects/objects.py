"""Decodes and encodes the Kubernetes objects that an apiserver stores in etcd. Built-in kinds are
stored as protobuf, all others as JSON.

The protobuf form is the four bytes MAGIC, followed by an envelope, the message `runtime.Unknown`:

- field 1 has the API version and the kind;
- field 2 has the object;
- fields 3 and 4 are empty.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from kvserver.admin.kubernetes_objects.codecs import read_text, write_text
from kvserver.admin.kubernetes_objects.errors import ObjectError, limited_nesting
from kvserver.admin.kubernetes_objects.json_text import Json, compact, parse
from kvserver.admin.kubernetes_objects.read_fields import last_values, read_extent, read_fields
from kvserver.admin.kubernetes_objects.table import table
from kvserver.admin.kubernetes_objects.unknown import read_unknown
from kvserver.wire.fields import BYTES, write_field

MAGIC: Final = b"k8s\0"
ENVELOPE_FIELDS: Final = 4
ENCRYPTED: Final = b"k8s:enc:"


def embedded(data: bytes) -> bytes:
    """Extract a stored Kubernetes object from surrounding bytes, such as `etcdctl get` output,
    whose first line is the key. Raises ObjectError if a protobuf object is truncated."""
    start = data.find(MAGIC)
    if start < 0:
        _, _, after_key = data.partition(b"\n")
        return after_key if data.startswith(b"/") else data
    end = start + len(MAGIC)
    for _ in range(ENVELOPE_FIELDS):
        _, end = read_extent(data, end)
    return data[start:end]


def type_of(value: bytes) -> tuple[str, str]:
    """Return an object's API version and kind. Of a protobuf object, only the header is decoded.
    Raises ObjectError if the value is encrypted or isn't an object."""
    if value.startswith(MAGIC):
        start, end = read_extent(value, len(MAGIC))
        return _read_type(value[start:end])
    content = decode(value)
    return str(content.get("apiVersion", "")), str(content.get("kind", ""))


@limited_nesting()
def decode(value: bytes) -> dict[str, Json]:
    """Decode a stored value to the form that `kubectl get -o json` shows. Raises ObjectError if the
    value is encrypted, is malformed or isn't an object."""
    if value.startswith(MAGIC):
        return _read_protobuf(value[len(MAGIC) :])
    if value.startswith(ENCRYPTED):
        raise ObjectError("the value is encrypted; only an apiserver with the key can read it")
    try:
        text = value.decode().strip()
        content = parse(text) if text.startswith("{") else None
    except UnicodeDecodeError:
        content = None
    if not isinstance(content, dict):
        raise ObjectError(
            "the value is not a Kubernetes object; expected protobuf or a JSON object"
        )
    return content


@limited_nesting()
def encode(content: Mapping[str, Json]) -> bytes:
    """Encode an object as an apiserver would store it. Raises ObjectError if `apiVersion` or `kind`
    is missing, or a field is invalid."""
    version = content.get("apiVersion")
    kind = content.get("kind")
    if not (isinstance(version, str) and isinstance(kind, str) and version and kind):
        raise ObjectError("the object must have an apiVersion and a kind")
    if not table().has_kind(version, kind):
        return compact(content).encode(errors="surrogateescape") + b"\n"
    type_meta = write_field(1, BYTES, write_text(version)) + write_field(2, BYTES, write_text(kind))
    parts = (type_meta, table().kind(version, kind).write(content), b"", b"")
    return MAGIC + b"".join(
        write_field(number, BYTES, part) for number, part in enumerate(parts, 1)
    )


def _read_protobuf(data: bytes) -> dict[str, Json]:
    envelope = last_values(data)
    type_meta = envelope.get(1)
    body = envelope.get(2, b"")
    if not isinstance(type_meta, bytes) or not isinstance(body, bytes):
        raise ObjectError("the value has no valid header with the object's apiVersion and kind")
    version, kind = _read_type(type_meta)
    try:
        return table().kind(version, kind).read(body)
    except ObjectError:
        if table().has_kind(version, kind):
            raise
        return {"kind": kind, "apiVersion": version} | read_unknown(read_fields(body))


def _read_type(type_meta: bytes) -> tuple[str, str]:
    names = {number: name for number, _, name in read_fields(type_meta) if isinstance(name, bytes)}
    return read_text(names.get(1, b"")), read_text(names.get(2, b""))
