"""Writes YAML like `kubectl get -o yaml`, and reads it like `kubectl apply -f`.

PyYAML and kubectl disagree about some unquoted values. For example, `y` is a string for PyYAML, but
a boolean for kubectl. So this module adjusts PyYAML's writer and reader."""

from __future__ import annotations

import re
from contextlib import suppress
from typing import Final

import yaml

from kvserver.admin.kubernetes_objects.errors import ObjectError, limited_nesting
from kvserver.admin.kubernetes_objects.json_text import Json, compact, parse, valid_text
from kvserver.platform.yaml_values import YamlLoader

GO_BOOLEAN_OR_NUMBER: Final = re.compile(
    r"[yn]|[-+]?(0x[\da-f]+|0o[0-7]+|0b[-+]?[01]+|(\.\d+|\d+(\.\d*)?)(e[-+]?\d+)?)", re.IGNORECASE
)
"""Matches unquoted text, without its underscores, that kubectl reads as a boolean or a number.
PyYAML treats some of these texts as strings, and wouldn't quote them."""


class _Dumper(yaml.SafeDumper):
    """A YAML writer that double-quotes strings which would otherwise be read as another type."""


def _text(dumper: yaml.SafeDumper, text: str) -> yaml.ScalarNode:
    text = valid_text(text)
    # Ask whether PyYAML would read the text as a string if it had no quotes.
    is_plain = dumper.resolve(yaml.ScalarNode, text, (True, False)) == TEXT  # type: ignore[no-untyped-call]
    style: str | None = None
    if "\n" in text:
        style = "|"
    elif not is_plain:
        style = '"'
    # Readers take an unescaped U+0085 for a line break.
    if "\x85" in text or GO_BOOLEAN_OR_NUMBER.fullmatch(text.replace("_", "")):
        style = '"'
    return dumper.represent_scalar(TEXT, text, style)


TEXT: Final = "tag:yaml.org,2002:str"
_Dumper.add_representer(str, _text)
_Dumper.add_multi_representer(dict, yaml.SafeDumper.represent_dict)


@limited_nesting()
def to_yaml(value: Json) -> str:
    """Format a JSON value as YAML. Raises ObjectError if it is nested too deeply."""
    text: str = yaml.dump(value, Dumper=_Dumper, allow_unicode=True, width=2**31)
    return text


@limited_nesting()
def from_yaml(text: str) -> Json:
    """Parse YAML or JSON into a JSON value. Raises ObjectError if the text is invalid or too large,
    or has a value that JSON can't express."""
    # Try JSON first, because PyYAML misreads JSON's tabs, surrogate pairs and U+0085.
    with suppress(ObjectError):
        return _as_json(parse(text))
    try:
        value = yaml.load(text, YamlLoader)
    except yaml.YAMLError as error:
        mark = getattr(error, "problem_mark", None)
        where = f", line {mark.line + 1}" if mark is not None else ""
        raise ObjectError(
            f"invalid YAML{where}: {getattr(error, 'problem', None) or error}"
        ) from None
    except UnicodeEncodeError as error:
        raise ObjectError(f"invalid YAML: {error}") from None
    return _as_json(value)


def _as_json(value: object) -> Json:
    """Convert parsed YAML to JSON types with string keys."""
    if isinstance(value, dict):
        keys = [_as_json(key) for key in value]
        names = [key if isinstance(key, str) else compact(key) for key in keys]
        return dict(zip(names, _as_json(list(value.values())), strict=True))
    if isinstance(value, list):
        return [_as_json(item) for item in value]
    if isinstance(value, str):
        return valid_text(value)
    if isinstance(value, float | None) or (isinstance(value, int) and abs(value) < 1e308):
        return value
    raise ObjectError(f"a YAML {type(value).__name__} value can't be converted to JSON")
