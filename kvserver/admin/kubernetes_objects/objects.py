"""Decodes and encodes the Kubernetes objects that an apiserver stores in etcd. Built-in kinds are
stored as protobuf, all others as JSON.

The protobuf form is the four bytes MAGIC, followed by an envelope, the message `runtime.Unknown`:

- field 1 has the API version and the kind;
- field 2 has the object;
- fields 3 and 4 are empty.

Either form may be compressed (compression.py).
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from typing import Final

from kvserver.admin.kubernetes_objects.codecs import read_text, write_text
from kvserver.admin.kubernetes_objects.compression import FRAME_MAGIC, decompress, is_intact_frame
from kvserver.admin.kubernetes_objects.errors import ObjectError, limited_nesting
from kvserver.admin.kubernetes_objects.json_text import Json, compact, parse
from kvserver.admin.kubernetes_objects.read_fields import last_values, read_extent, read_fields
from kvserver.admin.kubernetes_objects.table import table
from kvserver.admin.kubernetes_objects.unknown import NAME, read_unknown, write_unknown_message
from kvserver.wire.fields import BYTES, write_field

MAGIC: Final = b"k8s\0"
ENVELOPE_FIELDS: Final = 4
ENCRYPTED: Final = b"k8s:enc:"


def try_decompress(value: bytes) -> bytes:
    """Return a compressed Kubernetes object in its plain form, and any other value unchanged. The
    result has the type of `value`, which may mark it as a secret."""
    if value.startswith(FRAME_MAGIC):
        with suppress(ObjectError):
            content = decompress(value)
            if content.startswith((MAGIC, b"{")):  # anything else might be nested without end
                return type(value)(content)
    return value


def embedded(data: bytes) -> bytes:
    """Extract a stored Kubernetes object from surrounding bytes, such as `etcdctl get` output,
    whose first line is the key. Raises ObjectError if a protobuf object is truncated."""
    _, _, after_key = data.partition(b"\n")
    value = after_key if data.startswith(b"/") else data
    if value.startswith(FRAME_MAGIC):
        return value if is_intact_frame(value) else value.removesuffix(b"\n")
    start = data.find(MAGIC)
    if start < 0:
        return value
    end = start + len(MAGIC)
    for _ in range(ENVELOPE_FIELDS):
        _, end = read_extent(data, end)
    return data[start:end]


def type_of(value: bytes) -> tuple[str, str]:
    """Return an object's API version and kind. Of a protobuf object, only the header is decoded.
    Raises ObjectError if the value is encrypted or isn't an object."""
    value = decompress(value)
    if value.startswith(MAGIC):
        start, end = read_extent(value, len(MAGIC))
        return _read_type(value[start:end])
    content = decode(value)
    return str(content.get("apiVersion", "")), str(content.get("kind", ""))


@limited_nesting()
def decode(value: bytes) -> dict[str, Json]:
    """Decode a stored value to the form that `kubectl get -o json` shows. Raises ObjectError if the
    value is encrypted, is malformed or isn't an object."""
    value = decompress(value)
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
    is missing, or a field is invalid. The result isn't compressed."""
    version = content.get("apiVersion")
    kind = content.get("kind")
    if not (isinstance(version, str) and isinstance(kind, str) and version and kind):
        raise ObjectError("the object must have an apiVersion and a kind")
    if table().has_kind(version, kind):
        body = table().kind(version, kind).write(content)
    elif _is_unknown_protobuf(version, content):
        body = _write_unknown_kind(version, kind, content)
    else:
        return compact(content).encode(errors="surrogateescape") + b"\n"
    type_meta = write_field(1, BYTES, write_text(version)) + write_field(2, BYTES, write_text(kind))
    parts = (type_meta, body, b"", b"")
    return MAGIC + b"".join(
        write_field(number, BYTES, part) for number, part in enumerate(parts, 1)
    )


def _is_unknown_protobuf(version: str, content: Mapping[str, Json]) -> bool:
    """Whether `decode` made this object of an unknown kind from protobuf, so that its fields have
    numbers instead of names. An apiserver would ignore such fields in JSON. Raises ObjectError if
    neither protobuf nor JSON is certain to be right."""
    group, _, _ = version.rpartition("/")
    names = content.keys() - {"apiVersion", "kind", "metadata"}
    numbered = set(filter(NAME.fullmatch, names))
    if not names:
        return any(resource.group == group for resource in table().resources)
    if "." not in group and not numbered:  # the group of a custom resource has a dot
        raise ObjectError(f"unknown kind {content['kind']} of {version}; check their spelling")
    if "." not in group or group.endswith(".k8s.io"):
        return bool(numbered)
    if numbered == names:
        raise ObjectError(
            f"all fields have numbers, but {group} isn't a built-in group; "
            "it is unknown whether the apiserver expects protobuf or JSON"
        )
    return False


def _write_unknown_kind(version: str, kind: str, content: Mapping[str, Json]) -> bytes:
    if "field1" not in content:
        return table().kind(version, kind).write(content)
    # The first field wasn't metadata.
    names = content.keys() - {"apiVersion", "kind"}
    return write_unknown_message({name: content[name] for name in names})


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
