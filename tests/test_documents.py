"""Documents and comments refer only to files that are in the repository."""

from __future__ import annotations

import re
from functools import cache
from pathlib import Path

import pytest

pytestmark = pytest.mark.integration

ROOT = Path(__file__).parent.parent
DIRECTORIES = ("bench", "console", "deploy", "docs", "kvserver", "static", "templates", "tests")
TEXT_SUFFIXES = {".py", ".md", ".html", ".css", ".js", ".proto", ".yaml", ".txt"}
MODULE = re.compile(r"`([\w/]+\.py)`")
DOCUMENT = re.compile(r"\b[\w-]+\.md\b|\bdesign D\d+")


@cache
def text_files() -> list[Path]:
    found = [path for name in DIRECTORIES for path in (ROOT / name).rglob("*")]
    found += ROOT.glob("*.*")
    return [path for path in found if path.suffix in TEXT_SUFFIXES and "vendor" not in path.parts]


@pytest.mark.parametrize("pattern", [MODULE, DOCUMENT], ids=["modules", "documents"])
def test_every_file_name_mentioned_in_a_text_file_of_the_repository_exists(
    pattern: re.Pattern[str],
) -> None:
    paths = "".join(f"{path}\n" for path in text_files())
    missing = [
        f"{path.relative_to(ROOT)}: {name}"
        for path in text_files()
        if path.name not in (Path(__file__).name, "test_spec_citations.py")
        for name in pattern.findall(path.read_text())
        if f"/{name}\n" not in paths
    ]
    assert not missing, "\n".join(missing)
