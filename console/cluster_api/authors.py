"""Asks the members who wrote a revision (its author: an etcd user and a client address), and when.

Keydeck's members record this; etcd's don't. The records aren't replicated, so several members are
asked and their responses are combined."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterable
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial

from console.cluster_api.client_pool import clients
from console.models import Cluster
from kvserver.admin.fan_out import fan_out
from kvserver.admin.health.model import Health
from kvserver.admin.history.changes_service import AdjacentChanges, best_authors, find_revision
from kvserver.client import CallFailed, Endpoint
from kvserver.errors import Code
from kvserver.proto import changes_pb2

CALL_SECONDS = 1.0
SEARCH_CALL_SECONDS = 6.0
OTHER_MEMBERS_WAIT_SECONDS = 0.1
"""How long to wait for the other members after the first member has sent its authors."""
REVISIONS_MAX = 1000
RETRY_SECONDS = 300.0
"""How long the console stops asking who wrote a revision after all members have refused."""
REFUSALS = (Code.UNIMPLEMENTED, Code.PERMISSION_DENIED, Code.INVALID_ARGUMENT)


@dataclass(frozen=True, slots=True)
class RecordedAuthor:
    """The time and author of a revision. `address` is the client's address without the port. If a
    member didn't record a field, `at` is None, and `user` and `address` are empty."""

    at: datetime | None
    user: str
    address: str


_refused_until: dict[tuple[int, datetime, str], float] = {}
"""The monotonic time until which a connection isn't asked for authors, because its members have
refused. The dictionary's key is the connection's (ID, `changed_at`, etcd user)."""
_lock = threading.Lock()


def recorded_revision(cluster: Cluster, health: Health, at: datetime) -> AdjacentChanges | None:
    """Find the revision that the cluster had at the time `at`. Only members that responded in
    `health` are asked. Returns None if there is no leader, or if the members have no recorded times
    or don't show them to this user."""
    endpoints = [Endpoint.parse(row.member.reached_at) for row in health.rows if row.member.status]
    if not endpoints or not health.leader:
        return None
    ask = partial(
        fan_out,
        clients.of(cluster),
        endpoints,
        lambda stubs: stubs.changes.Authors,
        seconds=SEARCH_CALL_SECONDS,
    )
    try:
        return find_revision(ask, at.timestamp(), health.revision)
    except CallFailed:
        return None


def recorded_authors(cluster: Cluster, revisions: Iterable[int]) -> dict[int, RecordedAuthor]:
    """Return the author of each revision. The result is empty if the members don't record authors
    or don't respond quickly. That isn't an error, because pages also work without authors."""
    connection = cluster.pk, cluster.changed_at, cluster.user_name
    with _lock:
        if _refused_until.get(connection, 0.0) > time.monotonic():
            return {}
    client = clients.of(cluster)
    request = changes_pb2.AuthorsRequest(revisions=sorted(revisions)[-REVISIONS_MAX:])
    answers = fan_out(
        client,
        client.config.endpoints,
        lambda stubs: stubs.changes.Authors,
        request,
        CALL_SECONDS,
        OTHER_MEMBERS_WAIT_SECONDS,
    )
    if all(answer.failure and answer.failure.code in REFUSALS for answer in answers):
        with _lock:
            _refused_until[connection] = time.monotonic() + RETRY_SECONDS
    found = best_authors(answer.response for answer in answers if answer.response)
    return {
        revision: RecordedAuthor(
            datetime.fromtimestamp(author.time, UTC) if author.time else None,
            author.user,
            author.address.rpartition(":")[0].strip("[]"),
        )
        for revision, author in found.items()
    }
