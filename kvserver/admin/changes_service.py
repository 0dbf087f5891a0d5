"""Finds the revision at a time with Keydeck's Changes service. etcd doesn't have it."""

from __future__ import annotations

from kvserver.admin.fan_out import fan_out
from kvserver.client.client import Client
from kvserver.proto import changes_pb2


def revision_bounds(client: Client, wall_seconds: float, seconds: float) -> tuple[int, int] | None:
    """Return a lower and an upper bound for the revision that was current at a Unix time, from the
    records of all endpoints. An unknown bound is 0. The lower bound exceeds the upper one if clocks
    disagree or were set back. Returns None if no endpoint has responded within `seconds`.

    Members record whole seconds. The time is rounded down, so that no later write is included."""
    request = changes_pb2.RevisionAtRequest(time=int(wall_seconds) - 1)
    results = fan_out(
        client, client.config.endpoints, lambda stubs: stubs.changes.RevisionAt, request, seconds
    )
    known = [result.response for result in results if result.response is not None]
    if not known:
        return None
    highest = min((bounds.revision_max for bounds in known if bounds.revision_max), default=0)
    return max(bounds.revision_min for bounds in known), highest
