"""Polls the status of a cluster's members, and shares the result among all open pages.

A poll requests every member's status and diagnoses the cluster, which results in findings such as
"a member is unreachable". This module adds the findings that need earlier polls or the connection's
settings, such as a revision that has decreased."""

from __future__ import annotations

import threading
import time
from collections.abc import Collection, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta

from console.cluster_api import NoLeader, Reader, check_endpoint
from console.domain.cluster.endpoints import endpoints_to_add, responding_endpoints
from console.models import Cluster
from console.monitoring.known_events import DefragmentationStep, KnownEvents, known_events
from console.monitoring.revision_drop import RevisionDrop
from kvserver.admin.health.doctor_checks import AUTH_DISABLED
from kvserver.admin.health.facts import Member, Server
from kvserver.admin.health.model import Finding, Health, Severity, State, in_words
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
    behind_tunnel: frozenset[int] = frozenset()
    """The IDs of the running members to which the console has no route, for example because it
    connects through an SSH tunnel to another member."""
    defragmentation: DefragmentationStep | None = None
    """The step of a job that is defragmenting a member now."""
    endpoints_to_add: Sequence[str] = ()
    """Addresses of responding voters that an admin should add to the connection. They are listed
    only if the connection depends on one member, or if none of its endpoints responds."""

    @property
    def is_tolerance_known(self) -> bool:
        """Whether `health.survives` is exact. Members behind a tunnel could add to it."""
        return _is_tolerance_known(self.health, self.behind_tunnel)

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
    finished_job_id: int = 0
    """A job that has ended without its member's result, and whose member has responded since."""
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
        return self._poll(cluster, known_events(cluster))

    def _poll(self, cluster: Cluster, events: KnownEvents) -> Poll:
        """The part of `poll` that doesn't use the database, and so can run in the pool."""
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
                state.poll = self._take(cluster, state, events)
                state.taken_at = time.monotonic()
            return state.poll

    def within(self, cluster: Cluster, seconds: float) -> Poll | None:
        """Poll the cluster's members, or return None if that takes longer than `seconds`. The poll
        then continues in the background for a later call."""
        try:
            return _pool.submit(self._poll, cluster, known_events(cluster)).result(seconds)
        except TimeoutError:
            return None

    def all_within(self, clusters: Sequence[Cluster], seconds: float) -> list[Poll | None]:
        """Poll several clusters in parallel. If a poll fails or takes longer than `seconds`, that
        cluster's result is its last known status, or None if there is none."""
        futures = [_pool.submit(self._poll, cluster, known_events(cluster)) for cluster in clusters]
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

    def _take(self, cluster: Cluster, state: _PollState, events: KnownEvents) -> Poll:
        step = events.defragmentation
        if step and step.job_id == state.finished_job_id:
            step = None
        paused = step.target if step and step.pauses_member else None
        health = Reader(cluster).health(events.leader_changes, paused)
        members = [row.member for row in health.rows]
        is_member_busy = any(row.state is State.DEFRAGMENTING for row in health.rows)
        if step and not (step.is_running or is_member_busy):
            if any(member.status and step.target.is_of(member) for member in members):
                state.finished_job_id = step.job_id
            step = None
        now = time.monotonic()
        state.remember(members, now)
        seen = {
            member.id: now - state.seen_at[member.id] if member.id in state.seen_at else None
            for member in members
        }
        responding = responding_endpoints(members)
        configured = set(map(check_endpoint, cluster.endpoint_list))
        health, behind_tunnel = _explain_unreachable(health, configured, state.last)
        if is_member_busy and not responding:
            health = _explain_silence(health, configured, state.last)
        if responding and not responding & configured and not is_member_busy:
            health = _with_finding(health, ENDPOINTS_DOWN)
        if dropped := state.revision_drop.check(health, now):
            health = _with_finding(health, dropped)
        state.divergence = _divergence(cluster, health, state.divergence)
        if state.divergence:
            health = _with_finding(health, state.divergence)
        if cluster.is_from_init:
            if health.has_quorum and Reader(cluster).is_auth_off():
                health = _with_finding(health, AUTH_DISABLED)
            health = with_second_cluster(health, state.second_cluster.latest(cluster, now))
        to_add = endpoints_to_add(members, configured)
        return Poll(
            health,
            seen,
            dict(state.last),
            behind_tunnel=behind_tunnel,
            defragmentation=step,
            endpoints_to_add=to_add,
        )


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


