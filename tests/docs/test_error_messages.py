"""The messages that the page on errors quotes in its headings still exist in the code.

A heading quotes one or more messages in backticks, in which `…` stands for variable text. A heading
that ends with one of `OTHER_PROGRAMS` quotes a message that isn't Keydeck's, and isn't checked."""

from __future__ import annotations

import ast
import re
from functools import cache

import pytest

from tests.support.programs.etcd_binaries import REPOSITORY

PACKAGE = REPOSITORY / "kvserver"
HINTS = PACKAGE / "tools/kvctl/advice.py"
"""The patterns for kvctl's hints. They repeat messages, but don't prove that a message exists."""
OTHER_PROGRAMS = ("(etcdctl)", "(gRPC)")
VARIABLE_TEXT = "…"


def headings() -> list[str]:
    return re.findall(r"(?m)^### (.+)", (REPOSITORY / "docs/errors.md").read_text())


def keydeck_messages() -> list[str]:
    return [
        message
        for heading in headings()
        if not heading.endswith(OTHER_PROGRAMS)
        for message in re.findall(r"`([^`]+)`", heading)
    ]


def strings_in(source: str) -> str:
    """Return the string constants of a module, one per line and without docstrings. Each literal
    part of an f-string is one constant."""
    nodes = list(ast.walk(ast.parse(source)))
    docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
    return "\n".join(
        node.value
        for node in nodes
        if isinstance(node, ast.Constant) and isinstance(node.value, str) and node not in docstrings
    )


@cache
def all_sources() -> list[str]:
    return [path.read_text() for path in PACKAGE.rglob("*.py") if path != HINTS]


def sources_for(message: str) -> list[str]:
    """Return the source of each module that may define a message. The client repeats some of etcd's
    messages in order to recognize them, so those count only in the server's list."""
    if message.startswith("etcdserver: "):
        return [(PACKAGE / "errors.py").read_text()]
    return all_sources()


def has_message(source: str, message: str) -> bool:
    """Whether the strings of a module contain all the fixed parts of a message."""
    parts = [part.strip() for part in message.split(VARIABLE_TEXT)]
    if not all(word in source for part in parts for word in part.split()):
        return False  # parsing every module would take seconds
    strings = strings_in(source)
    return all(part in strings for part in parts)


def test_each_heading_quotes_a_message() -> None:
    assert headings()
    assert [heading for heading in headings() if not re.match(r"`[^`]+`", heading)] == []


@pytest.mark.integration
def test_quoted_messages_exist_in_the_code() -> None:
    missing = [
        message
        for message in keydeck_messages()
        if not any(has_message(source, message) for source in sources_for(message))
    ]
    assert not missing, f"docs/errors.md quotes messages that aren't in kvserver/: {missing}"


def test_message_is_found_across_lines_and_around_variable_text() -> None:
    source = 'fail(f"the disk {name} is "\n    "almost full")'
    assert has_message(source, "the disk … is almost full")
    assert not has_message(source, "the disk … is full")


def test_message_in_a_docstring_or_comment_is_not_found() -> None:
    assert not has_message('"""the disk is full"""  # the disk is full', "the disk is full")
