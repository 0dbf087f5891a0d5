"""Merges and searches the records of the Changes service, which etcd lacks."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import NamedTuple

from kvserver.proto import changes_pb2

SAMPLES = 500
"""Into how many parts one step of a search divides a range of revisions."""


class Around(NamedTuple):
    """The recorded changes next to a time. Each is None if there is no record on its side."""

    before: changes_pb2.Author | None
    unknown: range
    """The revisions between the two, for which no time was found."""
    after: changes_pb2.Author | None


def best_authors(responses: Iterable[changes_pb2.AuthorsResponse]) -> dict[int, changes_pb2.Author]:
    """Merge the members' records, by revision. The member that received a write knows most."""
    authors = [author for response in responses for author in response.authors]
    for author in authors:
        # The leader revokes expired leases as root, without a client.
        if (author.request, author.user, author.address) == ("LeaseRevoke", "root", ""):
            author.user = ""
    authors.sort(key=lambda author: (bool(author.address), bool(author.time)))
    return {author.revision: author for author in authors}


def changes_around(
    wall_seconds: float,
    revisions: range,
    read: Callable[[Iterable[int]], Mapping[int, changes_pb2.Author]],
) -> Around:
    """Find the last of `revisions` that was recorded before a Unix time, and the next recorded one.
    `read` returns records by revision. Their times are whole seconds of the members' clocks."""
    before = after = None
    while revisions:
        dated = [author for _, author in sorted(read(_samples(revisions)).items()) if author.time]
        if not dated:
            break
        for author in reversed(dated):
            if author.time < wall_seconds:
                before = author
                revisions = range(author.revision + 1, revisions.stop)
                break
            after = author
            revisions = range(revisions.start, author.revision)
    return Around(before, revisions, after)


def _samples(revisions: range) -> set[int]:
    """Return evenly spaced revisions, and ever denser ones toward both ends. Records are often
    missing in all but a small part, for example after a restore."""
    found: set[int] = set()
    width = len(revisions)
    while width:
        step = max(width // SAMPLES, 1)
        found.update(revisions[:width:step], revisions[-width::step])
        width //= SAMPLES
    return found
