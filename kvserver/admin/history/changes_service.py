"""Reads when and by whom revisions were written, and finds the revision at a time.

The records come from the Changes service, which etcd lacks. Only the member that received a write
has its time and the client's address, so all members should be asked. The record of one revision is
called an "author": it has the user, the client's address, the kind of request and the time."""

from __future__ import annotations

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from itertools import takewhile
from typing import NamedTuple

from kvserver.admin.fan_out import EndpointResult, fan_out
from kvserver.client import CallFailed, Client, Endpoint
from kvserver.errors import Code
from kvserver.platform.clock import SystemClock
from kvserver.proto import changes_pb2

REVISIONS_PER_CALL = 5000
EMPTY_REVISION = 1
"""The revision of a cluster before its first change."""
SAMPLES = 500
"""Into how many parts one step of a search divides a range of revisions."""
NEIGHBOURS = 2000
"""How many revisions on each side of a result are checked for a wrong clock."""
STEPS_MAX = 10
"""Limits a search among many contradictory times. A billion revisions normally take four steps."""
CLOCK_SKEW_SECONDS_MAX = 5
EARLIEST_SECONDS = 1_735_689_600
"""The start of 2025. No member ran before, so an earlier time is from a clock that wasn't set."""


class AdjacentChanges(NamedTuple):
    """The last recorded change before a given time, and the first recorded change from that time
    on. Each is None if there is no such record."""

    before: changes_pb2.Author | None
    unknown: range
    """The revisions between `before` and `after`, whose times are missing or uncertain."""
    after: changes_pb2.Author | None
    is_disputed: bool = False
    """Whether the majority has overruled a record that would give another result."""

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


@dataclass(slots=True)
class AuthorInquiry:
    """Asks several members for their records, and notes which of them gave none. `names` has the
    name of the member at each endpoint. The timeouts are those of `fan_out`."""

    client: Client
    names: Mapping[Endpoint, str]
    seconds: float
    others_seconds: float | None = None
    failures: dict[str, CallFailed] = field(default_factory=dict)
    """The first failure of each member, by name."""

    def ask(self, request: changes_pb2.AuthorsRequest) -> list[EndpointResult]:
        """The `AskMembers` for `read_authors` and `find_revision`."""
        timeouts = self.seconds, self.others_seconds
        results = fan_out(self.client, self.names, lambda s: s.changes.Authors, request, *timeouts)
        for result in results:
            if result.failure:
                self.failures.setdefault(self.names[result.endpoint], result.failure)
        return results

    @property
    def etcd_members(self) -> frozenset[str]:
        failures = self.failures.items()
        return frozenset(name for name, failure in failures if failure.code is Code.UNIMPLEMENTED)

    @property
    def unanswered(self) -> frozenset[str]:
        """The members that may have records, but didn't return them."""
        return frozenset(self.failures) - self.etcd_members


def read_authors(
    ask: AskMembers, revisions: Iterable[int], *, times_only: bool = False
) -> dict[int, changes_pb2.Author]:
    """Return the known authors by revision. A user without the role root gets only those of its own
    keys, but with `times_only` the times of all revisions. Raises `CallFailed` if no member returns
    its records for a part of the revisions; from etcd, the code is UNIMPLEMENTED."""
    wanted = sorted(set(revisions))
    authors: dict[int, changes_pb2.Author] = {}
    for start in range(0, len(wanted), REVISIONS_PER_CALL):
        part = wanted[start : start + REVISIONS_PER_CALL]
        results = list(ask(changes_pb2.AuthorsRequest(revisions=part, times_only=times_only)))
        responses = [result.response for result in results if result.response is not None]
        failures = [result.failure for result in results if result.failure is not None]
        if failures and not responses:
            codes = {failure.code: failure for failure in failures}
            raise codes.get(Code.PERMISSION_DENIED) or codes.get(Code.UNIMPLEMENTED) or failures[0]
        authors |= best_authors(responses)
    return authors


def find_revision(ask: AskMembers, wall_seconds: float, newest: int) -> AdjacentChanges:
    """Find the revision that was current at a Unix time. `newest` is the cluster's current
    revision. Records with an impossible time are ignored, however many there are. Raises
    `CallFailed` if no member returns its records."""
    changes = range(EMPTY_REVISION + 1, newest + 1)
    # If this machine's clock isn't set either, the members' times may be all there is.
    earliest = EARLIEST_SECONDS if wall_seconds >= EARLIEST_SECONDS else 0
    latest = SystemClock().wall() + CLOCK_SKEW_SECONDS_MAX

    def read_possible(revisions: Iterable[int]) -> dict[int, changes_pb2.Author]:
        authors = read_authors(ask, revisions, times_only=True).values()
        return {author.revision: author for author in authors if earliest <= author.time <= latest}

    return changes_around(wall_seconds, changes, read_possible)


