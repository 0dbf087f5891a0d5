"""Finds authors, and the revision at a time, with the Changes service, which etcd lacks."""

from __future__ import annotations

from collections.abc import Iterable

from kvserver.admin.fan_out import fan_out
from kvserver.client.client import Client
from kvserver.platform.clock import SystemClock
from kvserver.proto import changes_pb2

CLOCK_DIFFERENCE_SECONDS_MAX = 1.0


def best_authors(responses: Iterable[changes_pb2.AuthorsResponse]) -> dict[int, changes_pb2.Author]:
    """Merge the members' records, by revision. The member that received a write knows most."""
    authors = [author for response in responses for author in response.authors]
    authors.sort(key=lambda author: (bool(author.address), bool(author.time)))
    return {author.revision: author for author in authors}


def revision_bounds(client: Client, wall_seconds: float, seconds: float) -> tuple[int, int] | None:
    """Return a lower and an upper bound for the revision that was current at a Unix time, from the
    records of all endpoints. An unknown bound is 0. Members whose clock differs from this machine's
    are left out; smaller differences can make the lower bound exceed the upper one. Returns None if
    no endpoint has responded within `seconds`.

    Members record whole seconds. The time is rounded down, so that no later write is included."""
    request = changes_pb2.RevisionAtRequest(time=int(wall_seconds) - 1)
    sent_at = SystemClock.wall()
    results = fan_out(
        client, client.config.endpoints, lambda stubs: stubs.changes.RevisionAt, request, seconds
    )
    if all(result.response is None for result in results):
        return None
    known = [
        result.response
        for result in results
        if result.response is not None
        and -CLOCK_DIFFERENCE_SECONDS_MAX
        <= result.response.now - sent_at
        <= result.round_trip_seconds + CLOCK_DIFFERENCE_SECONDS_MAX
    ]
    highest = min((bounds.revision_max for bounds in known if bounds.revision_max), default=0)
    return max((bounds.revision_min for bounds in known), default=0), highest
