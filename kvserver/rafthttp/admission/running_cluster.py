"""Refuses to create a new cluster while the other members are still running the old cluster
(spec/cluster.md §2.1, §2.4). There are two cases:

- The member has no data, for example after losing its disk (`refuse_if_bootstrapped`).
- The member is started with --force-new-cluster (`refuse_if_quorum`).

Both checks ask the peers at startup. A peer that can't be reached never prevents a start. The
functions block until the peers have responded or timed out."""

from __future__ import annotations

import socket
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple
from urllib.parse import urlsplit

from kvserver.errors import FatalError
from kvserver.limits import BOOTSTRAP_CHECK_SECONDS_MAX, QUORUM_CHECK_SECONDS_MAX
from kvserver.membership import Member
from kvserver.membership.ids import format_id
from kvserver.platform.url_resolution import resolve_host, resolved_url
from kvserver.rafthttp.admission.new_term import LINEARIZABLE_READ_PATH
from kvserver.rafthttp.admission.rule import has_run
from kvserver.rafthttp.http_client import PeerTimedOut, PeerUnreachable
from kvserver.rafthttp.joining import fetch, fetch_members
from kvserver.storage.member_record import MemberRecord
from kvserver.tls import ClientTls

JOIN_ADVICE = "`kvctl member add`, and start it with --initial-cluster-state existing"
FLAG_ADVICE = (
    "start without this flag, which may also be set by ETCD_FORCE_NEW_CLUSTER or in the "
    "configuration file. To make the cluster continue with only this member's data, stop the other "
    "members, start this member once without the flag, and then with it"
)


class FoundingRefused(FatalError):
    """A member without data would create a new cluster, but its peers already run a cluster."""


class _PeerCluster(NamedTuple):
    """The cluster that the peer at `url` belongs to."""

    url: str
    cluster_id: int
    members: tuple[Member, ...]


def refuse_if_bootstrapped(
    member_id: int, cluster_id: int, urls: Iterable[str], tls: ClientTls | None
) -> None:
    """Raise `FoundingRefused` if a peer at one of `urls` belongs to another cluster, or if this
    member has started before or was removed. `member_id` and `cluster_id` are the IDs that this
    member would get by creating a new cluster."""
    peers, _ = _fetch_clusters(urls, BOOTSTRAP_CHECK_SECONDS_MAX, tls)
    for peer in peers:
        if peer.cluster_id != cluster_id:
            raise FoundingRefused(
                f"this member has no data and would create the cluster {format_id(cluster_id)}, "
                f"but {peer.url} belongs to the cluster {format_id(peer.cluster_id)}. If a restore "
                "has missed this member, restore the same snapshot here. Otherwise, to join the "
                f"existing cluster, add this member with {JOIN_ADVICE}. To create a new cluster, "
                "stop that peer, and give all members empty data directories and the same "
                "--initial-cluster and --initial-cluster-token"
            )
        started = {member.id for member in peer.members if has_run(member)}
        if member_id in started:  # this member ran before, and has lost its vote and its log
            raise FoundingRefused(
                f"member {format_id(member_id)} has already been bootstrapped, but has no data. "
                "Check --data-dir, and that its volume is mounted. If the data is lost, start the "
                "member with --initial-cluster-state existing, so that it gets the others' data"
            )
        # Trust the peer's member list only if some member has started. Before that, the peer may
        # not have applied all the entries that add the initial members.
        if started and all(member.id != member_id for member in peer.members):
            raise FoundingRefused(
                f"this member has no data and would take the ID {format_id(member_id)}, which the "
                f"cluster at {peer.url} has removed. Make sure that this member was added again "
                f"with {JOIN_ADVICE}"
            )


