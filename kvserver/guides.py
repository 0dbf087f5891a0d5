"""Finds the guides that are installed with Keydeck.

`kvctl guide` and the console show these guides, and messages refer to them.

A *topic* is the name of a guide's Markdown file without `.md`, such as `alerts`. A *link* is
`topic` for a whole guide, or `topic#anchor` for one section. tests/test_guides.py checks the links
in the code."""

from __future__ import annotations

import re
from pathlib import Path
from typing import NamedTuple

PACKAGE = Path(__file__).resolve().parent
DIRECTORY = PACKAGE / "docs" if (PACKAGE / "docs").is_dir() else PACKAGE.parent / "docs"
"""The documentation, in the installed package or in a checkout."""
FILES_DIRECTORY = (
    PACKAGE / "files" if (PACKAGE / "files").is_dir() else PACKAGE.parent / "deploy/chart/files"
)
FILES = ("alerts.yaml", "dashboard.json")
"""The files for Prometheus and Grafana in `FILES_DIRECTORY`, which the chart also uses."""
CONTENTS = re.compile(r"(?ms)^```\{toctree\}\n(?P<body>.*?)^```")
"""Matches a group of pages in the site's index."""


class Section(NamedTuple):
    """A section of a guide. `text` is the Markdown from the section's heading up to the next
    heading of the same or a higher level."""

    anchor: str
    title: str
    level: int
    text: str


def groups() -> dict[str, list[Path]]:
    """Return the files of the guides by the titles of their groups, as in the site's sidebar. Pages
    that are only on the site, such as the specification, are left out."""
    result = {}
    for match in CONTENTS.finditer((DIRECTORY / "index.md").read_text(encoding="utf-8")):
        [caption] = re.findall(r"(?m)^:caption: (.+)", match["body"])
        names = re.findall(r"(?m)^((?:guides/|reference/|explanations/)?[\w-]+)$", match["body"])
        result[caption] = [DIRECTORY / f"{name}.md" for name in names]
    return result


def topics() -> dict[str, Path]:
    """Return the file of each guide, by topic."""
    return {path.stem: path for paths in groups().values() for path in paths}


def anchor_of(heading: str) -> str:
    """Return the anchor that the documentation site gives to a heading."""
    return re.sub(r"[^\w-]", "", heading.lower().replace(" ", "-"))


def sections(path: Path) -> list[Section]:
    """Return the sections of a guide, without its comments. The first one is the whole guide."""
    text = re.sub(r"(?ms)^ *<!--.*?-->\n+", "", path.read_text(encoding="utf-8"))
    # The pattern also matches code blocks, so that a `#` comment in them isn't read as a heading.
    matches = re.finditer(r"(?m)^```(?s:.*?)^```|^(?P<marks>#+) (?P<title>.*)", text)
    headings = [match for match in matches if match["marks"]]
    result = []
    for index, heading in enumerate(headings):
        title = heading["title"]
        level = len(heading["marks"])
        end = len(text)
        for later in headings[index + 1 :]:
            if len(later["marks"]) <= level:
                end = later.start()
                break
        result.append(Section(anchor_of(title), title, level, text[heading.start() : end]))
    return result


def command(link: str) -> str:
    """Return the command that prints the guide or section `link`."""
    return f"kvctl guide {link.replace('#', ' ')}"


def for_finding(finding_id: str) -> str:
    """Return the link to the guide section that explains a problem. `finding_id` is the ID under
    which the diagnosis or an alert reports the problem."""
    return f"alerts#{finding_id}"
