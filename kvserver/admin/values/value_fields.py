"""Parses YAML into a tree of fields for a comparison, and finds its comments.

The tree is built from the parser's events in one pass. Checking the text and composing PyYAML's
nodes first takes about five times as long, and a page of History parses many documents."""

from __future__ import annotations

import re
from collections.abc import Iterator
from functools import cache
from typing import Any, TypeAlias

import yaml
from yaml import AliasEvent, MappingEndEvent, MappingStartEvent, ScalarEvent, SequenceEndEvent

from kvserver.admin.values.value_check import YAML_DEPTH_MAX, YamlReader

ANCHOR = re.compile(r"&[\w-]+\s*")
COMMENT = re.compile(r"(?<!•)#.*")
"""Doesn't match the number of a mask, as in `••••••••#2` (secret_masks.py)."""
STANDARD_TAGS = "tag:yaml.org,"

Tree: TypeAlias = "dict[str, Tree] | list[Tree] | str | bytes | bool | None"
"""A number or another scalar that isn't a string is kept as it was written. It is `bytes`, so that
it differs from every string. A YAML alias is such a scalar, `*name`, because its expansion can have
any size."""


def parse_fields(text: str) -> tuple[Tree, str]:
    """Parse a mapping or a list, and return it with the comments, one per line. Raises ValueError
    for other text, repeated names, deep nesting and collections with custom tags."""
    # Replace a byte order mark, because the parser doesn't count it in the offsets it reports.
    text = re.sub("^\ufeff", "\n", text)
    try:
        parser = _Parser(text)
        documents = list(parser.documents())
    except yaml.YAMLError as error:
        raise ValueError(error) from None
    if not any(isinstance(document, dict | list) for document in documents):
        raise ValueError("the text has no fields")
    return documents[0] if len(documents) == 1 else documents, parser.comments()


class _Parser:
    def __init__(self, text: str) -> None:
        self._text = text
        reader = YamlReader(text)
        self._next_event = reader.get_event
        self._implicit_tag = cache(reader.resolve)
        self._anchors: set[str] = set()
        self._has_comments = bool(COMMENT.search(text))
        self._scalar_spans: list[tuple[int, int]] = []

    def documents(self) -> Iterator[Tree]:
        for event in iter(self._next_event, None):
            if isinstance(event, yaml.DocumentStartEvent):
                self._anchors.clear()
                yield self._tree(self._next_event(), 1)

    def comments(self) -> str:
        """Return the comments of the parsed text. A `#` inside a scalar starts no comment."""
        found: list[str] = []
        at = 0
        for start, end in self._scalar_spans:
            found += COMMENT.findall(self._text, at, start)
            at = end
        return "\n".join(comment.strip() for comment in found + COMMENT.findall(self._text, at))

    def _tree(self, event: Any, depth: int) -> Tree:
        """Parse the node that begins with `event`."""
        kind = type(event)
        if event.anchor:
            if (event.anchor in self._anchors) != (kind is AliasEvent):
                raise ValueError("an anchor is missing or repeated")
            self._anchors.add(event.anchor)
        if kind is ScalarEvent:
            return self._scalar(event)
        if kind is AliasEvent:
            return f"*{event.anchor}".encode()
        if depth >= YAML_DEPTH_MAX:
            raise ValueError("the text is nested too deeply")
        if event.tag and not event.tag.startswith(STANDARD_TAGS):
            raise ValueError("custom YAML tags are not supported")
        return self._mapping(depth + 1) if kind is MappingStartEvent else self._list(depth + 1)

    def _mapping(self, depth: int) -> dict[str, Tree]:
        fields: dict[str, Tree] = {}
        while type(event := self._next_event()) is not MappingEndEvent:
            name = self._tree(event, depth)
            if isinstance(name, bytes):
                name = name.decode()
            if not isinstance(name, str) or name in fields:
                raise ValueError("the name of a field must be a scalar, and unique")
            fields[name] = self._tree(self._next_event(), depth)
        return fields

    def _list(self, depth: int) -> list[Tree]:
        items = []
        while type(event := self._next_event()) is not SequenceEndEvent:
            items.append(self._tree(event, depth))
        return items

    def _scalar(self, event: Any) -> str | bytes:
        if self._has_comments:
            self._scalar_spans.append((event.start_mark.index, event.end_mark.index))
        value: str = event.value
        tag = event.tag
        if tag is None or tag == "!":
            tag = self._implicit_tag(yaml.ScalarNode, value, event.implicit)
        elif not tag.startswith(STANDARD_TAGS):
            return f"{tag} {value}".encode()
        return value if tag.endswith(":str") else (value or "null").encode()
