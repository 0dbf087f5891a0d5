"""Polls the status of a cluster's members, and shares the result among all open pages.

A poll requests every member's status and diagnoses the cluster, which results in findings such as
"a member is unreachable". This module adds the findings that need earlier polls or the connection's
settings, such as a revision that has decreased."""

from __future__ import annotations

import threading
import time
from collections.abc import Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta

from console.cluster_api import NoLeader, Reader, check_endpoint
from console.models import Cluster
from console.monitoring.revision_drop import RevisionDrop
from kvserver.admin.health.facts import Member, Server
from kvserver.admin.health.model import Finding, Health, Severity, State
from kvserver.admin.health.revision_check import has_revision_gap
from kvserver.admin.health.second_cluster import with_second_cluster

_pool = ThreadPoolExecutor(8, thread_name_prefix="poll")
"""The threads that poll members, so that a page can stop waiting after a timeout."""

NOT_SENT = "the console didn't send the request, because its health check found no leader"
SHARED_SECONDS = 1.0
"""How long the polled status of a cluster is reused, so that many open pages cause only one
poll."""
POLL_AGE_MAX = timedelta(seconds=60)
"""The age after which a poll no longer says anything about a cluster's health."""
LEADER_SECONDS = 0.8
"""How long a request waits for the poll that shows whether the cluster has a leader."""
SEARCH_SECONDS = 30.0
"""How often the console looks for a second cluster."""
ENDPOINTS_DOWN = Finding(
    "endpoints-down",
    Severity.DANGER,
    "Endpoints not responding",
    "Most pages fail, because no endpoint of this connection responds.",
    "Add the addresses of the other members.",
)


@dataclass(frozen=True, slots=True)
class Poll:
    """The result of polling a cluster. `seen_seconds` is the time since each member last responded,
    by ID; None if it hasn't since the console started."""

    health: Health
    seen_seconds: dict[int, float | None]
    last_status: dict[int, Member]
    """Each member as it was when it last responded, by ID."""
    taken_at: datetime = field(default_factory=lambda: datetime.now(UTC))
    is_tunnel: bool = False
    """Whether some running members have never been reachable, as through an SSH tunnel."""
    endpoints_to_add: Sequence[str] = ()
    """Addresses of responding voters that an admin should add to the connection. They are listed
    only if the connection depends on one member, or if none of its endpoints responds."""

    def servers(self, member: Member | None = None) -> list[Server]:
        """Return the server programs (Keydeck or etcd) that `member` may be running.

        The result is the first of these that is known:

        1. The program that `member` ran when it last responded.
        2. The programs of the other members.
        3. Both programs."""
        seen = [*self.last_status.values(), *(row.member for row in self.health.rows)]
        known: dict[int, Server] = {}
        for other in seen:
            if other.status and other.status.server:
                known[other.id] = other.status.server
        if member and member.id in known:
            return [known[member.id]]
        return sorted(set(known.values()) or Server)


class _SecondClusterSearch:
    """Looks for a second cluster in the background. A poll doesn't wait for that, because the
    addresses of lost machines time out."""

    def __init__(self) -> None:
        self._started_at = float("-inf")
        self._search: Future[Finding | None] | None = None
        self._finding: Finding | None = None

    def latest(self, cluster: Cluster, now: float) -> Finding | None:
        """Return the result of the last finished search, and start the next search if it is due."""
        if self._search and self._search.done() and not self._search.exception():
            self._finding = self._search.result()
        if now - self._started_at > SEARCH_SECONDS:
            self._started_at = now
            self._search = _pool.submit(Reader(cluster).find_second_cluster)
        return self._finding


