"""Lets a new member join an existing cluster (spec/cluster.md §2).

At its first start, the member has no data, and knows neither its own ID nor the cluster's ID. It
requests the member list from a peer, finds itself there by its peer URLs, and checks that the
cluster's version is compatible. The requests block."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

from kvserver.errors import FatalError
from kvserver.limits import JOIN_RETRY_SECONDS, JOIN_SECONDS_MAX
from kvserver.membership import Member
from kvserver.membership.codec import member_of
from kvserver.membership.ids import format_id, parse_id
from kvserver.platform.clock import SystemClock
from kvserver.platform.json_object import JsonObject
from kvserver.platform.url_resolution import Resolve, resolve_host, resolved_url
from kvserver.rafthttp.http_client import HttpClient, PeerResponse, PeerTimedOut, PeerUnreachable
from kvserver.tls import ClientTls
from kvserver.version import OWN_MINOR, SERVER_VERSION, minor_version

CLUSTER_VERSION_MIN = (3, 0)
UNCONFIRMED_HEADER = "x-keydeck-unconfirmed"
"""Marks a response to `/members` whose list may be wrong (`Membership.is_unconfirmed`)."""
FETCH_FAILED = (
    "cannot fetch cluster info from peer urls: "
    "could not retrieve cluster information from the given URLs"
)


class JoinedCluster(NamedTuple):
    """The cluster that this member becomes part of."""

    member_id: int
    cluster_id: int
    members: tuple[Member, ...]


def fetch_members(
    url: str, timeout_seconds: float, tls: ClientTls | None
) -> tuple[int, tuple[Member, ...]]:
    """Request the cluster ID and the member list from the member at `url`. Raises `PeerUnreachable`
    if the request fails or the response isn't a member list."""
    cluster = members_of(fetch(url, "/members", timeout_seconds, tls))
    if cluster is None:
        raise PeerUnreachable(
            "the response to GET /members is not a member list; check that the URL is a peer URL"
        )
    return cluster


def members_of(response: PeerResponse) -> tuple[int, tuple[Member, ...]] | None:
    """Parse a response to `GET /members` into the cluster ID and the member list. Return None if
    the response is malformed."""
    try:
        members = tuple(map(member_of, JsonObject.parse_list(response.body)))
        return parse_id(response.headers.get("x-etcd-cluster-id", "")), members
    except ValueError:
        return None


def fetch(url: str, path: str, timeout_seconds: float, tls: ClientTls | None) -> PeerResponse:
    """GET `path` from a member, blocking. Raises `PeerUnreachable` unless the status is 200. Uses a
    separate thread and event loop, because the member's own loop is blocked during startup."""

    async def get() -> PeerResponse:
        client = HttpClient(asyncio.get_running_loop(), tls, dial_seconds_max=timeout_seconds)
        try:
            async with asyncio.timeout(2 * timeout_seconds):  # also limits a TLS handshake
                response = await client.request(url, "GET", path, timeout_seconds=timeout_seconds)
        except TimeoutError:
            raise PeerTimedOut("timed out") from None
        finally:
            client.stop()
        if response.status != 200:
            raise PeerUnreachable(f"HTTP status {response.status}")
        return response

    with ThreadPoolExecutor(1) as thread:
        return thread.submit(asyncio.run, get()).result()


def join(
    name: str, cluster: Mapping[str, Sequence[str]], tls: ClientTls | None, learners_max: int
) -> JoinedCluster:
    """Look up this member in an existing cluster, and check that it is compatible with the cluster
    (spec/cluster.md §2.2). `cluster` has the configured peer URLs by member name.

    Raises `FatalError` if no member responds, or if the members or the version don't match."""
    other_urls: list[str] = []
    for member_name, urls in cluster.items():
        if member_name != name:
            other_urls.extend(urls)
    cluster_id, members = _fetch_members_with_retries(other_urls, tls)
    joined = match_members(name, cluster, cluster_id, members)
    _check_versions([member for member in joined.members if member.id != joined.member_id], tls)
    learners = [member for member in joined.members if member.is_learner]
    if len(learners) > learners_max:
        raise FatalError(
            "membership: too many learner members in cluster: --max-learners must be the same on "
            "all members"
        )
    return joined


def _fetch_members_with_retries(
    urls: Sequence[str], tls: ClientTls | None
) -> tuple[int, tuple[Member, ...]]:
    """Call `fetch_members` until one of `urls` responds. Raises `FatalError` after
    `JOIN_SECONDS_MAX`.

    Retries are needed on Kubernetes, where this member's DNS name may not resolve yet. Until the
    name resolves, the peers reject this member's certificate."""
    if not urls:
        raise FatalError(
            f"{FETCH_FAILED} (this member has no data, and --initial-cluster names no other member)"
        )
    clock = SystemClock()
    deadline = clock.monotonic() + JOIN_SECONDS_MAX
    reasons: dict[str, str] = {}
    while clock.monotonic() < deadline:
        for url in urls:
            try:
                return fetch_members(url, JOIN_SECONDS_MAX, tls)
            except PeerUnreachable as error:
                reasons[url] = str(error) if url in str(error) else f"{url}: {error}"
        clock.sleep(JOIN_RETRY_SECONDS)
    raise FatalError(f"{FETCH_FAILED} ({'; '.join(reasons.values())})")


