"""Asks the members who wrote a revision (its author: an etcd user and a client address), and when.

Keydeck's members record this; etcd's don't. The records aren't replicated, so several members are
asked and their responses are combined.

A user without the role root gets only the authors of changes to its own keys, and no addresses."""

from __future__ import annotations

import threading
import time
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime
from functools import partial

from console.cluster_api.client_pool import clients
from console.cluster_api.errors import cluster_errors
from console.models import Cluster
from kvserver.admin.fan_out import EndpointResult, fan_out
from kvserver.admin.health.model import Health
from kvserver.admin.history.changes_service import AdjacentChanges, find_revision, read_authors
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


def authors_if_quick(cluster: Cluster, revisions: Collection[int]) -> dict[int, RecordedAuthor]:
    """Return the author of each revision. The result is empty if the members don't record authors
    or don't respond quickly. That isn't an error, because pages also work without authors."""
    endpoints = clients.of(cluster).config.endpoints
    try:
        return _look_up(
            cluster, endpoints, revisions, CALL_SECONDS, OTHER_MEMBERS_WAIT_SECONDS
        ).authors
    except CallFailed:
        return {}


def authors_from_all_members(
    cluster: Cluster, health: Health, revisions: Collection[int], seconds: float = 0.0
) -> AuthorLookup:
    """Ask every member that responded in `health` for the authors, and wait for each. Only the
    member that received a write knows the client's address. `seconds` replaces the long default
    timeout. Raises `ClusterError` if no member answers."""
    members = [row.member for row in health.rows]
    names = {Endpoint.parse(member.reached_at): member.label for member in members if member.status}
    endpoints = list(names) or clients.of(cluster).config.endpoints
    with cluster_errors():
        lookup = _look_up(cluster, endpoints, revisions, seconds or SEARCH_CALL_SECONDS)
    lookup.unanswered = {names.get(Endpoint.parse(url), url) for url in lookup.unanswered}
    lookup.etcd_members = {names.get(Endpoint.parse(url), url) for url in lookup.etcd_members}
    if names:
        lookup.unanswered |= {member.label for member in members if not member.status}
    return lookup


def _look_up(
    cluster: Cluster,
    endpoints: Sequence[Endpoint],
    revisions: Collection[int],
    seconds: float,
    others_seconds: float | None = None,
) -> AuthorLookup:
    """Ask `endpoints` with the timeouts of `fan_out`. In the result, the sets have endpoints
    instead of names. Raises `CallFailed` if no member returns its records or refuses."""
    connection = cluster.pk, cluster.changed_at, cluster.user_name
    with _lock:
        if _refused_until.get(connection, 0.0) > time.monotonic():
            return AuthorLookup(is_refused=True)
    client = clients.of(cluster)
    lookup = AuthorLookup()

    def ask(request: changes_pb2.AuthorsRequest) -> list[EndpointResult]:
        answers = fan_out(
            client, endpoints, lambda stubs: stubs.changes.Authors, request, seconds, others_seconds
        )
        for answer in answers:
            if answer.failure and answer.failure.code not in REFUSALS:
                lookup.unanswered.add(str(answer.endpoint))
            elif answer.failure and answer.failure.code is Code.UNIMPLEMENTED:
                lookup.etcd_members.add(str(answer.endpoint))
        return answers

    try:
        for revision, author in read_authors(ask, revisions).items():
            lookup.authors[revision] = RecordedAuthor.of(author)
    except CallFailed as error:
        if error.code not in REFUSALS:
            raise
        lookup.is_refused = True
        if not lookup.unanswered:
            with _lock:
                _refused_until[connection] = time.monotonic() + RETRY_SECONDS
    return lookup
