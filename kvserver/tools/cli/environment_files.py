"""Reads and edits files of `NAME=value` lines, the format of systemd's `EnvironmentFile`."""

from __future__ import annotations

import re
import shlex
from collections.abc import Mapping

KVCTL_DEFAULTS = "/etc/keydeck/kvctl.env"
"""The file with kvctl's default endpoints and certificate on a member's machine. Only root can read
the file."""
ASSIGNMENT = re.compile(r"\s*(?P<name>\w+)\s*=\s*(?P<value>.*?)\s*")


def parse_variables(text: str) -> dict[str, str]:
    """Return a file's variables. Raises `ValueError` if a closing quotation mark is missing."""
    variables = {}
    for line in text.splitlines():
        if assignment := ASSIGNMENT.fullmatch(line):
            variables[assignment["name"]] = _unquoted(assignment["name"], assignment["value"])
    return variables


def _unquoted(name: str, value: str) -> str:
    if not value.startswith(("'", '"')):
        return value
    try:
        return " ".join(shlex.split(value))
    except ValueError:
        raise ValueError(f"the value of {name} has no closing quotation mark") from None


def with_variables(text: str, changes: Mapping[str, str]) -> str:
    """Return `text`, the content of a file, with the variables in `changes` set. A variable whose
    new value is empty is removed. Raises `ValueError` if a closing quotation mark is missing."""
    present = parse_variables(text)
    changes = {name: value for name, value in changes.items() if present.get(name, "") != value}
    lines = []
    for line in text.splitlines():
        assignment = ASSIGNMENT.fullmatch(line)
        if not (assignment and assignment["name"] in changes):
            lines.append(line)
    lines += [f"{name}={shlex.quote(value)}" for name, value in changes.items() if value]
    return "".join(f"{line}\n" for line in lines)
