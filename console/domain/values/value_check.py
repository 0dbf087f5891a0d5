"""Whether an edited value is still valid JSON, YAML or TOML."""

from __future__ import annotations

import json
import re
import tomllib
from collections.abc import Callable
from dataclasses import dataclass

import yaml

from console.domain.values.decoders import YAML_BYTES_MAX, is_json


@dataclass(frozen=True, slots=True)
class Problem:
    """A syntax error in a value. `line` and `column` start at 1."""

    format: str
    message: str
    line: int
    column: int


def problem_of(key: bytes, before: bytes | None, after: str) -> Problem | None:
    """Return the syntax error in a key's new value `after`, or None. The expected format comes from
    the key's file extension, or is JSON if the old value `before` was JSON."""
    return check(format_of(key, before), after)


def check(format: str, text: str) -> Problem | None:
    """Return the syntax error in a text of the given format, or None."""
    check = CHECKS.get(format.encode())
    return check(text) if check and text.strip() else None


def format_of(key: bytes, before: bytes | None) -> str:
    """Return "json", "yaml", "toml" or "", from the key's extension or its old value `before`."""
    ending = key.rsplit(b".", 1)[-1].lower() if b"." in key else b""
    if ending in CHECKS:
        return "yaml" if ending == b"yml" else ending.decode()
    return "json" if before is not None and is_json(before) else ""


def _json(text: str) -> Problem | None:
    try:
        json.loads(text)
    except json.JSONDecodeError as error:
        return Problem("JSON", error.msg, error.lineno, error.colno)
    except RecursionError:
        return Problem("JSON", "Nested too deeply", 1, 1)
    return None


def _yaml(text: str) -> Problem | None:
    if len(text) > YAML_BYTES_MAX:
        return None
    try:
        for _ in yaml.parse(text, Loader=yaml.SafeLoader):
            pass
    except yaml.MarkedYAMLError as error:
        mark = error.problem_mark or error.context_mark
        position = (mark.line + 1, mark.column + 1) if mark else (1, 1)
        return Problem("YAML", (error.problem or "invalid").capitalize(), *position)
    except yaml.YAMLError as error:
        return Problem("YAML", str(error).splitlines()[0].capitalize(), 1, 1)
    return None


def _toml(text: str) -> Problem | None:
    try:
        tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        position = re.search(r"\(at line (\d+), column (\d+)\)", str(error))
        line, column = (
            (int(position[1]), int(position[2])) if position else (text.count("\n") + 1, 1)
        )
        return Problem("TOML", str(error).partition(" (at ")[0], line, column)
    return None


CHECKS: dict[bytes, Callable[[str], Problem | None]] = {
    b"json": _json,
    b"yaml": _yaml,
    b"yml": _yaml,
    b"toml": _toml,
}
