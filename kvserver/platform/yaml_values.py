"""A YAML loader that reads values as Go's libraries do."""

from __future__ import annotations

import math
import re
from typing import Any

import yaml

DEPTH_MAX = 1000
"""Deeper documents are refused, because the recursion of PyYAML's C code can overflow the stack."""
ALIASED_SIZE_MAX = 2_000_000
"""How many values and characters the aliases of a document may repeat. Without a limit, a few lines
can expand to billions."""
INTEGER_DIGITS_MAX = 308


class YamlLoader(yaml.CSafeLoader):
    """Parses plain scalars like Go: `1e5` is a number, but a date, `=`, `22:22` and `1e999` are
    strings. Go's parser is a port of libyaml, so both accept the same syntax and encodings.

    Bad input raises only `yaml.YAMLError`. Use the loader for a text's first document only."""

    def __init__(self, text: str | bytes) -> None:
        _check_size(text)
        super().__init__(text)

    def construct_document(self, node: yaml.Node) -> Any:
        try:
            return super().construct_document(node)
        except RecursionError:
            raise yaml.YAMLError("exceeded maximum nesting depth") from None

    def construct_object(self, node: yaml.Node, deep: bool = False) -> Any:
        try:
            return super().construct_object(node, deep)
        except (ValueError, LookupError, AttributeError, TypeError):
            # PyYAML doesn't check that a scalar fits its tag, as in `!!bool x`.
            problem = f"cannot decode the value as a !!{node.tag.rpartition(':')[2]}"
            raise yaml.MarkedYAMLError(problem=problem, problem_mark=node.start_mark) from None


def _check_size(text: str | bytes) -> None:
    """Raise `yaml.YAMLError` if the first document is too deep, or its aliases repeat too much."""
    size = 0
    aliased_size = 0
    sizes: dict[str | None, int] = {}
    parents: list[tuple[str | None, int]] = []  # each with its anchor, and the size before it
    for event in yaml.parse(text, yaml.CSafeLoader):
        if isinstance(event, yaml.ScalarEvent):
            sizes[event.anchor] = 1 + len(event.value)
            size += sizes[event.anchor]
        elif isinstance(event, yaml.CollectionStartEvent):
            sizes[event.anchor] = ALIASED_SIZE_MAX + 1  # an alias inside it would repeat endlessly
            parents.append((event.anchor, size))
            size += 1
        elif isinstance(event, yaml.CollectionEndEvent):
            anchor, size_before = parents.pop()
            sizes[anchor] = size - size_before
        elif isinstance(event, yaml.AliasEvent):
            size += sizes.get(event.anchor, 0)
            aliased_size += sizes.get(event.anchor, 0)
        elif isinstance(event, yaml.DocumentEndEvent):
            return
        if len(parents) > DEPTH_MAX:
            raise yaml.YAMLError("exceeded maximum nesting depth")
        if aliased_size > ALIASED_SIZE_MAX:
            raise yaml.YAMLError("document contains excessive aliasing")


def _string(loader: YamlLoader, node: yaml.ScalarNode) -> str:
    return str(loader.construct_scalar(node))


def _number(loader: YamlLoader, node: yaml.ScalarNode) -> object:
    text = _string(loader, node)
    # PyYAML reads `22:22` as a number in base 60, and fails on `0x_`, which has no digits.
    if ":" in text or re.fullmatch(r"[-+]?0[bx]_+", text):
        return text
    if node.tag.endswith(":int") and len(text) > INTEGER_DIGITS_MAX:
        raise ValueError("too many digits")  # Python couldn't print the number
    number = yaml.SafeLoader.yaml_constructors[node.tag](loader, node)
    has_overflowed = abs(number) == math.inf and text[-1].isdigit()
    return text if has_overflowed else number


_DATE = "tag:yaml.org,2002:timestamp"
YamlLoader.yaml_implicit_resolvers = {
    first: [(tag, pattern) for tag, pattern in resolvers if tag != _DATE]
    for first, resolvers in yaml.SafeLoader.yaml_implicit_resolvers.items()
}
YamlLoader.add_implicit_resolver(
    "tag:yaml.org,2002:float",
    re.compile(r"[-+]?(\.\d+|\d+(\.\d*)?)([eE][-+]?\d+)?$"),
    list("-+.0123456789"),
)
YamlLoader.add_constructor("tag:yaml.org,2002:int", _number)
YamlLoader.add_constructor("tag:yaml.org,2002:float", _number)
YamlLoader.add_constructor("tag:yaml.org,2002:value", _string)
YamlLoader.add_constructor("tag:yaml.org,2002:merge", _string)
