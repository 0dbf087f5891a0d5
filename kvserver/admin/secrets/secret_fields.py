"""Finds the scalars of a JSON or YAML document, and decides by their names which are secrets.

Unlike the editor's check, this accepts all that the parsers can read, including repeated names,
tags, and aliases without an anchor. An alias is the same object as its anchor, so a secret is
found where it is written, and nothing is expanded."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from functools import cache
from itertools import pairwise
from typing import NamedTuple, TypeAlias

import yaml

from kvserver.admin.secrets import secret_names
from kvserver.admin.secrets.secret_names import COLLECTION, WEAK_WORDS
from kvserver.admin.values.value_check import (
    BYTE_ORDER_MARK,
    YAML_DEPTH_MAX,
    YamlReader,
    begins_like_json,
)

_JSON = json.JSONDecoder(parse_int=str, strict=False)
_JSON_TOKEN = re.compile(r'"(?>(?:[^"\\]++|\\.)*)"|[][{}]|[^][{}\s,:"\ufeff]+')
_JSON_START = re.compile(r"[^\s\ufeff]")
_ANCHOR = re.compile(r"&[\w-]+\s+")
_COMMENT_WITHOUT_SPACE = re.compile(r"[ \t]+(?P<comment>#[^\s#].*)")
_RELATED_NAMES = ("name", "key", "value", "kind", "data", "stringdata")
"""The fields whose secrecy depends on each other."""
_DATA = b"data of secrets"
"""The word for the data of a Kubernetes Secret, in which even a field `name` is secret."""


class Scalar(NamedTuple):
    """A name or value that is written at `text[start:end]`. `style` is its quote, `|` or `>` for a
    block, or empty. `tag` is its YAML tag."""

    value: str
    style: str
    start: int
    end: int
    tag: str = ""


class Mapping(list["Node"]):
    """Names and values in turn."""

    __slots__ = ()


Node: TypeAlias = "Scalar | list[Node]"


class Document(NamedTuple):
    """All scalars in the order of the text, and the `start` of those that are secrets.

    `is_doubtful` means that a name is like `password=a`, so the text may be YAML by accident."""

    scalars: list[Scalar]
    secrets: set[int]
    is_json: bool
    is_doubtful: bool


def read_document(text: str) -> Document | None:
    """Return None unless the text is JSON or YAML with mappings or lists."""
    scalars: list[Scalar] = []
    is_json = begins_like_json(text) and _is_json(text)
    try:
        if is_json:
            roots = _json_nodes(_JSON_TOKEN.finditer(text), scalars)
        else:
            roots = _yaml_nodes(text, scalars)
        secrets, names = _find_secrets(roots)
    except (yaml.YAMLError, ValueError, RecursionError):
        return None
    if all(isinstance(root, Scalar) for root in roots):
        return None
    is_doubtful = not is_json and any(
        set(name) & set("=<:\"'\n") and secret_names.has_hint(name.encode()) for name in names
    )
    return Document(scalars, secrets, is_json, is_doubtful)


def _is_json(text: str) -> bool:
    """Whether the text consists of JSON documents, such as one in each line."""
    end = 0
    try:
        while start := _JSON_START.search(text, end):
            _, end = _JSON.raw_decode(text, start.start())
    except (ValueError, RecursionError):
        return False
    return True


def _json_nodes(tokens: Iterator[re.Match[str]], scalars: list[Scalar]) -> list[Node]:
    """Read valid JSON up to the end of the current list or object."""
    nodes: list[Node] = []
    for token in tokens:
        written = token[0]
        if written in ("]", "}"):
            break
        if written in ("[", "{"):
            inner = _json_nodes(tokens, scalars)
            nodes.append(inner if written == "[" else Mapping(inner))
            continue
        if written[0] == '"':
            value = _JSON.decode(written) if "\\" in written else written[1:-1]
            scalar = Scalar(value, '"', *token.span())
        else:
            scalar = Scalar(written, "", *token.span())
        scalars.append(scalar)
        nodes.append(scalar)
    return nodes


def _yaml_nodes(text: str, scalars: list[Scalar]) -> list[Node]:
    """Return the root of each document."""
    if text.startswith(BYTE_ORDER_MARK):
        text = f"\n{text[1:]}"  # the parser wouldn't count the mark in its offsets
    anchors: dict[str | None, Node] = {}
    parents: list[list[Node]] = [[]]
    for event in iter(YamlReader(text).get_event, None):
        kind = type(event)
        if kind is yaml.MappingEndEvent or kind is yaml.SequenceEndEvent:
            parents.pop()
        elif kind is yaml.MappingStartEvent or kind is yaml.SequenceStartEvent:
            collection = Mapping() if kind is yaml.MappingStartEvent else []
            anchors[event.anchor] = collection
            parents[-1].append(collection)
            parents.append(collection)
            if len(parents) > YAML_DEPTH_MAX:
                raise ValueError("nested too deeply")
        elif kind is yaml.AliasEvent and event.anchor in anchors:
            parents[-1].append(anchors[event.anchor])
        elif kind is yaml.ScalarEvent or kind is yaml.AliasEvent:
            scalar = _yaml_scalar(event, text)
            if len(parents) == 1 and scalar.value and not scalars:
                raise ValueError("plain text")
            anchors[event.anchor] = scalar
            scalars.append(scalar)
            parents[-1].append(scalar)
    return parents[0]


def _yaml_scalar(event: yaml.NodeEvent, text: str) -> Scalar:
    assert event.start_mark and event.end_mark
    start = event.start_mark.index
    end = event.end_mark.index
    if not isinstance(event, yaml.ScalarEvent) or not (event.value or event.style):
        # A password that begins with *, &, ! or # is parsed as an alias, anchor, tag or comment.
        if start == end and (match := _COMMENT_WITHOUT_SPACE.match(text, start)):
            start, end = match.span("comment")
        return Scalar(text[start:end], "", start, end)
    if event.anchor and (anchor := _ANCHOR.match(text, start)):
        start = anchor.end()
    return Scalar(event.value, event.style or "", start, end, event.tag or "")


def _find_secrets(roots: list[Node]) -> tuple[set[int], set[str]]:
    """Return the `start` of each secret, and all names without quotes."""
    secrets: set[int] = set()
    fields = _Fields()
    seen: set[tuple[int, bytes]] = set()
    pending: list[tuple[Node, bytes]] = [(roots, b"")]
    while pending:
        node, word = pending.pop()
        if (id(node), word) in seen:
            continue
        seen.add((id(node), word))
        if isinstance(node, Scalar):
            if secret_names.is_secret(word, node.value.encode(errors="replace")):
                secrets.add(node.start)
        elif isinstance(node, Mapping):
            pending += fields.children(node, word)
        else:
            word = word if word in WEAK_WORDS else COLLECTION
            pending += fields.option_values(node)
            pending += [(item, word) for item in node if word or not isinstance(item, Scalar)]
    return secrets, fields.plain_names


class _Fields:
    """Reads the mappings and lists of one document. Aliases can repeat a long name many times, so
    every function of a name is cached."""

    def __init__(self) -> None:
        self.plain_names: set[str] = set()
        self._word_of = cache(_word_of)
        self._word_of_option = cache(_word_of_option)
        self._word_of_member = cache(_word_of_member)
        self._merged: dict[int, dict[str, Node]] = {}

    def option_values(self, items: list[Node]) -> Iterator[tuple[Node, bytes]]:
        """Yield each value in a command like ["--password", "hunter2"], with its option's word."""
        for option, value in pairwise(items):
            is_value = isinstance(value, Scalar) and not value.value.startswith("--")
            if is_value and isinstance(option, Scalar) and option.value.startswith("-"):
                yield value, self._word_of_option(option.value)

    def children(self, mapping: Mapping, word: bytes) -> Iterator[tuple[Node, bytes]]:
        """Yield the nodes that may be or contain secrets, each with the word that applies to it. A
        mapping named `secret` usually only refers to a secret, but one named `secrets` has some."""
        inherited = COLLECTION if secret_names.is_collection(word) else b""
        for name, item in zip(mapping[::2], mapping[1::2], strict=True):
            if not isinstance(name, Scalar):
                yield name, word and COLLECTION
                yield item, inherited
                continue
            if isinstance(item, Scalar) and item.start == item.end == name.end:
                yield name, word  # `{a}` has no colon, and is a set or a password in braces
            if not name.style:
                self.plain_names.add(name.value)
            is_inherited = inherited and (name.value != "name" or word == _DATA)
            item_word = inherited if is_inherited else self._word_of(name.value)
            if word not in WEAK_WORDS and not inherited:  # as in `password: {prod: hunter2}`
                item_word = secret_names.stronger(item_word, self._word_of_member(word, name.value))
            if item_word or not isinstance(item, Scalar):
                yield item, item_word
        yield from self._secrets_by_relation(mapping, word)

    def _secrets_by_relation(self, mapping: Mapping, word: bytes) -> Iterator[tuple[Node, bytes]]:
        """Yield `value` of {"name": "DB_PASSWORD", "value": …}, and the data of a Secret."""
        related = self._related_fields(mapping)
        is_manifest = False
        for name, item in related:
            if isinstance(item, Scalar) and name in ("name", "key"):
                word = secret_names.stronger(word, self._word_of(item.value))
            elif isinstance(item, Scalar) and name == "kind" and item.value == "Secret":
                is_manifest = True
        for name, item in related:
            if name == "value" and word:
                yield item, word if isinstance(item, Scalar) or word in WEAK_WORDS else COLLECTION
            elif name.endswith("data") and is_manifest:
                yield item, _DATA

    def _related_fields(self, mapping: Mapping) -> list[tuple[str, Node]]:
        """Return the fields in `_RELATED_NAMES`, including those that `<<` merges in."""
        related = []
        merged: dict[str, Node] = {}
        for name, item in zip(mapping[::2], mapping[1::2], strict=True):
            text = name.value[:20].lower() if isinstance(name, Scalar) else ""
            if text in _RELATED_NAMES:
                related.append((text, item))
            elif text == "<<":
                merged = self._merged_fields(item) | merged
        return [*merged.items(), *related]

    def _merged_fields(self, source: Node) -> dict[str, Node]:
        if id(source) not in self._merged:
            fields = self._merged[id(source)] = {}  # a mapping may merge itself
            if isinstance(source, Mapping):
                fields.update(self._related_fields(source))
            elif not isinstance(source, Scalar):
                for item in reversed(source):
                    fields.update(self._merged_fields(item))
        return self._merged[id(source)]


def _word_of(name: str) -> bytes:
    encoded = name.encode(errors="replace")
    return secret_names.word_of(encoded) if secret_names.has_hint(encoded) else b""


def _word_of_option(name: str) -> bytes:
    return _word_of(name) if secret_names.OPTION.fullmatch(name.encode(errors="replace")) else b""


def _word_of_member(word: bytes, name: str) -> bytes:
    return secret_names.qualified(word, f"/{name}".encode(errors="replace"))
