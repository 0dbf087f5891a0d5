"""Reads the examples of a Markdown page. `tests/docs/runner.py` describes the conventions."""

from __future__ import annotations

import doctest
import re
from collections.abc import Iterator
from dataclasses import dataclass, field, replace

DATA_LANGUAGES = {"ini", "json", "mermaid", "nginx", "toml", "yaml"}
ELEMENT = re.compile(
    r"^ *<!-- test: (?P<marker>(?s:.*?)) -->"
    r"|^(?P<indent> *)(?P<fence>```+|~~~+)(?P<language>.*)\n(?P<code>(?s:.*?))^ *(?P=fence)$",
    re.MULTILINE,
)
OPTION = re.compile(r"(repeat|may fail)()|(keeps running as|covered by|save as) (\S+)")
COMMAND = re.compile(r"^\$ ((?:.*\\\n)*.*\n)((?:(?!\$ ).*\n)*)", re.MULTILINE)
VARIABLE = re.compile(
    r"\d{4}-\d\d-\d\d \d\d:\d\d:\d\d|\b[0-9a-f]{13,16}\b|(?<=127\.0\.0\.1:)[3-6]\d{4}\b"
)
"""Times, IDs and the ports of clients."""


class PageError(Exception):
    """A page breaks the conventions, or one of its examples fails."""


@dataclass(frozen=True, slots=True)
class Example:
    """Code to run. `shown` is the output that the page shows for it, if any."""

    line: int
    kind: str
    code: str
    shown: str = ""
    options: dict[str, str] = field(default_factory=dict)

    def matches(self, output: str) -> bool:
        shown, actual = (VARIABLE.sub("?", text).strip() for text in (self.shown, output))
        flags = doctest.ELLIPSIS | doctest.NORMALIZE_WHITESPACE
        return not shown or doctest.OutputChecker().check_output(shown, actual, flags)

    def allows_status(self, status: int) -> bool:
        shows_error = re.search("^Error: ", self.shown, re.MULTILINE) is not None
        return "may fail" in self.options or (status != 0) == shows_error


def read_examples(page: str) -> list[Example]:
    """Return the examples of a page in order, including those that are covered by another test."""
    examples: list[Example] = []
    options: dict[str, str] = {}
    for found in ELEMENT.finditer(page):
        line, marker = page.count("\n", 0, found.start()) + 1, found["marker"]
        if marker is None:
            code = re.sub(f"(?m)^{found['indent']}", "", found["code"])
            _add_block(examples, Example(line, found["language"].strip(), code, "", options))
            options = {}
        elif marker.startswith("run "):
            examples.append(Example(line, "sh", marker.removeprefix("run ")))
        else:
            options |= _options(marker, line)
    return examples


def _options(marker: str, line: int) -> Iterator[tuple[str, str]]:
    for text in marker.split(", "):
        if not (found := OPTION.fullmatch(text)):
            raise PageError(f"line {line}: unknown marker {text!r}")
        yield found[1] or found[3], found[4] or ""


def _add_block(examples: list[Example], block: Example) -> None:
    if block.options.keys() & {"covered by", "save as"}:
        examples.append(block)
    elif block.kind == "text" and examples and not examples[-1].shown:
        examples[-1] = replace(examples[-1], shown=block.code)
    elif block.kind == "console" and block.code.startswith("$ "):
        commands = COMMAND.findall(block.code)
        examples += [replace(block, kind="sh", code=code, shown=shown) for code, shown in commands]
    elif block.kind in ("sh", "python", "pycon"):
        examples.append(block)
    elif block.kind not in DATA_LANGUAGES:
        raise PageError(f"line {block.line}: this {block.kind!r} block would not be tested")