def best_authors(responses: Iterable[changes_pb2.AuthorsResponse]) -> dict[int, changes_pb2.Author]:
    """Merge the members' records by revision, preferring that of the member that received the
    write. Only this record has the client's address, certificate and account."""
    authors = [author for response in responses for author in response.authors]
    for author in authors:
        # The leader revokes expired leases as root. No user asked for that, so show none.
        if (author.request, author.user) == ("LeaseRevoke", "root") and not _has_address(author):
            author.user = ""
    # A client on a Unix socket has no address, but its account makes the user longer.
    authors.sort(key=lambda author: (_has_address(author), len(author.user), bool(author.time)))
    return {author.revision: author for author in authors}


def _has_address(author: changes_pb2.Author) -> bool:
    return bool(author.address) or author.is_address_hidden


def changes_around(
    wall_seconds: float,
    revisions: range,
    read: Callable[[Iterable[int]], Mapping[int, changes_pb2.Author]],
) -> AdjacentChanges:
    """Find the last of `revisions` that was recorded before a Unix time, and the next recorded one.
    `read` returns records by revision. Their times are whole seconds of the members' clocks.

    A clock may have been wrong, so only the times that agree with the majority are used. Revisions
    for which these times contradict each other are reported as unknown."""
    authors: dict[int, changes_pb2.Author] = {}
    asked: set[int] = set()
    wanted = _samples(revisions)
    found = AdjacentChanges(None, revisions, None)
    for _ in range(STEPS_MAX):
        if not wanted:
            break
        authors.update(read(wanted))
        asked |= wanted
        all_dated = [author for _, author in sorted(authors.items()) if author.time]
        dated = _in_order(all_dated)
        # Both lists begin with the record that is furthest from the time.
        earlier = list(takewhile(lambda author: author.time < wall_seconds, dated))
        later = list(takewhile(lambda author: author.time >= wall_seconds, reversed(dated)))
        before = earlier[-1] if earlier else None
        after = later[-1] if later else None
        unknown = range(
            before.revision + 1 if before else revisions.start,
            after.revision if after else revisions.stop,
        )
        is_disputed = any(
            (author.time < wall_seconds) != (author.revision < unknown.start)
            for author in all_dated
            if author.revision not in unknown
        )
        found = AdjacentChanges(before, unknown, after, is_disputed)
        # Read all neighbours too, because `before` or `after` may be among wrongly dated writes.
        neighbours = {
            *range(max(unknown.start - NEIGHBOURS, revisions.start), unknown.start),
            *range(unknown.stop, min(unknown.stop + NEIGHBOURS, revisions.stop)),
        }
        wanted = (_samples(unknown) | neighbours) - asked
    return found


def _in_order(authors: list[changes_pb2.Author]) -> list[changes_pb2.Author]:
    """Drop the records whose times contradict the majority. `authors` is sorted by revision.

    The majority is the longest subsequence in which the time never decreases. If there are several,
    a time is trusted only where they agree. A record close to the last trusted time also stays,
    because the members' clocks differ a little."""
    positions = _subsequence_lengths(author.time for author in authors)
    remaining = _subsequence_lengths(-author.time for author in reversed(authors))[::-1]
    longest = max(positions, default=0)
    candidates = defaultdict(list)  # for each position in a longest subsequence
    for author, position, count in zip(authors, positions, remaining, strict=True):
        if position + count - 1 == longest:
            candidates[position].append(author)
    # At one position, a later revision always has an earlier time.
    trusted = {
        author.revision
        for rivals in candidates.values()
        if rivals[0].time - rivals[-1].time <= CLOCK_SKEW_SECONDS_MAX
        for author in rivals
    }
    kept = []
    trusted_time = 0
    for author in authors:
        if author.revision in trusted:
            trusted_time = author.time
        if trusted_time and abs(author.time - trusted_time) <= CLOCK_SKEW_SECONDS_MAX:
            kept.append(author)
    return kept


def _subsequence_lengths(numbers: Iterable[int]) -> list[int]:
    """For each number, return the length of the longest non-decreasing subsequence that it ends."""
    lowest_ends: list[int] = []  # for each length
    lengths = []
    for number in numbers:
        position = bisect_right(lowest_ends, number)
        lowest_ends[position : position + 1] = [number]
        lengths.append(position + 1)
    return lengths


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
