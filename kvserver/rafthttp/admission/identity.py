"""Builds and checks the HTTP headers with which members identify themselves to each other
(spec/peer.md §2)."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple, Protocol

from kvserver.membership import Member
from kvserver.membership.ids import format_id
from kvserver.rafthttp.admission.facts import facts_of
from kvserver.rafthttp.admission.gate import Gate
from kvserver.rafthttp.http_client import HttpClient
from kvserver.version import OWN_MINOR, SERVER_VERSION, minor_version

CLUSTER_VERSION_MIN = "3.0.0"
"""The oldest cluster version that this member tells its peers it is compatible with. All etcd
releases send the same value."""
VERSION_WITHOUT_HEADER = "2.0.0"
"""The version that is assumed for a peer whose request has no version header."""


class PeerRequestRejected(Exception):
    """Rejects a request of another member with an HTTP status and a text."""

    def __init__(self, status: int, text: str) -> None:
        super().__init__(text)
        self.status = status
        self.text = text


class Identity(NamedTuple):
    """The IDs and peer URLs with which this member identifies itself to other members."""

    member_id: int
    cluster_id: int
    peer_urls: tuple[str, ...] = ()
    gate: Gate | None = None
    """None unless the member is running."""

    def request_headers(self, to: int | None = None) -> dict[str, str]:
        """Return the headers of a request to a peer. `to` is its member ID, needed for streams."""
        headers = {
            "X-Server-From": format_id(self.member_id),
            "X-Server-Version": SERVER_VERSION,
            "X-Min-Cluster-Version": CLUSTER_VERSION_MIN,
            "X-Etcd-Cluster-ID": format_id(self.cluster_id),
            "X-PeerURLs": ",".join(self.peer_urls),
            **(self.gate.facts().headers() if self.gate else {}),
        }
        if to is not None:
            headers["X-Raft-To"] = format_id(to)
        return headers

    def response_headers(self) -> dict[str, str]:
        """Return the headers of a response that opens a stream or rejects a request. etcd ignores
        such a response if it has no version header."""
        return {
            "X-Etcd-Cluster-ID": format_id(self.cluster_id),
            "X-Server-Version": SERVER_VERSION,
            **(self.gate.facts().headers() if self.gate else {}),
        }

    def check(self, headers: Mapping[str, str]) -> None:
        """Check the version and the cluster ID of a request (spec/peer.md §2). Raises
        `PeerRequestRejected` if the sender is incompatible or belongs to another cluster."""
        peer_version = minor_version(headers.get("x-server-version", VERSION_WITHOUT_HEADER))
        peer_version_min = minor_version(
            headers.get("x-min-cluster-version", VERSION_WITHOUT_HEADER)
        )
        if peer_version is None or peer_version_min is None:
            raise PeerRequestRejected(412, "incompatible version")
        if peer_version < (3, 0) or peer_version_min > OWN_MINOR:
            raise PeerRequestRejected(412, "incompatible version")
        self.check_cluster(headers)

    @property
    def is_closed(self) -> bool:
        """Whether this member must not exchange raft messages with any peer."""
        return self.gate is not None and self.gate.is_closed

    def admit(self, headers: Mapping[str, str]) -> bool:
        """Check the sender of a request or a response from this cluster, and learn from it. Return
        whether its messages may be used at once, or only after `store`. Raises `NotAdmitted` or
        `InvalidFacts`."""
        if not self.gate or headers.get("x-etcd-cluster-id") != format_id(self.cluster_id):
            return True
        self.gate.admit(facts_of(headers))
        return self.gate.is_stored

    async def store(self) -> None:
        """Wait until what `admit` has learned is on disk."""
        if self.gate:
            await self.gate.store()

    def check_cluster(self, headers: Mapping[str, str]) -> None:
        """Raise `PeerRequestRejected` unless the request has this cluster's ID."""
        if headers.get("x-etcd-cluster-id") != format_id(self.cluster_id):
            raise PeerRequestRejected(412, "cluster ID mismatch")


class Network(Protocol):
    """The part of `PeerNetwork` that both sides of an admission use."""

    identity: Identity
    client: HttpClient

    def active_since(self, peer_id: int) -> float | None: ...

    async def ask_if_removed(self, member: Member) -> None: ...
