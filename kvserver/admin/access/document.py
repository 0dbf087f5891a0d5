"""Writes and reads the document of `kvctl auth export`:

    roles:
      shop:
      - {permission: readwrite, prefix: /shop/}
    users:
      checkout: [shop]
    without_password: [checkout]

An export never has `without_password`, because etcd's API doesn't list that option of a user. It
also omits permissions without effect, so that every export is valid for every cluster."""

from __future__ import annotations

import base64
from dataclasses import dataclass
from typing import IO, Any, NoReturn

import yaml

from kvserver.admin.access.model import KINDS, ROOT, Directory, Permission
from kvserver.admin.imports.key_files import NEEDS_ESCAPE, text_or_base64_field
from kvserver.admin.imports.key_mappings import YAML_NUMBER
from kvserver.admin.imports.key_syntax import KeyFileError, Text, yaml_mapping
from kvserver.client.key_ranges import FROM_NUL, KeyRange, prefix_end, prefix_range
from kvserver.limits import AUTH_NAME_BYTES_MAX

FULL_ACCESS = Permission(FROM_NUL, FROM_NUL, "readwrite")
SECTIONS = ("roles", "users", "without_password")
KEY_FIELDS = ("prefix", "key", "range_end", "from_key")


def document_of(directory: Directory) -> dict[str, Any]:
    """Return the sorted document, which has the words of `kvctl role grant-permission`."""
    return {
        "roles": {
            name: [
                _fields_of(one)
                for one in sorted(permissions, key=_export_order)
                if _has_effect(one, name)
            ]
            for name, permissions in sorted(directory.roles.items())
        },
        "users": {name: sorted(roles) for name, roles in sorted(directory.users.items())},
    }


def yaml_of(directory: Directory) -> str:
    return yaml.dump(document_of(directory), Dumper=_Dumper, allow_unicode=True, sort_keys=False)


class _Dumper(yaml.SafeDumper):
    """Escapes unusual line breaks, which PyYAML would write in a form that changes them, and
    quotes text that other readers would take for a number."""

    def represent_scalar(self, tag: str, value: str, style: str | None = None) -> yaml.ScalarNode:
        if YAML_NUMBER.fullmatch(value):
            style = "'"
        return super().represent_scalar(tag, value, '"' if NEEDS_ESCAPE.search(value) else style)


def _export_order(permission: Permission) -> tuple[bytes, bytes, int]:
    return *permission.bounds, KINDS.index(permission.kind)


def _has_effect(permission: Permission, role: str) -> bool:
    if role == ROOT:  # newer servers describe its access with an empty key
        return permission in (FULL_ACCESS, FULL_ACCESS._replace(key=b""))
    return not permission.allows_nothing


def _fields_of(permission: Permission) -> dict[str, str]:
    key, end = permission.bounds
    if not end:
        keys = {"key": key}
    elif end == FROM_NUL:
        keys = {"prefix": b""} if key in (b"", FROM_NUL) else {"from_key": key}
    elif end == prefix_end(key):
        keys = {"prefix": key}
    else:
        keys = {"key": key, "range_end": end}
    fields = {"permission": permission.kind}
    for name, data in keys.items():
        fields |= text_or_base64_field(name, data)
    return fields


@dataclass(frozen=True, slots=True)
class AccessFile:
    """A parsed document. `undefined_roles` has the first line that grants each role which the file
    doesn't define."""

    directory: Directory
    without_password: frozenset[str]
    undefined_roles: dict[str, int]

    def check_roles(self, current: Directory, *, prunes: bool) -> None:
        """Raise `KeyFileError` if a user has a role that won't exist, or that pruning empties."""
        for role, line in self.undefined_roles.items():
            if role not in current.roles:
                _fail(line, f"unknown role {role!r}; correct the name, or define it under roles")
            if prunes:
                _fail(line, f"--prune would empty the role {role!r}; define it under roles")


