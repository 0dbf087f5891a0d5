"""Asks the members who wrote a revision (its author: an etcd user and a client address), and when.

Keydeck's members record this; etcd's don't. The records aren't replicated, so several members are
asked and their responses are combined.

A user without the role root gets only the authors of changes to its own keys, and no addresses."""

from __future__ import annotations

import threading
import time
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from datetime import UTC, datetime

from console.cluster_api.client_pool import clients
from console.cluster_api.errors import cluster_errors
from console.models import Cluster
from kvserver.admin.health.model import Health
from kvserver.admin.history.changes_service import (
    AdjacentChanges,
    AuthorInquiry,
    find_revision,
    read_authors,
)
from kvserver.client import CallFailed, Endpoint
from kvserver.errors import Code
from kvserver.proto import changes_pb2

CALL_SECONDS = 1.0
SEARCH_CALL_SECONDS = 6.0
OTHER_MEMBERS_WAIT_SECONDS = 0.1
"""How long to wait for the other members after the first member has sent its authors."""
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
    request: str = ""
    is_address_hidden: bool = False

    @classmethod
    def of(cls, author: changes_pb2.Author) -> RecordedAuthor:
        at = datetime.fromtimestamp(author.time, UTC) if author.time else None
        address = author.address.rpartition(":")[0].strip("[]")
        return cls(at, author.user, address, author.request, author.is_address_hidden)

    @property
    def name(self) -> str:
        """The user, or else the address."""
        if self.user.startswith("(for "):  # an account without a user
            return f"{self.address} {self.user}"
        return self.user or self.address


@dataclass(slots=True)
class AuthorLookup:
    """The authors that the members returned, by revision, and why others may be missing.

    `is_refused` means that the members record no authors, or don't show them to this user.
    `unanswered` has the names of the members whose records couldn't be read, and `etcd_members`
    of those that record none."""

    authors: dict[int, RecordedAuthor] = field(default_factory=dict)
    is_refused: bool = False
    unanswered: set[str] = field(default_factory=set)
    etcd_members: set[str] = field(default_factory=set)


_refused_until: dict[tuple[int, datetime, str], float] = {}
"""The monotonic time until which a connection isn't asked for authors, because its members have
refused. The dictionary's key is the connection's (ID, `changed_at`, etcd user)."""
_lock = threading.Lock()


def recorded_revision(cluster: Cluster, health: Health, at: datetime) -> AdjacentChanges | None:
    """Find the revision that the cluster had at the time `at`. Only members that responded in
    `health` are asked. Returns None if there is no leader, or if the members have no recorded times
    or don't show them to this user."""
    names = _responding_members(health)
    if not names or not health.leader:
        return None
    inquiry = AuthorInquiry(clients.of(cluster), names, SEARCH_CALL_SECONDS)
    try:
        return find_revision(inquiry.ask, at.timestamp(), health.revision)
    except CallFailed:
        return None


def authors_if_quick(cluster: Cluster, revisions: Collection[int]) -> dict[int, RecordedAuthor]:
    """Return the author of each revision. The result is empty if the members don't record authors
    or don't respond quickly. That isn't an error, because pages also work without authors."""
    names = _configured_endpoints(cluster)
    try:
        return _look_up(cluster, names, revisions, CALL_SECONDS, OTHER_MEMBERS_WAIT_SECONDS).authors
    except CallFailed:
        return {}


def authors_from_all_members(
    cluster: Cluster, health: Health, revisions: Collection[int], seconds: float = 0.0
) -> AuthorLookup:
    """Ask every member that responded in `health` for the authors, and wait for each. Only the
    member that received a write knows the client's address. `seconds` replaces the long default
    timeout. Raises `ClusterError` if no member answers."""
    responding = _responding_members(health)
    names = responding or _configured_endpoints(cluster)
    with cluster_errors():
        lookup = _look_up(cluster, names, revisions, seconds or SEARCH_CALL_SECONDS)
    if responding:
        lookup.unanswered |= {row.member.label for row in health.rows if not row.member.status}
    return lookup


def _responding_members(health: Health) -> dict[Endpoint, str]:
    members = [row.member for row in health.rows]
    return {Endpoint.parse(member.reached_at): member.label for member in members if member.status}


def _configured_endpoints(cluster: Cluster) -> dict[Endpoint, str]:
    return {endpoint: str(endpoint) for endpoint in clients.of(cluster).config.endpoints}


def _look_up(
    cluster: Cluster,
    names: Mapping[Endpoint, str],
    revisions: Collection[int],
    seconds: float,
    others_seconds: float | None = None,
) -> AuthorLookup:
    """Ask the members in `names`, with the timeouts of `fan_out`. Raises `CallFailed` if no member
    returns its records or refuses."""
    connection = cluster.pk, cluster.changed_at, cluster.user_name
    with _lock:
        if _refused_until.get(connection, 0.0) > time.monotonic():
            return AuthorLookup(is_refused=True)
    inquiry = AuthorInquiry(clients.of(cluster), names, seconds, others_seconds)
    lookup = AuthorLookup()
    try:
        for revision, author in read_authors(inquiry.ask, revisions).items():
            lookup.authors[revision] = RecordedAuthor.of(author)
    except CallFailed as error:
        if error.code not in REFUSALS:
            raise
        lookup.is_refused = True
        if all(failure.code in REFUSALS for failure in inquiry.failures.values()):
            with _lock:
                _refused_until[connection] = time.monotonic() + RETRY_SECONDS
    lookup.unanswered = set(inquiry.unanswered)
    lookup.etcd_members = set(inquiry.etcd_members)
    return lookup
