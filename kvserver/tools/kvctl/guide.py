"""`kvctl guide`, which prints the installed guides."""

from __future__ import annotations

import re

import click

from kvserver import guides
from kvserver.tools.cli.arguments import Command, bad_arguments

PICTURE = re.compile(r"^!\[.*\]\(.*\)$\n*", re.MULTILINE)

Sections = list[tuple[str, guides.Section]]
"""Sections, each with the topic of its guide."""


@click.command(
    "guide",
    cls=Command,
    arguments="[<topic> [<section>...]]",
    help="Print a guide, or list the topics. To print one section, add words of its heading. "
    "Without a topic, the words are searched for in all guides. "
    "The topics alerts.yaml and dashboard.json are files for Prometheus and Grafana.",
)
def guide(arguments: tuple[str, ...]) -> None:
    topics = guides.topics()
    words = " ".join(arguments).split()
    if not words:
        width = max(map(len, topics), default=0)
        for topic, path in topics.items():
            print(f"{topic:{width}}  {guides.sections(path)[0].title}")
        return
    if words[0] in guides.FILES:
        if len(words) > 1:
            bad_arguments(f"{words[0]} is a file, and has no sections")
        print((guides.FILES_DIRECTORY / words[0]).read_text(encoding="utf-8"), end="")
        return
    everything = [(topic, part) for topic, path in topics.items() for part in guides.sections(path)]
    own = [(topic, part) for topic, part in everything if topic == words[0]]
    query = " ".join(words[1:] if own else words)
    found = [] if query else own[:1]
    if _words(query):
        # A heading in another guide is a better match than a mention in the text of this guide.
        found = (
            _search_headings(own, query)
            or _search_headings(everything, " ".join(words))
            or _search_texts(own or everything, query)
        )
    if not found:
        problem = "unknown section" if own else "no topic or section matches"
        choices = [_name(part) for _, part in own] or list(topics)
        bad_arguments(f'{problem} "{query}"; choose one of: {", ".join(choices)}')
    if len(found) > 1:
        lines = [f"  kvctl guide {topic} {_name(part)}  # {part.title}" for topic, part in found]
        bad_arguments("\n".join([f'several sections match "{query}":', *lines]))
    print(PICTURE.sub("", found[0][1].text).rstrip())


def _search_headings(sections: Sections, query: str) -> Sections:
    """Return each guide's last section with the anchor `query`, or else the sections that have all
    of its words in their heading or topic."""
    words = set(_words(query))
    anchor = guides.anchor_of(query).lstrip("-")
    by_anchor = {topic: part for topic, part in sections if _name(part) == anchor}
    return list(by_anchor.items()) or [
        (topic, part) for topic, part in sections if words <= {*_words(f"{topic} {part.title}")}
    ]


def _search_texts(sections: Sections, query: str) -> Sections:
    """Return the sections whose text, without subsections, has `query` or else all its words."""
    words = _words(query)
    texts = {(topic, part): _words(re.split(r"\n##+ ", part.text)[0]) for topic, part in sections}
    by_words = [found for found, text in texts.items() if set(words).issubset(text)]
    phrase = f" {' '.join(words)} "
    by_phrase = [found for found in by_words if phrase in f" {' '.join(texts[found])} "]
    return by_phrase or by_words


def _name(section: guides.Section) -> str:
    """Return a section's anchor without leading hyphens, which would make it an option."""
    return section.anchor.lstrip("-")


def _words(text: str) -> list[str]:
    """Return the words of `text` without a final "s", so that "timeline" finds "Timelines"."""
    return [word.removesuffix("s") for word in re.findall(r"\w+", text.lower())]
