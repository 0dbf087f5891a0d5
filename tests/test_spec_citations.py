"""Each citation `spec/<page>.md §n` or `spec/<page>.md <rule>` names something in docs/spec."""

from __future__ import annotations

import re
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import pytest

pytestmark = pytest.mark.integration

ROOT = Path(__file__).parent.parent
PAGES = ROOT / "docs" / "spec"

HEADING = re.compile(r"#+ (\d+(?:\.\d+)*)\.? ")
ITEM = re.compile(r"(\d+)\. ")
RULE = re.compile(r"\*\*([A-Z]\d+)\b")
REFERENCE = re.compile(r"§\d+(?:\.\d+)*|\b[A-Z]\d+\b")
CITATION = re.compile(
    r"spec/([\w-]+)\.md"
    rf"((?:(?:'s|,| and| to|-|–)?\s*(?:{REFERENCE.pattern}))*)"  # an en dash
)
LINE_BREAK = re.compile(r"\n\s*(?:#:? )?")
"""With the indentation and the comment sign of the next line."""


@cache
def targets(page: str) -> frozenset[str]:
    """What can be cited of a page: its numbered headings, the items of their lists, its rules."""
    path = PAGES / f"{page}.md"
    if not path.exists():
        return frozenset()
    text = path.read_text()
    found = {"", *RULE.findall(text)}
    section = ""
    for line in text.splitlines():
        if heading := HEADING.match(line):
            section = f"§{heading[1]}"
            found.add(section)
        elif item := ITEM.match(line):
            found.add(f"{section}.{item[1]}")
    return frozenset(found)


def unresolved(text: str) -> Iterator[str]:
    for page, references in CITATION.findall(LINE_BREAK.sub(" ", text)):
        for reference in REFERENCE.findall(references) or [""]:
            if reference not in targets(page):
                yield f"spec/{page}.md {reference}".rstrip()


@pytest.mark.parametrize("package", ["kvserver", "console", "tests"])
def test_every_spec_citation_points_to_an_existing_part_of_the_spec(package: str) -> None:
    found = [
        f"{path.relative_to(ROOT)}: {citation}"
        for path in sorted((ROOT / package).rglob("*.py"))
        if path != Path(__file__)
        for citation in unresolved(path.read_text())
    ]
    assert not found, "\n".join(found)


def test_spec_citation_without_target_is_reported() -> None:
    text = """
    # The quota (spec/kv.md L4, L99 and
    # §12) is counted as in spec/storage.md §4.4-§4.9; see also spec/missing.md.
    """
    assert list(unresolved(text)) == ["spec/kv.md L99", "spec/storage.md §4.9", "spec/missing.md"]
