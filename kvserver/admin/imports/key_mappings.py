"""Converts nested JSON or YAML to keys and values. `key_syntax.py` describes the nodes.

A file that is a mapping is split into one key for each value. {"db": {"port": 1, "hosts": ["a"]}}
becomes db/port with the value 1, and db/hosts/0 with the value a. The value of an entry is never
split, but stored as one JSON document."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import yaml

from kvserver.admin.imports.key_syntax import NO_BREAK_SPACE, JsonNumber, KeyFileError, Unquoted
from kvserver.admin.values.value_check import is_json

Pairs = tuple[tuple[str, Any], ...]
JSON_LITERAL = re.compile(r"true|false|-?(?:0|[1-9][0-9]*)(?:\.[0-9]+)?(?:[eE][-+]?[0-9]+)?")
YAML_NUMBER = re.compile(
    r"[-+]?(?:0[box][0-9a-f_]++|(?:\.[0-9_]++|[0-9][0-9_]*+(?:\.[0-9_]*+)?)(?:e[-+]?[0-9_]++)?)",
    re.IGNORECASE,
)
"""Matches the numbers of YAML 1.2 and of Go's libraries, such as 1e3, 089 and 0o17. PyYAML follows
YAML 1.1, and takes these for text."""
YAML_RESOLVER: Any = yaml.SafeLoader("")


@dataclass(frozen=True, slots=True)
class Split:
    """A mapping or a list whose items become the keys below `key`. The key of the whole file is
    empty. `length` is the number of items in a list, and None for a mapping. `has_settings` says
    that one of its own items is a plain value, which isn't a JSON document."""

    key: bytes
    length: int | None = None
    has_settings: bool = False


def item_digits(length: int) -> int:
    """Return how many digits each number has in a list of `length` items. The numbers are padded
    with zeros, because etcd and Traefik sort keys as text, and would put 10 before 2."""
    return len(str(max(length - 1, 0)))


def _item_names(length: int) -> list[str]:
    digits = item_digits(length)
    return [str(number).zfill(digits) for number in range(length)]


def _is_setting(node: Any) -> bool:
    if isinstance(node, str):
        return not is_json(node.encode(errors="surrogatepass"))
    return isinstance(node, bool)


def flattened(node: Pairs | list[Any], folder: str = "") -> Iterator[tuple[str, Any] | Split]:
    """Yield (key, value) for each value in a mapping or list, and a `Split` for each mapping and
    list. Raises `KeyFileError` if something has no value that could be stored."""
    is_list = isinstance(node, list)
    values = node if is_list else (item for _, item in node)
    has_settings = any(map(_is_setting, values))
    yield Split(folder.encode(errors="surrogatepass"), len(node) if is_list else None, has_settings)
    names: set[str] = set()
    for name, item in zip(_item_names(len(node)), node, strict=True) if is_list else node:
        key = f"{folder.removesuffix('/')}/{name.removeprefix('/')}" if folder else name
        if name in names:
            raise KeyFileError(f"duplicate key {key[:200]!r}")
        names.add(name)
        if not key:
            raise KeyFileError("a key must not be empty")
        if item is None:
            raise KeyFileError(
                f"the key {key[:200]!r} has no value. If it is an empty section, as in a file for "
                'Traefik, remove its line. If your program expects an empty value, write ""'
            )
        if item == ():
            raise KeyFileError(
                f"the key {key[:200]!r} is an empty mapping, which can't be split into keys. Write "
                "the value that your program expects there: for Traefik, that is true"
            )
        # Text that was copied from a web page can turn a nested `name: value` into one value.
        if isinstance(item, Unquoted) and item.partition(":")[2].startswith("\u00a0"):
            raise KeyFileError(f"line {item.line}: {NO_BREAK_SPACE}, or put the text in quotes")
        if isinstance(item, tuple | list):
            yield from flattened(item, key)
        else:
            yield key, item


def json_text(node: Any, place: str, field: str = "value") -> str:
    """Return an entry's value as JSON, with numbers as they were written. For errors, `place` is
    the entry's place in the file, and `field` is the nearest name."""
    if isinstance(node, list):
        return f"[{', '.join(json_text(item, place, field) for item in node)}]"
    if isinstance(node, tuple):
        fields: dict[str, str] = {}
        for name, item in node:
            if name in fields:
                raise KeyFileError(f"{place}: duplicate field {name[:200]!r} in the value")
            fields[name] = f"{json.dumps(name, ensure_ascii=False)}: {json_text(item, place, name)}"
        return f"{{{', '.join(fields.values())}}}"
    if isinstance(node, Unquoted):
        if JSON_LITERAL.fullmatch(node) or node in ("True", "TRUE", "False", "FALSE"):
            return node.lower() if node.isalpha() else str(node)
        tag = YAML_RESOLVER.resolve(yaml.ScalarNode, node, (True, False))
        is_number = isinstance(node, JsonNumber) or YAML_NUMBER.fullmatch(node)
        if is_number or tag.endswith(("bool", "int", "float")):
            # The message omits the value, which may be a password.
            raise KeyFileError(
                f"{place}: the field {field[:200]!r} has an ambiguous value, such as no, 0755 or "
                "NaN; put it in quotes, or write true, false or a decimal number"
            )
    return json.dumps(node, ensure_ascii=False)
