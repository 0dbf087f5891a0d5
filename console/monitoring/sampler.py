"""Polls the status of a cluster's members, and shares the result among all open pages.

A poll requests every member's status. This module adds the facts that need earlier polls, the
console's database or the connection's settings, and passes them to the shared diagnosis."""

from __future__ import annotations

import threading
import time
from collections.abc import Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import suppress
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta

from django.utils import timezone

from console.cluster_api import ClusterError, NoLeader, Reader, check_endpoint
from console.cluster_api.own_access import count_keys, own_access
from console.domain.cluster.endpoints import endpoints_to_add
from console.models import Cluster
from console.monitoring.known_events import DefragmentationStep, KnownEvents, known_events
from console.monitoring.memory import Memory, load_memory
from kvserver.admin.health.diagnosis import diagnose
from kvserver.admin.health.facts import Member, RevisionMismatch, Routes, SecondCluster, Server
from kvserver.admin.health.model import Health, State
from kvserver.admin.health.revision_check import has_revision_gap
from kvserver.client.key_ranges import KeyRange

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
USER_CHECK_SECONDS = 30.0
"""How often the console checks that a connection's client certificate names an etcd user."""


@dataclass(frozen=True, slots=True)
class Poll:
    """The result of polling a cluster. `seen_seconds` is the time since each member last responded,
    by ID; None if it hasn't since the console started."""

    health: Health
    seen_seconds: dict[int, float | None]
    last_status: dict[int, Member]
    """Each member as it was when it last responded, by ID."""
    taken_at: datetime = field(default_factory=lambda: datetime.now(UTC))
    defragmentation: DefragmentationStep | None = None
    """The step of a job that is defragmenting a member now."""
    endpoints_to_add: Sequence[str] = ()
    """Addresses of responding voters that an admin should add to the connection. They are listed
    only if the connection depends on one member, or if none of its endpoints responds."""
    memory: Memory = field(default_factory=Memory)
    polled_since: datetime | None = None
    """When this process began to poll the cluster with the connection's present settings."""
    first_term: int = 0
    """The Raft term of the first leader that these polls have found."""
    is_user_unknown: bool = False
    """Whether the cluster has no user with the name in the connection's client certificate."""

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
        self._search: Future[SecondCluster | None] | None = None
        self._found: SecondCluster | None = None

    def latest(self, cluster: Cluster, now: float) -> SecondCluster | None:
        """Return the result of the last finished search, and start the next search if it is due."""
        if self._search and self._search.done() and not self._search.exception():
            self._found = self._search.result()
        if now - self._started_at > SEARCH_SECONDS:
            self._started_at = now
            self._search = _pool.submit(Reader(cluster).find_second_cluster)
        return self._found


@dataclass(slots=True)
class _PollState:
    """The last poll of one connection, and the state that is kept between its polls."""

    memory: Memory
    polled_since: datetime = field(default_factory=timezone.now)
    first_term: int = 0
    lock: threading.Lock = field(default_factory=threading.Lock)
    taken_at: float = float("-inf")
    poll: Poll | None = None
    seen_at: dict[int, float] = field(default_factory=dict)
    last: dict[int, Member] = field(default_factory=dict)
    second_cluster: _SecondClusterSearch = field(default_factory=_SecondClusterSearch)
    user_checked_at: float = float("-inf")
    is_user_unknown: bool = False

    def check_user(self, reader: Reader, now: float) -> None:
        """Update `is_user_unknown`. A member reports its status to any trusted certificate."""
        cluster = reader.cluster
        is_by_certificate = cluster.tls_certificate and not (
            cluster.etcd_user or cluster.asks_sign_in
        )
        if is_by_certificate and now - self.user_checked_at >= USER_CHECK_SECONDS:
            self.user_checked_at = now
            # Try a read first, because etcd writes each lookup of a user to its log.
            is_denied = count_keys(reader, KeyRange.of(b"\0", b"")) is None
            with suppress(ClusterError):
                self.is_user_unknown = is_denied and own_access(reader).is_user_unknown

    def remember(self, members: Sequence[Member], now: float) -> None:
        """Store the status of the members that responded, and drop that of removed members."""
        for member in members:
            if member.status:
                self.seen_at[member.id] = now
                self.last[member.id] = member
        self.last = {
            member.id: self.last[member.id] for member in members if member.id in self.last
        }


_StateKey = tuple[int, int, datetime]


def _state_key(cluster: Cluster) -> _StateKey:
    """With personal credentials, each user has separate results. So has a job that began before the
    connection was edited."""
    return cluster.pk, hash(cluster.credentials), cluster.changed_at


