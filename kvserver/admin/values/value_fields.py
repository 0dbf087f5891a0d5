"""Parses YAML into fields for a comparison, and records the position of each scalar in the text.

A "field" is a mapping, a list or a scalar (a string, number, boolean or null). The positions show
which parts of the text are comments."""

from __future__ import annotations

import re
from typing import NamedTuple, TypeAlias

import yaml

from kvserver.admin.values import work
from kvserver.admin.values.value_check import YamlReader, check

YAML_FIELD_WORK = 8
"""The work of parsing one name or value, and of comparing it afterwards."""
ANCHOR = re.compile(r"&(?P<name>[\w-]+)\s*")


class Scalar(NamedTuple):
    """A scalar that is written at `text[start:end]`. `value` is the content of a string, or the
    literal text of another type.

    A YAML alias isn't expanded, because the result can have any size. It becomes the scalar
    `*name`, with `start` and `end` 0."""

    value: str
    is_string: bool
    start: int
    end: int


Field: TypeAlias = "dict[Scalar, Field] | list[Field] | Scalar"


def parse_fields(text: str) -> Field:
    """Parse a mapping or a list. Raises ValueError for other text, repeated names and collections
    with custom tags. Raises RecursionError if the text is nested too deeply."""
    documents: list[Field] = []
    if check("yaml", text) is None:
        work.spend_on_fields(text, YAML_FIELD_WORK)
        # Replace a byte order mark, because the parser doesn't count it in the offsets it reports.
        unmarked = re.sub("^\ufeff", "\n", text)
        try:
            documents = [
                _from_yaml(node, text, set()) for node in yaml.compose_all(unmarked, YamlReader)
            ]
        except yaml.YAMLError as error:
            raise ValueError(error) from None
    if all(isinstance(document, Scalar) for document in documents):
        raise ValueError("the text has no fields")
    return documents[0] if len(documents) == 1 else documents


def _from_yaml(node: yaml.Node, text: str, seen: set[yaml.Node]) -> Field:
    start = node.start_mark.index
    if node in seen:
        anchor = ANCHOR.search(text, start)
        anchor_name = anchor["name"] if anchor else ""
        return Scalar(f"*{anchor_name}", is_string=False, start=0, end=0)
    seen.add(node)
    anchor = ANCHOR.match(text, start)
    if anchor and isinstance(node, yaml.ScalarNode):
        start = anchor.end()
    if not node.tag.startswith("tag:yaml.org,"):
        if not isinstance(node, yaml.ScalarNode):
            raise ValueError("custom YAML tags are not supported")
        return Scalar(f"{node.tag} {node.value}", False, start, node.end_mark.index)
    if isinstance(node, yaml.MappingNode):
        return {
            _name(_from_yaml(name, text, seen)): _from_yaml(item, text, seen)
            for name, item in node.value
        }
    if isinstance(node, yaml.SequenceNode):
        return [_from_yaml(item, text, seen) for item in node.value]
    is_string = node.tag.endswith(":str")
    value = node.value if is_string or node.value else "null"
    return Scalar(value, is_string, start, node.end_mark.index)


def _name(field: Field) -> Scalar:
    if not isinstance(field, Scalar):
        raise ValueError("the name of a field must not be a list or a mapping")
    return field
