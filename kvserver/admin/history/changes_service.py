"""Reads when and by whom revisions were written, and finds the revision at a time.

The records come from the Changes service, which etcd lacks. Only the member that received a write
has its time and the client's address, so all members should be asked. The record of one revision is
called an "author": it has the user, the client's address, the kind of request and the time."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import NamedTuple

from kvserver.admin.fan_out import EndpointResult
from kvserver.errors import Code
from kvserver.proto import changes_pb2

REVISIONS_PER_CALL = 5000
EMPTY_REVISION = 1
"""The revision of a cluster before its first change."""
SAMPLES = 500
"""Into how many parts one step of a search divides a range of revisions."""


class AdjacentChanges(NamedTuple):
    """The last recorded change before a given time, and the first recorded change from that time
    on. Each is None if there is no such record."""

    before: changes_pb2.Author | None
    unknown: range
    """The revisions between `before` and `after`, for which no time was found."""
    after: changes_pb2.Author | None

    @property
    def revision(self) -> int:
        """The newest revision known to be older than the requested time; 0 if the records don't
        reach back that far."""
        if self.before:
            return self.before.revision
        return 0 if self.unknown else EMPTY_REVISION

    @property
    def latest(self) -> int:
        """The highest revision that may have been current at the requested time."""
        return self.unknown.stop - 1


AskMembers = Callable[[changes_pb2.AuthorsRequest], Iterable[EndpointResult]]
"""Sends a request to each member."""


def read_authors(ask: AskMembers, revisions: Iterable[int]) -> dict[int, changes_pb2.Author]:
    """Return the known authors by revision. Raises `CallFailed` if no member returns its records;
    from etcd, the code is UNIMPLEMENTED."""
    wanted = sorted(set(revisions))
    results: list[EndpointResult] = []
    for start in range(0, len(wanted), REVISIONS_PER_CALL):
        part = wanted[start : start + REVISIONS_PER_CALL]
        results += ask(changes_pb2.AuthorsRequest(revisions=part))
    responses = [result.response for result in results if result.response is not None]
    failures = [result.failure for result in results if result.failure is not None]
    if responses or not failures:
        return best_authors(responses)
    by_code = {failure.code: failure for failure in failures}
    raise by_code.get(Code.PERMISSION_DENIED) or by_code.get(Code.UNIMPLEMENTED) or failures[0]


def find_revision(ask: AskMembers, wall_seconds: float, newest: int) -> AdjacentChanges:
    """Find the revision that was current at a Unix time. `newest` is the cluster's current
    revision. Raises `CallFailed` if no member returns its records."""
    changes = range(EMPTY_REVISION + 1, newest + 1)
    return changes_around(wall_seconds, changes, partial(read_authors, ask))


def best_authors(responses: Iterable[changes_pb2.AuthorsResponse]) -> dict[int, changes_pb2.Author]:
    """Merge the members' records by revision, preferring records with an address and a time."""
    authors = [author for response in responses for author in response.authors]
    for author in authors:
        # The leader revokes expired leases as root. No user asked for that, so show none.
        if (author.request, author.user, author.address) == ("LeaseRevoke", "root", ""):
            author.user = ""
    authors.sort(key=lambda author: (bool(author.address), bool(author.time)))
    return {author.revision: author for author in authors}


def changes_around(
    wall_seconds: float,
    revisions: range,
    read: Callable[[Iterable[int]], Mapping[int, changes_pb2.Author]],
) -> AdjacentChanges:
    """Find the last of `revisions` that was recorded before a Unix time, and the next recorded one.
    `read` returns records by revision. Their times are whole seconds of the members' clocks."""
    before = after = None
    while revisions:
        authors = read(_samples(revisions))
        dated = [author for _, author in sorted(authors.items()) if author.time]
        if not dated:
            break
        for author in reversed(dated):
            if author.time < wall_seconds:
                before = author
                revisions = range(author.revision + 1, revisions.stop)
                break
            after = author
            revisions = range(revisions.start, author.revision)
    return AdjacentChanges(before, revisions, after)


def _samples(revisions: range) -> set[int]:
    """Choose the revisions to look up in one step of a search. They are spread over the whole
    range, and are denser near both ends. That is because often only a small part has records, for
    example after a restore."""
    samples: set[int] = set()
    width = len(revisions)
    while width:
        step = max(width // SAMPLES, 1)
        samples.update(revisions[:width:step], revisions[-width::step])
        width //= SAMPLES
    return samples