def read_access_file(stream: IO[bytes]) -> AccessFile:
    """Parse a document in YAML or JSON. Raises `KeyFileError` with the line of a mistake."""
    sections = _mapping(yaml_mapping(stream).node, 1, "the document")
    for name in sections:
        if name not in SECTIONS:
            _fail(name.line, f"unknown field {name!r}; expected roles, users or without_password")
    found = {str(name): (node, name.line, str(name)) for name, node in sections.items()}
    if missing := [name for name in ("roles", "users") if name not in found]:
        raise KeyFileError(
            f"the file has no field {missing[0]}; `kvctl auth export` shows its form"
        )
    roles = {
        str(_name(name, name.line)): _permissions(name, node)
        for name, node in _mapping(*found["roles"]).items()
    }
    users = {
        str(_name(name, name.line)): _names(node, name.line, f"the roles of {name!r}")
        for name, node in _mapping(*found["users"]).items()
    }
    without_password = _names(*found["without_password"]) if "without_password" in found else []
    for name in without_password:
        if name not in users:
            _fail(name.line, f"{name!r} is in without_password, but not in users")
    undefined: dict[str, int] = {}
    for granted in users.values():
        for role in granted:
            if role not in roles and role != ROOT:
                undefined.setdefault(role, role.line)
    directory = Directory(roles, {name: frozenset(map(str, held)) for name, held in users.items()})
    return AccessFile(directory, frozenset(without_password), undefined)


def _permissions(role: Text, node: Any) -> tuple[Permission, ...]:
    permissions = []
    for item in _list(node, role.line, f"the permissions of {role!r}"):
        line = _line_of(item, role.line)
        permission = _permission(_mapping(item, line, "a permission"), line)
        if role == ROOT and permission != FULL_ACCESS:
            _fail(line, "the role root always has full access; write `root: []`")
        permissions.append(permission)
    return tuple(permissions)


def _permission(fields: dict[Text, Any], line: int) -> Permission:
    kind = ""
    keys: dict[str, bytes] = {}
    for name, node in fields.items():
        field = name.removesuffix("_base64")
        if name == "permission":
            if node not in KINDS:
                _fail(name.line, "permission must be read, write or readwrite")
            kind = str(node)
        elif field not in KEY_FIELDS:
            expected = "permission, prefix, key, range_end or from_key"
            _fail(name.line, f"unknown field {name!r}; expected {expected}")
        elif field in keys:
            _fail(name.line, f"a permission can't have both {field} and {field}_base64")
        else:
            keys[field] = _key(name, node)
    if not kind:
        _fail(line, "the field permission is missing; it is read, write or readwrite")
    return Permission(*_bounds(keys, line), kind)


def _bounds(keys: dict[str, bytes], line: int) -> tuple[bytes, bytes]:
    if keys.keys() == {"prefix"}:
        span = prefix_range(keys["prefix"])
        return span.start, span.end
    if keys.keys() == {"from_key"}:
        return keys["from_key"], FROM_NUL
    if keys.keys() - {"range_end"} != {"key"}:
        _fail(line, "a permission needs exactly one of prefix, key and from_key")
    bounds = keys["key"], keys.get("range_end", b"")
    if KeyRange.of(*bounds).is_empty:
        _fail(line, "range_end must be greater than key")
    return bounds


def _key(field: Text, node: Any) -> bytes:
    # A forgotten value is null. It must not count as the empty prefix, which allows all keys.
    if not isinstance(node, Text):
        _fail(field.line, f"{field} must be a string")
    is_base64 = field.endswith("_base64")
    try:
        key = base64.b64decode(node, validate=True) if is_base64 else node.encode()
    except ValueError:
        _fail(field.line, f"{field} is not valid {'base64' if is_base64 else 'UTF-8'}")
    if not key and field != "prefix":
        _fail(field.line, f"{field} must not be empty")
    return key


def _names(node: Any, line: int, what: str) -> list[Text]:
    return [_name(item, _line_of(item, line)) for item in _list(node, line, what)]


def _name(node: Any, line: int) -> Text:
    if not isinstance(node, Text) or not node:
        _fail(line, "expected the name of a user or role")
    if len(node.encode()) > AUTH_NAME_BYTES_MAX:
        _fail(line, f"a name must be at most {AUTH_NAME_BYTES_MAX} bytes")
    return node


def _list(node: Any, line: int, what: str) -> list[Any]:
    if not isinstance(node, list):
        _fail(line, f"{what} must be a list; write [] for an empty one")
    return node


def _mapping(node: Any, line: int, what: str) -> dict[Text, Any]:
    if not isinstance(node, tuple):
        _fail(line, f"{what} must be a mapping of names to values")
    fields: dict[Text, Any] = {}
    for name, content in node:
        if name in fields:
            _fail(name.line, f"{name!r} occurs twice in {what}")
        fields[name] = content
    return fields


def _line_of(node: Any, default: int) -> int:
    """The line of a node's first text. Nulls and empty collections have none."""
    while node and isinstance(node, list | tuple):
        node = node[0]
    return node.line if isinstance(node, Text) else default


def _fail(line: int, message: str) -> NoReturn:
    raise KeyFileError(f"line {line}: {message}")