def refuse_if_quorum(
    record: MemberRecord,
    more_urls: Iterable[str],
    tls: ClientTls | None,
    own_urls: Iterable[str] = (),
) -> None:
    """Check that --force-new-cluster is needed. Raises `FatalError` if the cluster has a quorum, or
    would have a quorum if this member started without the flag. Also raises it if another
    member accepts a connection but doesn't respond, because it may be starting with the same flag.

    `record` has the IDs and peers that are stored in the data directory. The check contacts those
    peers, and also `more_urls` in case the stored URLs are out of date. This member listens at
    `own_urls`, which another member may have had before."""
    other_members = [member for member in record.peers if member.id != record.member_id]
    urls = [url for member in other_members for url in member.peer_urls]
    if not urls:
        return
    responses, timed_out = _fetch_clusters([*urls, *more_urls], QUORUM_CHECK_SECONDS_MAX, tls)
    peers = [peer for peer in responses if peer.cluster_id == record.cluster_id]
    running = {peer.url for peer in peers}
    # Both checks are needed. Counting the running members works even during an election. A
    # linearizable read detects a quorum even if some of its members can't be reached from here.
    is_majority = any(_is_majority(peer.members, running, record.member_id) for peer in peers)
    if is_majority or any(_serves_linearizable_read(url, tls) for url in running):
        raise FatalError(
            "--force-new-cluster is refused, because enough members for a quorum are running "
            f"({', '.join(sorted(running))}). The flag would remove those members, and could lose "
            "writes. Nothing was changed. If this data directory is a copy, don't start it: "
            "`kvutl snapshot restore COPY/member/snap/db --skip-hash-check --data-dir NEW-DIR` "
            "makes a separate cluster with its data. If it is the member's own, "
            f"{FLAG_ADVICE}"
        )
    for url in timed_out:
        if url in urls and _accepts_connections(url) and not _is_among(url, own_urls):
            raise FatalError(
                f"--force-new-cluster is refused, because {url} accepts connections but doesn't "
                "respond. That member may be starting or frozen, or a proxy may hold its port. "
                f"Nothing was changed. Unless you intend a recovery, {FLAG_ADVICE}"
            )


def _accepts_connections(url: str) -> bool:
    parts = urlsplit(url)
    try:
        socket.create_connection(
            (parts.hostname, parts.port or 0), QUORUM_CHECK_SECONDS_MAX
        ).close()
    except (OSError, ValueError):
        return False
    return True


def _is_among(url: str, urls: Iterable[str]) -> bool:
    return resolved_url(url, resolve_host) in {resolved_url(each, resolve_host) for each in urls}


def _is_majority(members: Iterable[Member], running_urls: set[str], own_id: int) -> bool:
    """Whether this member and the voters at `running_urls` form a majority. Return False if no
    other voter is running."""
    voters = {member.id: member.peer_urls for member in members if not member.is_learner}
    running_voters = {
        voter_id for voter_id, urls in voters.items() if running_urls.intersection(urls)
    }
    available = (running_voters | {own_id}).intersection(voters)
    return bool(running_voters) and len(available) > len(voters) // 2


def _serves_linearizable_read(url: str, tls: ClientTls | None) -> bool:
    try:
        fetch(url, LINEARIZABLE_READ_PATH, QUORUM_CHECK_SECONDS_MAX, tls)
    except PeerUnreachable:
        return False
    return True


def _fetch_clusters(
    urls: Iterable[str], timeout_seconds: float, tls: ClientTls | None
) -> tuple[list[_PeerCluster], list[str]]:
    """Request the member list from all `urls` at once. Return the responses, and the URLs at which
    the request has timed out."""
    timed_out = []

    def fetch_cluster(url: str) -> _PeerCluster | None:
        try:
            return _PeerCluster(url, *fetch_members(url, timeout_seconds, tls))
        except PeerUnreachable as error:
            if isinstance(error, PeerTimedOut):
                timed_out.append(url)
            return None

    with ThreadPoolExecutor() as threads:
        responses = list(filter(None, threads.map(fetch_cluster, dict.fromkeys(urls))))
    return responses, timed_out
