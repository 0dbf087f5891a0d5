"""Converts a nested JSON or YAML mapping to keys and values.

For example, {"db": {"port": 5432, "hosts": ["a"]}} becomes the key db/port with the value 5432, and
the key db/hosts with the value ["a"]. `key_syntax.py` describes the nodes of a mapping."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from typing import Any

import yaml

from kvserver.admin.values.key_syntax import JsonNumber, KeyFileError, Unquoted

Pairs = tuple[tuple[str, Any], ...]
JSON_LITERAL = re.compile(r"true|false|-?(?:0|[1-9][0-9]*)(?:\.[0-9]+)?(?:[eE][-+]?[0-9]+)?")
YAML_RESOLVER: Any = yaml.SafeLoader("")


def flattened(mapping: Pairs, folder: str = "") -> Iterator[tuple[str, str]]:
    """Yield (key, value) for each value in a mapping. Raises `KeyFileError` if one is ambiguous."""
    names: set[str] = set()
    for name, node in mapping:
        key = f"{folder.removesuffix('/')}/{name.removeprefix('/')}" if folder else name
        if name in names:
            raise KeyFileError(f"duplicate key {key[:200]!r}")
        names.add(name)
        if not key:
            raise KeyFileError("a key must not be empty")
        if node is None:
            raise KeyFileError(f'the key {key[:200]!r} has no value; write "" for an empty value')
        if node == ():
            raise KeyFileError(
                f'the key {key[:200]!r} is an empty mapping; remove it, or write "{{}}" in quotes'
            )
        if isinstance(node, tuple):
            yield from flattened(node, key)
        else:
            yield key, node if isinstance(node, str) else _json_text(node, key)


def _json_text(node: Any, key: str) -> str:
    """Return a node in the value of `key` as JSON, with numbers as they were written."""
    if isinstance(node, list):
        return f"[{', '.join(_json_text(item, key) for item in node)}]"
    if isinstance(node, tuple):
        fields = (f"{_json_text(str(name), key)}: {_json_text(item, key)}" for name, item in node)
        return f"{{{', '.join(fields)}}}"
    if isinstance(node, Unquoted):
        if JSON_LITERAL.fullmatch(node):
            return str(node)
        tag = YAML_RESOLVER.resolve(yaml.ScalarNode, node, (True, False))
        if isinstance(node, JsonNumber) or tag.endswith(("bool", "int", "float")):
            # The message omits the value, which may be a password.
            raise KeyFileError(
                f"the list at the key {key[:200]!r} has an ambiguous value, such as no, 0755 or "
                "NaN; put it in quotes, or write true, false or a decimal number"
            )
    return json.dumps(node, ensure_ascii=False)