@dataclass(slots=True)
class _PollState:
    """The last poll of one connection, and the state that is kept between its polls."""

    lock: threading.Lock = field(default_factory=threading.Lock)
    taken_at: float = float("-inf")
    poll: Poll | None = None
    seen_at: dict[int, float] = field(default_factory=dict)
    last: dict[int, Member] = field(default_factory=dict)
    revision_drop: RevisionDrop = field(default_factory=RevisionDrop)
    divergence: Finding | None = None
    second_cluster: _SecondClusterSearch = field(default_factory=_SecondClusterSearch)
    settings_changed_at: object = None
    """The connection's `changed_at`. This state is discarded when the settings change."""

    def remember(self, members: Sequence[Member], now: float) -> None:
        """Store the status of the members that responded, and drop that of removed members."""
        for member in members:
            if member.status:
                self.seen_at[member.id] = now
                self.last[member.id] = member
        self.last = {
            member.id: self.last[member.id] for member in members if member.id in self.last
        }


class Sampler:
    """Polls clusters and caches the results; thread-safe. It keeps each member's last status, which
    pages show while the member is down."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._poll_states: dict[tuple[int, int], _PollState] = {}

    def poll(self, cluster: Cluster) -> Poll:
        """Poll the cluster's members, or return the cached poll if it is at most a second old."""
        with self._lock:
            # With personal credentials, each user has separate results.
            cache_key = (cluster.pk, hash(cluster.credentials))
            state = self._poll_states.get(cache_key)
            if state is None or state.settings_changed_at != cluster.changed_at:
                state = self._poll_states[cache_key] = _PollState(
                    settings_changed_at=cluster.changed_at
                )
        with state.lock:
            now = time.monotonic()
            if state.poll is None or now - state.taken_at > SHARED_SECONDS:
                state.poll = self._take(cluster, state)
                state.taken_at = time.monotonic()
            return state.poll

    def within(self, cluster: Cluster, seconds: float) -> Poll | None:
        """Poll the cluster's members, or return None if that takes longer than `seconds`. The poll
        then continues in the background for a later call."""
        try:
            return _pool.submit(self.poll, cluster).result(seconds)
        except TimeoutError:
            return None

    def all_within(self, clusters: Sequence[Cluster], seconds: float) -> list[Poll | None]:
        """Poll several clusters in parallel. If a poll fails or takes longer than `seconds`, that
        cluster's result is its last known status, or None if there is none."""
        futures = [_pool.submit(self.poll, cluster) for cluster in clusters]
        wait(futures, seconds)
        return [
            future.result() if future.done() and not future.exception() else self.latest(cluster)
            for cluster, future in zip(clusters, futures, strict=True)
        ]

    def latest(self, cluster: Cluster) -> Poll | None:
        """Return the cached poll without contacting the members, or None if there is no recent
        poll."""
        state = self._poll_states.get((cluster.pk, hash(cluster.credentials)))
        last = state.poll if state and state.settings_changed_at == cluster.changed_at else None
        return last if last and datetime.now(UTC) - last.taken_at < POLL_AGE_MAX else None

    def check_leader(self, cluster: Cluster) -> None:
        """Raise NoLeader if the members respond but have no leader. Call this before a request that
        would block without a leader. Does nothing if no member responds quickly."""
        poll = self.within(cluster, LEADER_SECONDS)
        health = poll.health if poll else None
        if health and health.is_leaderless:
            raise NoLeader("UNAVAILABLE", NOT_SENT, "")

    def check_quorum(self, cluster: Cluster) -> None:
        """Raise NoLeader if the last poll found the quorum lost and a new poll confirms that. A
        healthy cluster isn't polled."""
        last = self.latest(cluster)
        if last is not None and last.health.is_quorum_lost:
            now = self.within(cluster, LEADER_SECONDS)
            if now is not None and now.health.is_quorum_lost:
                raise NoLeader("UNAVAILABLE", NOT_SENT, "")

    def forget(self, cluster: Cluster) -> None:
        """Discard the cached result, for example after a membership change."""
        with self._lock:
            state = self._poll_states.get((cluster.pk, hash(cluster.credentials)))
        if state:
            with state.lock:
                state.poll = None

    def _take(self, cluster: Cluster, state: _PollState) -> Poll:
        health = Reader(cluster).health()
        members = [row.member for row in health.rows]
        now = time.monotonic()
        state.remember(members, now)
        seen = {
            member.id: now - state.seen_at[member.id] if member.id in state.seen_at else None
            for member in members
        }
        unreachable = [row.member for row in health.rows if row.state is State.UNREACHABLE]
        is_tunnel = bool(unreachable) and not any(
            member.id in state.seen_at or set(member.endpoints) & set(cluster.endpoint_list)
            for member in unreachable
        )
        if is_tunnel:
            health = _through_tunnel(health)
        elif unreachable and all(member.id in state.seen_at for member in unreachable):
            health = _stopped_responding(health, unreachable)
        reached = [member.reached_at for member in members if member.status]
        responding = set(reached).union(*(member.also_reached_at for member in members))
        configured = set(map(check_endpoint, cluster.endpoint_list))
        working_endpoints = responding & configured
        if reached and not working_endpoints:
            health = _with_finding(health, ENDPOINTS_DOWN)
        if dropped := state.revision_drop.check(health, now):
            health = _with_finding(health, dropped)
        state.divergence = _divergence(cluster, health, state.divergence)
        if state.divergence:
            health = _with_finding(health, state.divergence)
        if cluster.is_from_init:
            health = with_second_cluster(health, state.second_cluster.latest(cluster, now))
        to_add = _endpoints_to_add(members, working_endpoints)
        return Poll(health, seen, dict(state.last), is_tunnel=is_tunnel, endpoints_to_add=to_add)