def _expected_addresses(member: Member, routes: set[str], last: Mapping[int, Member]) -> set[str]:
    """Return where `member` should respond: at the address where it last did (`last` has that), and
    at its own URLs if they are among `routes`, the connection's endpoints."""
    addresses = routes.intersection(member.endpoints)
    if member.id in last:
        addresses.add(last[member.id].reached_at)
    return addresses


def _explain_silence(health: Health, routes: set[str], last: Mapping[int, Member]) -> Health:
    """Report only the defragmentation if the console has no route to any member but the busy one.
    The defragmentation then explains why nothing is known about the others and about the quorum."""
    others = [row.member for row in health.rows if row.state is not State.DEFRAGMENTING]
    if any(_expected_addresses(member, routes, last) for member in others):
        return health
    [finding] = [finding for finding in health.findings if finding.id == "member-defragmenting"]
    return replace(health, findings=(finding,), quorum_finding=finding)


def _explain_unreachable(
    health: Health, routes: set[str], last: Mapping[int, Member]
) -> tuple[Health, frozenset[int]]:
    """Decide for each running member that the console can't reach whether it hangs or is behind a
    tunnel. Return `health` with a finding about only the former, and the IDs of the latter.

    A member hangs if it is silent at one of its expected addresses. An address at which another
    member responds now doesn't count, because it is a load balancer or a tunnel."""
    members = [row.member for row in health.rows]
    shared = responding_endpoints(members)
    hanging = []
    behind_tunnel = set()
    for row in health.rows:
        if row.state is State.UNREACHABLE:
            if _expected_addresses(row.member, routes, last) - shared:
                hanging.append(row.member)
            else:
                behind_tunnel.add(row.member.id)
    quorum = health.quorum_finding
    if quorum.severity is Severity.OK and not _is_tolerance_known(health, behind_tunnel):
        quorum = replace(quorum, summary="The cluster has a quorum.")
    findings = []
    for finding in health.findings:
        if finding is health.quorum_finding:
            findings.append(quorum)
        elif finding.id != "member-unreachable":
            findings.append(finding)
        elif hanging:
            findings.append(_about_hanging(finding, hanging, last))
    explained = replace(health, findings=tuple(findings), quorum_finding=quorum)
    return explained, frozenset(behind_tunnel)


def _about_hanging(
    finding: Finding, members: Sequence[Member], seen_ids: Collection[int]
) -> Finding:
    """Reword the finding about unreachable members. Such a member may be frozen even if its peers
    are still connected to it."""
    names = in_words([member.label for member in members])
    have_responded = all(member.id in seen_ids for member in members)
    title = f"{names} stopped responding" if have_responded else f"No response from {names}"
    advice = "Check for a frozen or overloaded machine, and the network from the console."
    return replace(finding, title=title, summary=f"{title}.", advice=advice, members=tuple(members))


def _is_tolerance_known(health: Health, behind_tunnel: Collection[int]) -> bool:
    """Whether the number of tolerated failures is the same even if all members behind a tunnel are
    healthy. That is the case if only a quorum is running, for example."""
    voters = [row for row in health.rows if not row.member.is_learner]
    hidden = sum(row.member.id in behind_tunnel for row in voters)
    return not hidden or sum(row.is_dependable for row in voters) + hidden <= health.quorum


sampler = Sampler()
