"""`kvctl guide`, which prints the installed guides."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import TypeVar

import click

from kvserver import guides
from kvserver.tools.cli.arguments import Command, bad_arguments

T = TypeVar("T")
PICTURE = re.compile(r"^!\[.*\]\(.*\)$\n*", re.MULTILINE)


@click.command(
    "guide",
    cls=Command,
    arguments="[<topic> [<section>...]]",
    help="Print a guide, or list the topics. A section is named like its heading, with hyphens. "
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
    sections = guides.sections(_look_up_choice("topic", arguments[0], topics))
    anchor = guides.anchor_of(" ".join(arguments[1:])) or sections[0].anchor
    section = _look_up_choice("section", anchor, {part.anchor: part for part in sections})
    print(PICTURE.sub("", section.text).rstrip())


def _look_up_choice(kind: str, name: str, choices: Mapping[str, T]) -> T:
    if name not in choices:
        bad_arguments(f'unknown {kind} "{name}"; choose one of: {", ".join(choices)}')
    return choices[name]