def _endpoints_to_add(members: Sequence[Member], used: set[str]) -> list[str]:
    """Compute `Poll.endpoints_to_add`. `used` has the connection's endpoints that respond."""
    voters = [member for member in members if member.status and not member.is_learner]
    # An endpoint is direct if it is a voter's own address, and not that of a proxy, for example.
    is_direct = any(voter.reached_at in used.intersection(voter.endpoints) for voter in voters)
    depends_on_one_member = is_direct and len(used) == 1
    if not used or depends_on_one_member:
        return [voter.reached_at for voter in voters if voter.reached_at not in used]
    return []


def _divergence(cluster: Cluster, health: Health, known: Finding | None) -> Finding | None:
    """Return a finding if the members' data differs although there is no CORRUPT alarm.

    Concurrent writes can hide the difference from one check. So an earlier finding, `known`, is
    kept for as long as the members report different revisions."""
    if not health.has_quorum or health.is_corrupt or not has_revision_gap(health):
        return None
    return Reader(cluster).compare_revisions(health) or known


def _with_finding(health: Health, finding: Finding) -> Health:
    findings = sorted((finding, *health.findings), key=lambda each: -each.severity)
    return replace(health, findings=tuple(findings))


def _stopped_responding(health: Health, members: Sequence[Member]) -> Health:
    """Reword the finding about unreachable `members` to "stopped responding", because they have
    responded before. Such a member may be frozen even if its peers are still connected to it."""
    names = ", ".join(member.label for member in members)
    findings = []
    for finding in health.findings:
        if finding.id == "member-unreachable":
            title = f"{names} stopped responding"
            advice = "Check for a frozen or overloaded machine, and the network from the console."
            findings.append(replace(finding, title=title, summary=f"{title}.", advice=advice))
        else:
            findings.append(finding)
    return replace(health, findings=tuple(findings))


def _through_tunnel(health: Health) -> Health:
    """Remove the warnings about unreachable members, which are expected behind a tunnel."""
    quorum = health.quorum_finding
    if quorum.severity is Severity.OK:
        quorum = replace(quorum, summary="The cluster has a quorum.")
    findings = tuple(
        quorum if finding is health.quorum_finding else finding
        for finding in health.findings
        if finding.id != "member-unreachable"
    )
    return replace(health, findings=findings, quorum_finding=quorum)


sampler = Sampler()
