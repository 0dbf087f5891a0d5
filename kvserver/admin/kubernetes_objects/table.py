"""Reads `table.txt`, which describes Kubernetes' built-in types and resources.

Stored protobuf has only field numbers. The table supplies the names and types needed to decode it.

`python -m kvserver.admin.kubernetes_objects.generate` writes the file from the definitions of one
Kubernetes release. Each line is one of these:

    release 1.37.3
    group apps/v1 apps.v1                       a version, and the package of its types
    resource core services Service namespaced services/specs svc
    type core.v1.Secret TypeMeta metadata:1:meta.v1.ObjectMeta? immutable:5:*bool? data:2:{}bytes? …

A `resource` line has the API group, the plural name, the kind, the scope, the key path below
`/registry`, and any short names.

A `type` line lists the fields of a Go struct in order, each as `name:number:type`:

- A field without a name is an embedded struct.
- The type is a name in `codecs.CODECS`, or a struct. A struct's package is given only if it differs
  from the line's package.
- A JSON schema's struct may be followed by an alternative that the field can hold instead: `|bool`,
  `|array` (a list of schemas) or `|names` (a list of strings).
- Before the type, `*` means a pointer, `[]` a list and `{}` a map.
- After the type, `?` means `omitempty`, and `!` means `omitzero`.
- The word `TypeMeta` marks a whole object, which has a kind and an API version.

Reading the file takes a millisecond; the fields of a struct are parsed when it is first used.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cache
from importlib.resources import files
from typing import Final

from kvserver.admin.kubernetes_objects.codecs import CODECS, Codec, Scalar
from kvserver.admin.kubernetes_objects.fields import Bytes, Field, List, Map, Pointer, Struct
from kvserver.admin.kubernetes_objects.messages import Message
from kvserver.admin.kubernetes_objects.schemas import SchemaOrBool, SchemaOrList

FILE_NAME: Final = "table.txt"
FIELD: Final = re.compile(
    r"(?P<name>[^\s:]*):(?P<number>\d+):(?P<shape>\*|\[\]|\{\})?(?P<type>[\w.|]+)"
    r"(?P<omits_empty>\??)(?P<omits_zero>!?)"
)
SHAPES: Final[dict[str, type[Field]]] = {"*": Pointer, "[]": List, "{}": Map}
OBJECT: Final = "TypeMeta "
UNKNOWN_KIND: Final = OBJECT + "metadata:1:meta.v1.ObjectMeta?"
"""The protobuf fields that are assumed for an unknown Kubernetes kind: only the metadata."""


@dataclass(frozen=True, slots=True)
class Resource:
    """A Kubernetes resource: a kind, its names and the location of its objects."""

    group: str
    """The API group; empty for the core group."""
    plural: str
    kind: str
    is_namespaced: bool
    folder: str
    """The key path below `/registry/` under which the resource's objects are stored."""
    short_names: tuple[str, ...] = ()


class Table:
    """The definitions of the built-in object types and resources of one Kubernetes release."""

    def __init__(self, text: str) -> None:
        lines: defaultdict[str, list[str]] = defaultdict(list)
        for line in text.splitlines():
            word, _, rest = line.partition(" ")
            lines[word].append(rest)
        [self.release] = lines["release"]
        self._packages = dict(line.split(" ") for line in lines["group"])
        self._types = {
            name: fields for name, _, fields in (line.partition(" ") for line in lines["type"])
        }
        self._messages: dict[str, Message] = {}
        self.resources = tuple(map(_resource, lines["resource"]))

    def kind(self, api_version: str, kind: str) -> Message:
        """Return the protobuf codec of a Kubernetes kind. The codec of an unknown kind recognizes
        only the object's metadata."""
        name = f"{self._packages.get(api_version)}.{kind}"
        if self._types.get(name, "").startswith(OBJECT):
            return self._message(name)
        return self._make(UNKNOWN_KIND, "", {"kind": kind, "apiVersion": api_version})

    def has_kind(self, api_version: str, kind: str) -> bool:
        name = f"{self._packages.get(api_version)}.{kind}"
        return self._types.get(name, "").startswith(OBJECT)

    def _message(self, name: str) -> Message:
        if name not in self._messages:
            package, _, kind = name.rpartition(".")
            text = self._types[name]
            type_meta = {}
            for version, version_package in self._packages.items():
                if version_package == package and text.startswith(OBJECT):
                    type_meta = {"kind": kind, "apiVersion": version}
            self._messages[name] = self._make(text, package, type_meta)
        return self._messages[name]

    def _make(self, text: str, package: str, type_meta: dict[str, str]) -> Message:
        return Message(lambda: self._fields(text, package), type_meta)

    def _fields(self, text: str, package: str) -> Iterator[Field]:
        for name, number, shape, type_name, omits_empty, omits_zero in FIELD.findall(text):
            codec = self._codec(type_name, package)
            field_class = _field_class(shape, type_name, codec)
            yield field_class(name, int(number), codec, bool(omits_empty), bool(omits_zero))

    def _codec(self, name: str, package: str) -> Codec:
        if name in CODECS:
            return CODECS[name]
        name, _, other = name.partition("|")
        message = self._message(name if "." in name else f"{package}.{name}")
        if not other:
            return message
        return SchemaOrBool(message) if other == "bool" else SchemaOrList(message, other == "names")


def _field_class(shape: str, type_name: str, codec: Codec) -> type[Field]:
    if shape in SHAPES:
        return SHAPES[shape]
    if type_name == "bytes":
        return Bytes
    return Field if type(codec) is Scalar else Struct


def _resource(line: str) -> Resource:
    group, plural, kind, scope, folder, *short_names = line.split(" ")
    return Resource(
        "" if group == "core" else group,
        plural,
        kind,
        scope == "namespaced",
        folder,
        tuple(short_names),
    )


@cache
def table() -> Table:
    return Table(files(__package__).joinpath(FILE_NAME).read_text())
