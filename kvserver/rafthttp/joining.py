"""Requests the member list from an existing cluster before a new member joins it (spec/cluster.md
§2). Blocks; used once, at the first start with an empty data directory."""

from __future__ import annotations

import http.client
import socket
import ssl
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import closing
from email.message import Message
from typing import NamedTuple
from urllib.parse import urlsplit

from kvserver.errors import FatalError
from kvserver.limits import JOIN_SECONDS_MAX, PRESENCE_SECONDS_MAX
from kvserver.membership import Member
from kvserver.membership.codec import member_of
from kvserver.membership.ids import format_id, parse_id
from kvserver.platform.json_object import JsonObject
from kvserver.platform.url_resolution import Resolve, resolve_host, resolved_url
from kvserver.tls import ClientTls, client_context
from kvserver.version import OWN_MINOR, SERVER_VERSION, minor_version

CLUSTER_VERSION_MIN = (3, 0)
NOT_FETCHED = (
    "cannot fetch cluster info from peer urls: "
    "could not retrieve cluster information from the given URLs"
)


class Joined(NamedTuple):
    """The cluster that this member becomes part of."""

    member_id: int
    cluster_id: int
    members: tuple[Member, ...]


def fetch_members(
    url: str, timeout_seconds: float, tls: ClientTls | None
) -> tuple[int, tuple[Member, ...]] | None:
    """The cluster ID and the members, as the member at `url` reports them; None if it doesn't
    answer."""
    found = _get(url, "/members", timeout_seconds, tls)
    if found is None:
        return None
    headers, body = found
    try:
        members = tuple(map(member_of, JsonObject.parse_list(body)))
        return parse_id(headers.get("X-Etcd-Cluster-ID", "")), members
    except ValueError:
        return None


def _get(
    url: str, path: str, timeout_seconds: float, tls: ClientTls | None
) -> tuple[Message, bytes] | None:
    """Headers and body of a successful response, or None."""
    try:
        with closing(_Connection(url, timeout_seconds, tls)) as connection:
            connection.request("GET", path)
            response = connection.getresponse()
            body = response.read()
            return (response.headers, body) if response.status == 200 else None
    except (OSError, http.client.HTTPException, ValueError):
        return None


class _Connection(http.client.HTTPConnection):
    """To a peer URL of any scheme."""

    def __init__(self, url: str, timeout_seconds: float, tls: ClientTls | None) -> None:
        parts = urlsplit(url)
        super().__init__(parts.netloc or "localhost", timeout=timeout_seconds)
        self._parts = parts
        self._tls = tls

    def connect(self) -> None:
        parts, tls = self._parts, self._tls
        if parts.scheme.startswith("unix"):
            self.sock = socket.socket(socket.AF_UNIX)
            self.sock.settimeout(self.timeout)
            self.sock.connect(parts.netloc + parts.path)
        else:
            super().connect()
        if parts.scheme not in ("https", "unixs"):
            return
        context = tls.context() if tls is not None else client_context()
        name = (tls.server_name if tls is not None else "") or parts.hostname or "localhost"
        secured = context.wrap_socket(self.sock, server_hostname=name)
        self.sock = secured
        if tls is not None and not tls.is_allowed(secured):
            raise ssl.SSLError("its certificate is not one of those allowed")


def refuse_if_bootstrapped(member_id: int, others: Iterable[str], tls: ClientTls | None) -> None:
    """A lost member must not come back empty: its votes and its log are gone (§2.1)."""
    for url in others:
        found = fetch_members(url, PRESENCE_SECONDS_MAX, tls)
        if found is None:
            continue
        for member in found[1]:
            if member.id == member_id and member.client_urls:
                raise FatalError(f"member {format_id(member_id)} has already been bootstrapped")
        return


def join(
    name: str, cluster: Mapping[str, Sequence[str]], tls: ClientTls | None, learners_max: int
) -> Joined:
    """Find this member's place in an existing cluster, and check that it fits there (§2.2)."""
    for url in (url for other, urls in cluster.items() if other != name for url in urls):
        found = fetch_members(url, JOIN_SECONDS_MAX, tls)
        if found is not None:
            joined = find_place(name, cluster, *found)
            others = [member for member in joined.members if member.id != joined.member_id]
            _check_versions(others, tls)
            if sum(member.is_learner for member in joined.members) > learners_max:
                raise FatalError(
                    "membership: too many learner members in cluster: --max-learners must be the "
                    "same on all members"
                )
            return joined
    raise FatalError(NOT_FETCHED)


def _check_versions(others: Sequence[Member], tls: ClientTls | None) -> None:
    """At least one member must report the cluster version, and no version may be one that this
    release can't join."""
    versions = set(filter(None, map(_cluster_version, _first_answers(others, "/version", tls))))
    lowest, highest = CLUSTER_VERSION_MIN, OWN_MINOR
    # The response needs a quorum, which a cluster that waits for this very member may lack: it is
    # not asked for where it would change nothing.
    downgrades = _first_answers(others, "/downgrade/enabled", tls)
    if versions != {OWN_MINOR} and next(downgrades, b"").strip() == b"true":
        lowest = highest = OWN_MINOR[0], OWN_MINOR[1] + 1
    if not versions or min(versions) < lowest or max(versions) > highest:
        shown = ", ".join(f"{major}.{minor}" for major, minor in sorted(versions)) or "not decided"
        raise FatalError(
            f"incompatible with current running cluster: its version is {shown}, this is "
            f"{SERVER_VERSION}"
        )


def _cluster_version(body: bytes) -> tuple[int, int] | None:
    try:
        return minor_version(JsonObject.parse(body).text("etcdcluster"))
    except ValueError:
        return None


def _first_answers(members: Iterable[Member], path: str, tls: ClientTls | None) -> Iterator[bytes]:
    """The first response of each member, from any of its URLs."""
    for member in members:
        answers = (_get(url, path, JOIN_SECONDS_MAX, tls) for url in member.peer_urls)
        found = next((answer for answer in answers if answer is not None), None)
        if found is not None:
            yield found[1]


def find_place(
    name: str,
    cluster: Mapping[str, Sequence[str]],
    cluster_id: int,
    members: tuple[Member, ...],
    resolve: Resolve = resolve_host,
) -> Joined:
    """Which member of the existing cluster `name` is: every one must be in our list, with the same
    URLs or with URLs that resolve to the same addresses."""
    shown = ",".join(f"{format_id(m.id)}={'+'.join(m.peer_urls)}" for m in members)
    complaint = f"error validating peerURLs {{{shown}}}"
    if len(cluster) != len(members):
        raise FatalError(f"{complaint}: member count is unequal")

    def resolved(urls: Iterable[str]) -> list[str]:
        return sorted(resolved_url(url, resolve) for url in urls)

    def name_of(member: Member) -> str | None:
        for known, urls in cluster.items():
            if sorted(urls) == sorted(member.peer_urls):
                return known
        wanted = resolved(member.peer_urls)
        return next((known for known, urls in cluster.items() if resolved(urls) == wanted), None)

    own = 0
    for member in members:
        known = name_of(member)
        if known is None:
            urls = " ".join(member.peer_urls)
            raise FatalError(
                f"{complaint}: PeerURLs: no match found for existing member "
                f"({format_id(member.id)}, [{urls}])"
            )
        if known == name:
            own = member.id
    assert own, "as many names as members, and every member has one"
    return Joined(own, cluster_id, members)
