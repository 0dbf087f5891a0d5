"""Finds the guides that are installed with Keydeck, for `kvctl guide`, the console and messages.

A link is a topic, which is the name of a Markdown file, and optionally `#` and the anchor of a
heading. tests/test_guides.py checks the links in the code."""

from __future__ import annotations

import re
from pathlib import Path
from typing import NamedTuple

PACKAGE = Path(__file__).resolve().parent
DIRECTORY = PACKAGE / "docs" if (PACKAGE / "docs").is_dir() else PACKAGE.parent / "docs"
"""The documentation, in the installed package or in a checkout."""
PAGES = (
    "tutorial.md",
    "guides/*.md",
    "alerts.md",
    "python-examples.md",
    "explanations/*.md",
    "versions.md",
)


class Section(NamedTuple):
    """A heading. `text` is the Markdown from it up to the next heading of its level or above."""

    anchor: str
    title: str
    level: int
    text: str


def topics() -> dict[str, Path]:
    return {path.stem: path for pattern in PAGES for path in sorted(DIRECTORY.glob(pattern))}


def anchor_of(heading: str) -> str:
    """Return the anchor that the documentation site gives to a heading."""
    return re.sub(r"[^\w-]", "", heading.lower().replace(" ", "-"))


def sections(path: Path) -> list[Section]:
    """Return the sections of a guide, without its comments. The first one is the whole guide."""
    text = re.sub(r"(?ms)^<!--.*?-->\n+", "", path.read_text(encoding="utf-8"))
    blocks = re.finditer(r"(?m)^```(?s:.*?)^```|^(#+) (.*)", text)
    headings = [(len(found[1]), found[2], found.start()) for found in blocks if found[1]]
    result = []
    for index, (level, title, start) in enumerate(headings):
        ends = [end for other, _, end in headings[index + 1 :] if other <= level]
        result.append(
            Section(anchor_of(title), title, level, text[start : min(ends, default=None)])
        )
    return result


def command(link: str) -> str:
    """Return the command that prints the guide or section `link`."""
    return f"kvctl guide {link.replace('#', ' ')}"


def for_finding(finding_id: str) -> str:
    """Return the link for a problem that the diagnosis or an alert reports."""
    return f"alerts#{finding_id}"
