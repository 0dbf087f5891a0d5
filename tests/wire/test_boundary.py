"""Hand-written protobuf stays in `kvserver/wire/`."""

from __future__ import annotations

import ast
import re
from pathlib import Path

import pytest

pytestmark = pytest.mark.integration

ROOT = Path(__file__).parents[2]
VARINT_NAME = re.compile("varint", re.IGNORECASE)
TAG = re.compile(r"""b["'](?:%b)*\\x([0-7][0-9a-f])""", re.IGNORECASE)
"""The start of a literal whose first byte is written as a number."""
WIRE_TYPES = (0, 2)
OTHER_PROTOCOLS = ("kvserver/transport/http2/",)
"""Directories with such literals that aren't protobuf (HPACK)."""


def hand_written_protobuf(source: str) -> list[str]:
    """Find literals that begin with a tag, and imports or definitions of varint helpers."""
    found = [
        literal[0]
        for literal in TAG.finditer(source)
        if int(literal[1], 16) >> 3 and int(literal[1], 16) & 7 in WIRE_TYPES
    ]
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Import | ast.ImportFrom) and "varint" in ast.unparse(node):
            found.append(ast.unparse(node))
        elif isinstance(node, ast.FunctionDef) and VARINT_NAME.search(node.name):
            found.append(node.name)
    return found


@pytest.mark.parametrize(
    "source",
    [
        r'body = b"\x10\x01"',
        r'body = b"%b\x1a%b" % (header, record)',
        "from kvserver.wire.varint import length_delimited",
        "from kvserver.wire import varint",
        "def _read_varint(data): ...",
    ],
)
def test_source_check_recognizes_hand_written_protobuf_encoding(source: str) -> None:
    assert hand_written_protobuf(source)


def test_only_the_wire_package_contains_hand_written_protobuf_encoding() -> None:
    files = [*ROOT.glob("kvserver/**/*.py"), *ROOT.glob("console/**/*.py")]
    assert files
    found = {
        name: findings
        for file in files
        if not (name := str(file.relative_to(ROOT))).startswith(
            ("kvserver/wire/", *OTHER_PROTOCOLS)
        )
        and "_pb2" not in name
        and (findings := hand_written_protobuf(file.read_text()))
    }
    assert found == {}