class Sampler:
    """Polls clusters and caches the results; thread-safe. It keeps each member's last status, which
    pages show while the member is down."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._poll_states: dict[_StateKey, _PollState] = {}

    def poll(self, cluster: Cluster) -> Poll:
        """Poll the cluster's members, or return the cached poll if it is at most a second old."""
        return self._poll(cluster, self._state(cluster), known_events(cluster))

    def fresh(self, cluster: Cluster) -> Poll:
        """Return a poll that began after this call."""
        self.forget(cluster)
        return self.poll(cluster)

    def _start(self, cluster: Cluster) -> Future[Poll]:
        return _pool.submit(self._poll, cluster, self._state(cluster), known_events(cluster))

    def _state(self, cluster: Cluster) -> _PollState:
        key = _state_key(cluster)
        if state := self._poll_states.get(key):
            return state
        memory = load_memory(cluster)
        with self._lock:
            for other in list(self._poll_states):
                pk, _, changed_at = other
                if other != key and pk == cluster.pk and changed_at < cluster.changed_at:
                    del self._poll_states[other]
            return self._poll_states.setdefault(key, _PollState(memory))

    def _poll(self, cluster: Cluster, state: _PollState, events: KnownEvents) -> Poll:
        """The part of `poll` that doesn't use the database, and so can run in the pool."""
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
            return self._start(cluster).result(seconds)
        except TimeoutError:
            return None

    def all_within(self, clusters: Sequence[Cluster], seconds: float) -> list[Poll | None]:
        """Poll several clusters in parallel. If a poll fails or takes longer than `seconds`, that
        cluster's result is its last known status, or None if there is none."""
        futures = [self._start(cluster) for cluster in clusters]
        wait(futures, seconds)
        return [
            future.result() if future.done() and not future.exception() else self.latest(cluster)
            for cluster, future in zip(clusters, futures, strict=True)
        ]

    def latest(self, cluster: Cluster) -> Poll | None:
        """Return the cached poll without contacting the members, or None if there is no recent
        poll."""
        state = self._poll_states.get(_state_key(cluster))
        last = state.poll if state else None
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
        """Make the next `poll` contact the members, for example after a membership change. Until
        then, `latest` still returns the previous poll."""
        if state := self._poll_states.get(_state_key(cluster)):
            with state.lock:
                state.taken_at = float("-inf")

    def _take(self, cluster: Cluster, state: _PollState, events: KnownEvents) -> Poll:
        reader = Reader(cluster)
        if state.poll is None and state.memory.members:
            reader.resume_polls(
                state.memory.members, were_writes_waiting=state.memory.are_writes_waiting
            )
        seen = reader.health()
        members = seen.observation.members
        now = time.monotonic()
        state.remember(members, now)
        if seen.leader and not state.first_term:
            state.first_term = seen.term
        if seen.has_quorum:
            state.check_user(reader, now)
        memory = state.memory.followed_by(seen)
        memory = replace(memory, revision_mismatch=_revision_mismatch(reader, seen, memory))
        step = events.defragmentation
        if step and step.job_id == memory.finished_job_id:
            step = None
        configured = set(map(check_endpoint, cluster.endpoint_list))
        observation = replace(
            seen.observation,
            certificate_ends=memory.certificate_ends,
            leader_changes=events.leader_changes,
            defragmentation=step.target if step and step.pauses_member else None,
            routes=Routes(frozenset(configured), memory.last_reached_at),
            revision_drop=memory.revision_drop,
            revision_mismatch=memory.revision_mismatch,
        )
        if cluster.is_from_init:
            observation = replace(
                observation,
                is_auth_disabled=seen.has_quorum and reader.is_auth_off(),
                second_cluster=state.second_cluster.latest(cluster, now),
            )
        health = diagnose(observation)
        is_member_busy = any(row.state is State.DEFRAGMENTING for row in health.rows)
        if step and not (step.is_running or is_member_busy):
            if any(member.status and step.target.is_of(member) for member in members):
                memory = replace(memory, finished_job_id=step.job_id)
            step = None
        state.memory = memory
        seen_seconds = {
            member.id: now - state.seen_at[member.id] if member.id in state.seen_at else None
            for member in members
        }
        return Poll(
            health,
            seen_seconds,
            dict(state.last),
            defragmentation=step,
            endpoints_to_add=endpoints_to_add(members, configured),
            memory=memory,
            polled_since=state.polled_since,
            first_term=state.first_term,
            is_user_unknown=state.is_user_unknown,
        )


def _revision_mismatch(reader: Reader, health: Health, memory: Memory) -> RevisionMismatch | None:
    """Test whether the members' data differs although there is no CORRUPT alarm.

    Concurrent writes can hide the difference from one test. So an earlier result is kept for as
    long as the members report different revisions."""
    if not health.has_quorum or health.is_corrupt or not has_revision_gap(health):
        return None
    return reader.compare_revisions(health) or memory.revision_mismatch


sampler = Sampler()
