"""`kvctl guide`, which prints the installed guides."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import NoReturn

import click

from kvserver import guides
from kvserver.tools.cli.arguments import Command, bad_arguments

PICTURE = re.compile(r"^!\[.*\]\(.*\)$\n*", re.MULTILINE)


@click.command(
    "guide",
    cls=Command,
    arguments="[<topic> [<section>...]]",
    help="Print a guide, or list the topics. To print one section, add words of its heading. "
    "The topics alerts.yaml and dashboard.json are files for Prometheus and Grafana.",
)
def guide(arguments: tuple[str, ...]) -> None:
    topics = guides.topics()
    if not arguments:
        width = max(map(len, topics), default=0)
        for topic, path in topics.items():
            print(f"{topic:{width}}  {guides.sections(path)[0].title}")
        return
    if arguments[0] in guides.FILES:
        if len(arguments) > 1:
            bad_arguments(f"{arguments[0]} is a file, and has no sections")
        print((guides.FILES_DIRECTORY / arguments[0]).read_text(encoding="utf-8"), end="")
        return
    if arguments[0] not in topics:
        _refuse(f'unknown topic "{arguments[0]}"', topics)
    sections = guides.sections(topics[arguments[0]])
    query = " ".join(arguments[1:])
    found = _search(sections, query) if query else sections[:1]
    if len(found) != 1:
        problem = "several sections match" if found else "unknown section"
        _refuse(f'{problem} "{query}"', (section.anchor for section in found or sections))
    print(PICTURE.sub("", found[0].text).rstrip())


def _search(sections: list[guides.Section], query: str) -> list[guides.Section]:
    """Return the section with the anchor `query`, or else those whose headings have all of its
    words, or else the innermost sections that contain it."""
    words = set(_words(query))
    by_anchor = [part for part in sections if part.anchor == guides.anchor_of(query)]
    by_heading = [part for part in sections if words.issubset(_words(part.title))]
    phrase = re.compile(r"\b" + r"\W+".join(_words(query)) + r"\b", re.IGNORECASE)
    by_text = [part for part in sections if phrase.search(part.text)]
    innermost = [
        part
        for part in by_text
        if not any(other.level > part.level and other.text in part.text for other in by_text)
    ]
    return by_anchor[-1:] or by_heading or innermost


def _words(text: str) -> list[str]:
    return re.findall(r"\w+", text.lower())


def _refuse(problem: str, choices: Iterable[str]) -> NoReturn:
    bad_arguments(f"{problem}; choose one of: {', '.join(choices)}")