def _check_versions(other_members: Sequence[Member], tls: ClientTls | None) -> None:
    """Raise `FatalError` if no member reports a cluster version, or if one reports a version that
    this release can't join."""
    reported = [_cluster_version(body) for body in _first_responses(other_members, "/version", tls)]
    versions = {version for version in reported if version is not None}
    lowest = CLUSTER_VERSION_MIN
    highest = OWN_MINOR
    # Ask about a downgrade only if the result matters. The request needs a quorum, which the
    # cluster may lack until this member has joined.
    if versions != {OWN_MINOR} and _is_downgrading(other_members, tls):
        # During a downgrade, the cluster must be exactly one minor version above this member.
        own_major, own_minor = OWN_MINOR
        lowest = highest = (own_major, own_minor + 1)
    if not versions or min(versions) < lowest or max(versions) > highest:
        listed = ", ".join(f"{major}.{minor}" for major, minor in sorted(versions)) or "not decided"
        raise FatalError(
            f"incompatible with current running cluster: the cluster version is {listed}, "
            f"and this member's version is {SERVER_VERSION}"
        )


def _is_downgrading(other_members: Sequence[Member], tls: ClientTls | None) -> bool:
    """Whether the first member that responds reports a downgrade in progress."""
    body = next(_first_responses(other_members, "/downgrade/enabled", tls), b"")
    return body.strip() == b"true"


def _cluster_version(body: bytes) -> tuple[int, int] | None:
    try:
        return minor_version(JsonObject.parse(body).text("etcdcluster"))
    except ValueError:
        return None


def _first_responses(
    members: Iterable[Member], path: str, tls: ClientTls | None
) -> Iterator[bytes]:
    """Request `path` from each member, and yield one response body for each member that responds. A
    member's peer URLs are tried in order."""
    for member in members:
        for url in member.peer_urls:
            try:
                response = fetch(url, path, JOIN_SECONDS_MAX, tls)
            except PeerUnreachable:
                continue
            yield response.body
            break


def match_members(
    name: str,
    cluster: Mapping[str, Sequence[str]],
    cluster_id: int,
    members: tuple[Member, ...],
    resolve: Resolve = resolve_host,
) -> JoinedCluster:
    """Find this member, called `name`, among the `members` that an existing cluster has reported.
    Raises `FatalError` if their peer URLs differ from those configured in `cluster`. URLs that
    resolve to the same address count as equal."""
    listed = ",".join(f"{format_id(m.id)}={'+'.join(m.peer_urls)}" for m in members)
    prefix = f"error validating peerURLs {{{listed}}}"

    def resolved(urls: Iterable[str]) -> list[str]:
        return sorted(resolved_url(url, resolve) for url in urls)

    def name_of(member: Member) -> str | None:
        for listed_name, urls in cluster.items():
            if sorted(urls) == sorted(member.peer_urls):
                return listed_name
        addresses = resolved(member.peer_urls)
        for listed_name, urls in cluster.items():
            if resolved(urls) == addresses:
                return listed_name
        return None

    if len(cluster) != len(members):
        advice = _count_advice(name, {member: name_of(member) for member in members})
        raise FatalError(f"{prefix}: member count is unequal. {advice}")
    local_id = 0
    for member in members:
        listed_name = name_of(member)
        if listed_name is None:
            urls = " ".join(member.peer_urls)
            raise FatalError(
                f"{prefix}: PeerURLs: no match found for existing member "
                f"({format_id(member.id)}, [{urls}])"
            )
        if listed_name == name:
            local_id = member.id
    assert local_id, "one of the members must match this member's name"
    return JoinedCluster(local_id, cluster_id, members)


def _count_advice(name: str, listed_names: Mapping[Member, str | None]) -> str:
    """Return what lets the member `name` join. `listed_names` has each member of the cluster, with
    its name in --initial-cluster."""
    if name not in listed_names.values():
        return (
            "The cluster has no member with this member's peer URL: add it with `kvctl member "
            "add`, and start it with the settings that this prints"
        )
    entries = []
    for member, listed_name in listed_names.items():
        is_unique = member.name not in ("", name)  # a replaced member may have the same name
        label = listed_name or (member.name if is_unique else format_id(member.id))
        entries += [f"{label}={url}" for url in member.peer_urls]
    return f"Start this member with --initial-cluster={','.join(entries)}"
