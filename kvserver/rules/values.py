"""Parses JSON and YAML values from clients, in time linear in their size.

The parsers raise ValueError for invalid input. If `is_read` is False, they only check the syntax,
and they accept YAML aliases and numbers of any size."""

from __future__ import annotations

import json
import re
import sys
from typing import Any, Final

import yaml

from kvserver.platform.yaml_values import YamlLoader

DEPTH_MAX: Final = 100
NUMBER_CHARACTERS_MAX: Final = 100
"""The length limit of a number, because converting it takes quadratic time."""

_TAG_DIRECTIVE: Final = re.compile(r"(?:^|[\r\n\x85\u2028\u2029\ufeff])%TAG")
"""Matches `%TAG` directives, for which the YAML parser takes quadratic time."""
_TOO_DEEP: Final = f"nested more than {DEPTH_MAX} levels deep"
_TOO_LARGE: Final = "a number is too large"
_Parser: Any = getattr(yaml, "CSafeLoader", yaml.SafeLoader)
_SCALARS: Any = YamlLoader("")
_MERGE: Final = "tag:yaml.org,2002:merge"
_TYPED: Final = {f"tag:yaml.org,2002:{name}" for name in ("null", "bool", "int", "float")}


def load_json(value: bytes, *, is_read: bool = True) -> Any:
    """Parse JSON as defined in RFC 8259: UTF-8, without NaN and Infinity."""
    try:
        content = json.loads(
            value.decode(),
            parse_constant=_refuse_constant,
            parse_int=(lambda text: _number(int, text)) if is_read else len,
            parse_float=(lambda text: _number(float, text)) if is_read else len,
        )
    except RecursionError:
        raise ValueError(_TOO_DEEP) from None
    if depth_of(content) > DEPTH_MAX:
        raise ValueError(_TOO_DEEP)
    return content


def depth_of(content: Any) -> int:
    """Return the nesting depth of a parsed JSON or YAML value."""
    depth, level = 0, [content]
    while level := [node for node in level if isinstance(node, (dict, list))]:
        depth += 1
        level = [child for parent in level for child in children(parent)]
    return depth


def children(content: Any) -> Any:
    """The values of a mapping or the items of a list."""
    if isinstance(content, dict):
        return content.values()
    return content if isinstance(content, list) else ()


def _refuse_constant(name: str) -> None:
    raise ValueError(f"{name} is not a number")


def _number(convert: Any, text: str) -> Any:
    if len(text) > NUMBER_CHARACTERS_MAX:
        raise ValueError(_TOO_LARGE)
    number = convert(text)
    if not abs(number) <= sys.float_info.max:
        raise ValueError(_TOO_LARGE)
    return number


def load_yaml(value: bytes, *, is_read: bool = True, nodes_max: int = sys.maxsize) -> Any:
    """Parse one YAML document into JSON types. Mapping keys and dates become strings.

    PyYAML's loader isn't used, because a malicious document could make it very slow or overflow the
    stack."""
    text = value.decode()
    if _TAG_DIRECTIVE.search(text):
        raise ValueError("%TAG is not supported here")
    levels: list[list[Any]] = [[]]
    """A stack with the items parsed so far of each YAML list or mapping that is still open."""
    is_mapping = [False]
    anchors = set()
    nodes = 0
    try:
        for event in yaml.parse(text, _Parser):
            if isinstance(event, yaml.CollectionEndEvent):
                items = levels.pop()
                levels[-1].append(_mapping(items) if is_mapping.pop() and is_read else items)
            elif isinstance(event, yaml.AliasEvent):
                if is_read:  # a few aliases of aliases stand for billions of values
                    raise ValueError("aliases are not supported here")
                if event.anchor not in anchors:
                    raise ValueError(f"undefined alias {event.anchor}")
            elif isinstance(event, yaml.NodeEvent):
                anchors.add(event.anchor)
                nodes += 1
                if nodes > nodes_max:
                    raise ValueError(f"more than {nodes_max} keys and values")
                if isinstance(event, yaml.ScalarEvent):
                    is_key = is_mapping[-1] and len(levels[-1]) % 2 == 0
                    if is_read and is_key and _tag(event) == _MERGE:  # they would hide fields
                        raise ValueError("merge keys are not supported here")
                    levels[-1].append(_scalar(event) if is_read and not is_key else event.value)
                elif len(levels) > DEPTH_MAX:
                    raise ValueError(_TOO_DEEP)
                else:
                    levels.append([])
                    is_mapping.append(isinstance(event, yaml.MappingStartEvent))
    except yaml.YAMLError as error:
        raise ValueError(str(error)) from None
    if len(levels[0]) > 1:
        raise ValueError("more than one document")
    return levels[0][0] if levels[0] else None


def _mapping(items: list[Any]) -> dict[str, Any]:
    if not all(isinstance(key, str) for key in items[::2]):
        raise ValueError("a key is a list or a mapping")
    return dict(zip(items[::2], items[1::2], strict=True))


def _tag(event: yaml.ScalarEvent) -> str:
    return event.tag or str(_SCALARS.resolve(yaml.ScalarNode, event.value, event.implicit))


def _scalar(event: yaml.ScalarEvent) -> Any:
    tag = _tag(event)
    if tag not in _TYPED:
        return event.value

    def construct(text: str) -> Any:
        try:
            return _SCALARS.yaml_constructors[tag](_SCALARS, yaml.ScalarNode(tag, text))
        except LookupError:
            raise ValueError(f"{text!r} is not of the type {tag}") from None

    is_number = tag.endswith(("int", "float"))
    return _number(construct, event.value) if is_number else construct(event.value)
