"""Chooses the member that gets a client's calls (the *current member*), and fails over.

A *check* has up to three steps:

1. *Probe* the current member: send it a linearizable read, which succeeds only with a quorum.
2. If the probe fails or is *late* (unanswered for half a second), *search*: probe all endpoints.
   A search opens new channels, so host names are resolved and certificates are read again.
3. If another member has a better `Health`, *move*: make that member the current member.

A check runs only in these cases, so a client without calls sends nothing and has no thread:

- A call is late, fails or is cancelled.
- A write is about to be sent, and the member hasn't recently shown that it has a quorum.
- A watch is idle.

The client belongs to the cluster that answered first. A member is *foreign* if it has another
cluster ID, or if its probe returns a lower revision than the client had seen before. A member that
only lags never does, because it catches up before it answers a linearizable read.

A foreign member is used only after a restore: no voter of the client's cluster answers, and the
member looks like its successor (`KnownCluster.is_restored_at`)."""

from __future__ import annotations

import math
import os
import sys
import threading
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, field
from enum import IntEnum
from typing import Any

from kvserver.client.channels import Channels, CurrentChannel
from kvserver.client.config import Endpoint
from kvserver.client.errors import (
    CLIENT_REJECTED,
    NO_CONNECTION,
    NOT_FOR_LEARNER,
    NOT_RESTORED,
    CallFailed,
    Denied,
    TlsFailed,
    failure_of,
    is_member_at_fault,
    is_token_expired,
    is_unreachable,
    no_answer,
)
from kvserver.client.stubs import REQUIRE_LEADER, Stubs
from kvserver.client.tls import explained
from kvserver.client.waiting import IDLE_SECONDS, THREAD_NAME, Inbox, in_thread, log, monotonic, run
from kvserver.errors import Code
from kvserver.limits import REVISION_EPOCH_SECONDS, REVISIONS_PER_SECOND
from kvserver.platform.clock import SystemClock
from kvserver.proto import rpc_pb2

IDENTIFY = rpc_pb2.TxnRequest()
"""A request whose response has the cluster ID. It needs neither a user nor a quorum."""
PROBE_KEY_BYTES_MAX = 1024
"""The key of a probe is cut to this length. A probe that was rejected for its size wouldn't show
whether the member has a quorum."""
LATE_SECONDS = 0.5
"""The age at which an unanswered call causes a check."""
PROBE_LATE_SECONDS = 0.5
"""The age at which an unanswered probe causes a search among all endpoints."""
PROBE_SECONDS = 5.0
"""The timeout of a probe, unless `connect_seconds` is longer."""
SEARCH_SECONDS = 2.0
"""While no member has a quorum, a search waits this long for members that haven't responded. It is
also the pause between two such searches."""
FRESH_SECONDS = 3.0
"""How long writes are sent without a new probe, after a member has shown that it has a quorum."""
TICK_SECONDS = 0.1
RESTORE_AGE_SECONDS_MAX = 3600
"""How long before the client's creation the successor of its cluster may have been restored. This
allows for unequal clocks, and for a restore that was prepared while the old cluster still ran."""


class Health(IntEnum):
    """The result of a probe. A member with a higher value serves more kinds of requests."""

    NO_ANSWER = 0
    LEARNER = 1
    NO_QUORUM = 2
    SERVING = 3


@dataclass(frozen=True, slots=True)
class CheckResult:
    """The current member's health after a check, and the reason if it isn't serving."""

    health: Health
    failure: CallFailed | None = None


@dataclass(eq=False, slots=True)
class PendingCall:
    """A call in progress."""

    deadline: float
    raft_term: int = 0
    """The last known raft term when a read began. It is 0 for other calls, or if none was known."""
    began_at: float = field(default_factory=monotonic)
    thread: threading.Thread = field(default_factory=threading.current_thread)


@dataclass(slots=True)
class KnownCluster:
    """The facts that a client's transport and monitor have learned about their cluster."""

    follows_any_cluster: bool
    cluster_id: int = 0
    revision: int = 0
    """The highest revision in a response of that cluster. It stays 0 with `follows_any_cluster`, so
    that no revision is too low."""
    endpoints: set[Endpoint] = field(default_factory=set)
    """The endpoints at which that cluster has responded."""
    created_at: float = field(default_factory=lambda: SystemClock().wall())
    token: str | None = field(default=None, repr=False)
    readable_key: bytes = b""
    """The key of the last successful Range, or a watched key. Probes read this key."""
    written_key: bytes = b""
    """The key of the last write. Probes read this key if there is no `readable_key`."""

    def is_foreign(self, cluster_id: int | None) -> bool:
        """Whether `cluster_id` differs from the ID of the client's cluster. False if either ID is
        unknown."""
        return bool(self.cluster_id and cluster_id) and cluster_id != self.cluster_id

    def is_restored_at(self, endpoint: Endpoint, revision: int) -> bool:
        """Whether a foreign member has replaced the client's cluster through a restore.

        Snapshots don't record their cluster, so two signs must agree. The member has the address
        of a former member, and its revision was recently derived from the clock, as a restore does.
        No cluster reaches such a revision by writing."""
        seconds = self.created_at - RESTORE_AGE_SECONDS_MAX - REVISION_EPOCH_SECONDS
        is_raised = revision > max(self.revision, seconds * REVISIONS_PER_SECOND)
        return is_raised and endpoint in self.endpoints

    def note_response(self, endpoint: Endpoint, cluster_id: int | None, revision: int) -> None:
        if cluster_id == self.cluster_id and not self.follows_any_cluster:
            self.revision = max(self.revision, revision)
            if cluster_id:
                self.endpoints.add(endpoint)

    def probe(self) -> rpc_pb2.RangeRequest:
        """Return the request for a probe. It reads a key that the user is probably allowed to read,
        because members count denials as errors.

        A denied probe still proves a quorum, because a member checks permissions only after it has
        received the read index. The key is requested as a range, because etcd's leasing proxy
        answers reads of single keys from its cache."""
        key = (self.readable_key or self.written_key or b"\0")[:PROBE_KEY_BYTES_MAX]
        return rpc_pb2.RangeRequest(key=key, range_end=key + b"\0", count_only=True)


class Monitor:
    """Checks the current member in a thread, and moves the client if needed. Thread-safe."""

    def __init__(self, channels: Channels, known: KnownCluster) -> None:
        self.last = CheckResult(Health.NO_ANSWER)
        self.raft_term = 0
        """The term in the last response; 0 until there has been one."""
        self.is_token_rejected = False
        """Whether the last probe of the current member lacked a valid auth token."""
        self._channels = channels
        self._known = known
        self._reported_ids: set[int | None] = set()
        self._pending: set[PendingCall] = set()
        self._fresh_until: dict[int, float] = {}
        """The time until which `is_fresh` is true, in at most one entry. The key is the number of
        moves so far (`Channels.moves`), so the time no longer applies after the next move."""
        self._next_result = Inbox[CheckResult]()
        self._wakeups = Inbox[None]()
        self._is_requested = False
        self._checked_at = -math.inf
        self._search_at = 0.0
        self._idle_at = 0.0
        self._is_stopping = False
        # The lock is reentrant, because a finalizer may use it in a thread that already holds it.
        self._lock = threading.RLock()
        self._thread_token: object = None
        """An object that identifies the monitor's thread, or None. If an exception interrupts the
        start of a thread, its token isn't stored here, and that thread exits at once."""
        self._process = 0

    # For any thread

    @property
    def is_fresh(self) -> bool:
        """Whether the current member has shown a quorum within `FRESH_SECONDS`."""
        return monotonic() < self._fresh_until.get(self._channels.moves, 0.0)

    @property
    def has_callers(self) -> bool:
        """Whether a thread of the application is in a call."""
        return any(call.thread.name != THREAD_NAME for call in self._pending.copy())

    def confirm(self, moves: int) -> None:
        """Record that a member has shown that it has a quorum. `moves` is the value of
        `Channels.moves` when the request was sent; the record counts only until the client moves to
        another member."""
        self._fresh_until = {moves: monotonic() + FRESH_SECONDS}

    def begin(self, call: PendingCall) -> None:
        """Track a call until `end` is called. While the call is late, the member is checked
        regularly."""
        with self._lock:
            self._pending.add(call)
            self._start_thread()

    def end(self, call: PendingCall) -> None:
        self._pending.discard(call)

    def request_check(self) -> Inbox[CheckResult]:
        """Start a check unless one is running, and return the inbox for its result. Writes wait
        for that result."""
        with self._lock:
            self._fresh_until = {}
            self._is_requested = True
            self._wakeups.put(None)
            result = self._next_result
            if not self._start_thread():
                # No thread can probe while the interpreter exits. Assume that the member is
                # serving, so that exit handlers can still make calls.
                self._publish(CheckResult(Health.SERVING))
            return result

    async def check(self, deadline: float) -> CheckResult | None:
        """Request a check and return its result; None at the deadline. Raises `CallFailed` if the
        client is closed, and RuntimeError after an unsafe fork."""
        self._channels.require_open()
        call = PendingCall(deadline)
        try:
            self.begin(call)
            result = self.request_check()
            has_ended = await result.wait(deadline)
        finally:
            self.end(call)
        self._channels.require_open()
        return result.items[0] if has_ended else None

    def stop_if_idle(self) -> None:
        """Let the thread end as soon as there is no call."""
        self._is_stopping = True
        self._wakeups.put(None)

    def _start_thread(self) -> bool:
        """Start the monitor's thread if needed, and return whether it runs. It can't be started
        while the interpreter exits."""
        if sys.is_finalizing():
            return False
        self._idle_at = monotonic() + IDLE_SECONDS
        self._is_stopping = False
        if self._thread_token is None or self._process != os.getpid():  # uWSGI forks without hooks
            thread_token = object()
            with suppress(RuntimeError):
                in_thread(lambda: self._run(thread_token))
                self._process = os.getpid()
                self._thread_token = thread_token
        return self._thread_token is not None

    def _publish(self, result: CheckResult) -> None:
        with self._lock:
            self.last = result
            self._checked_at = monotonic()
            self._is_requested = False
            self._next_result.put(result)
            self._next_result = Inbox()

    # In the monitor's thread

    def _run(self, thread_token: object) -> None:
        while self._is_needed(thread_token):
            is_due = self._late_calls() and monotonic() >= self._checked_at + LATE_SECONDS
            if not (self._is_requested or is_due):
                self._wait()
                continue
            try:
                result = self._check()
            except Exception as error:  # usually, the client was closed during the check
                failure = CallFailed(Code.UNAVAILABLE, str(error), "", was_sent=False)
                result = CheckResult(Health.NO_ANSWER, failure)
            self._publish(result)
            # Pause after a failure, to limit the rate of new connections.
            if result.failure:
                threading.Event().wait(TICK_SECONDS)

    def _is_needed(self, thread_token: object) -> bool:
        with self._lock:
            is_idle = self._is_stopping or monotonic() >= self._idle_at
            has_work = self._is_requested or (self._pending and not self._channels.is_closed)
            if self._thread_token is thread_token and is_idle and not has_work:
                self._thread_token = None
            return self._thread_token is thread_token

    def _wait(self) -> None:
        run(self._wakeups.wait(monotonic() + TICK_SECONDS))
        self._wakeups.items.clear()

    def _late_calls(self) -> list[PendingCall]:
        late = []
        for call in self._pending.copy():
            # Remove expired calls, because an exception from a signal handler can skip `end`.
            if monotonic() > call.deadline:
                self.end(call)
            elif monotonic() >= call.began_at + LATE_SECONDS:
                late.append(call)
        return late

    def _check(self) -> CheckResult:
        """Run one check: probe the current member, and search and move if necessary."""
        channels = self._channels
        with ExitStack() as stack:

            def probe(stubs: Stubs, token: str | None = None) -> _Candidate:
                stack.callback(channels.release, stubs)
                seconds = max(PROBE_SECONDS, channels.config.connect_seconds)
                candidate = _Candidate(stubs, self._known, token, seconds, self._wakeups)
                return stack.enter_context(closing(candidate))

            moves = channels.moves
            # Send the auth token only to the current member. Other endpoints may be foreign, and
            # etcd may leave a call unanswered if its token is from another cluster.
            token = channels.config.token or self._known.token
            current = probe(channels.take(CurrentChannel.CONTROL), token)
            candidates = [current]
            self._wait_until_late(current)
            if self._needs_search(current):
                self._fresh_until = {}
                candidates += [probe(channels.take_new(e)) for e in channels.config.endpoints]
                self._search(candidates)
                # Give the current member more time, because the whole cluster may be slow.
                self._wait_until_late(current)
            self.is_token_rejected = current.is_token_rejected
            if token and _is_token_unanswered(candidates):
                self._known.token = None
            refused = self._refused(candidates)
            candidates = [candidate for candidate in candidates if candidate not in refused]
            if refused and _have_all_failed(candidates):
                endpoint = str(refused[0].stubs.endpoint)
                failure = CallFailed(Code.UNAVAILABLE, NOT_RESTORED, endpoint, was_sent=False)
                return CheckResult(Health.NO_ANSWER, failure)
            # The current member wins a tie, because it is first in the list.
            best = max(candidates, key=lambda candidate: candidate.health)
            if best is not current:
                self._move(best.stubs)
                moves += 1
            self._adopt_cluster(best)
            for candidate in candidates:
                self._known.note_response(candidate.stubs.endpoint, candidate.cluster_id, 0)
        if best.health is not Health.SERVING:
            return CheckResult(best.health, self._most_useful_error(candidates))
        self.confirm(moves)
        self.raft_term = best.raft_term or self.raft_term
        # Send late reads again after an election, because a follower of etcd 3.4 never answers a
        # read that was in progress when its leader stopped.
        if best is current and self._has_late_read_of_earlier_term():
            channels.restart_reads()
        return CheckResult(Health.SERVING)

    def _has_late_read_of_earlier_term(self) -> bool:
        return any(0 < call.raft_term < self.raft_term for call in self._late_calls())

    def _refused(self, candidates: list[_Candidate]) -> list[_Candidate]:
        """Return the foreign candidates that the client must not use."""
        refused = [candidate for candidate in candidates if candidate.is_foreign]
        if _have_all_failed([candidate for candidate in candidates if not candidate.is_foreign]):
            if self._known.follows_any_cluster:
                return []
            refused = [
                other
                for other in refused
                if not self._known.is_restored_at(other.stubs.endpoint, other.revision)
            ]
        for candidate in refused:
            if candidate.cluster_id not in self._reported_ids:
                self._reported_ids.add(candidate.cluster_id)
                log.warning(
                    "Not using %s: it has the cluster %x at revision %d, but this client has seen "
                    "the cluster %x at revision %d",
                    candidate.stubs.endpoint,
                    candidate.cluster_id,
                    candidate.revision,
                    self._known.cluster_id,
                    self._known.revision,
                )
        return refused

    def _move(self, stubs: Stubs) -> None:
        if stubs.endpoint == self._channels.endpoint:
            log.info("Reconnecting to %s", stubs.endpoint)
        else:
            log.info("Moving from %s to %s", self._channels.endpoint, stubs.endpoint)
        self._channels.move(stubs)

    def _adopt_cluster(self, chosen: _Candidate) -> None:
        known = self._known
        if chosen.is_foreign:
            log.warning(
                "No member of the cluster %x answers; continuing with the cluster %x at %s. "
                "Unless the cluster was restored, check the endpoints and restart this program",
                known.cluster_id,
                chosen.cluster_id,
                chosen.stubs.endpoint,
            )
            known.token = None
        known.cluster_id = chosen.cluster_id or known.cluster_id
        known.note_response(chosen.stubs.endpoint, chosen.cluster_id, chosen.revision)

    def _wait_until_late(self, candidate: _Candidate) -> None:
        late_at = monotonic() + PROBE_LATE_SECONDS
        while not candidate.has_result and monotonic() < late_at:
            self._wait()
            candidate.poll()

    def _needs_search(self, current: _Candidate) -> bool:
        if current.is_foreign:
            return True
        # Search less often while there is no leader, because each search opens connections.
        if current.health is Health.NO_QUORUM:
            return monotonic() >= self._search_at
        return current.health is not Health.SERVING

    def _search(self, candidates: list[_Candidate]) -> None:
        """Probe until a member of the known cluster is serving, or until none is likely to be."""
        give_up_at = monotonic() + SEARCH_SECONDS
        while self._pending or not self._is_stopping:
            self._wait()
            for candidate in candidates:
                candidate.poll()
            own = [candidate for candidate in candidates if not candidate.is_foreign]
            health = max((candidate.health for candidate in own), default=Health.NO_ANSWER)
            if health is Health.SERVING:
                return
            if all(candidate.has_result for candidate in candidates):
                break
            # If only a learner and a foreign member have responded, keep waiting. A learner reports
            # no cluster ID, so only the remaining members can show that our cluster still exists.
            may_be_restored = health is Health.LEARNER and own != candidates
            if health > Health.NO_ANSWER and monotonic() >= give_up_at and not may_be_restored:
                break
        self._search_at = monotonic() + SEARCH_SECONDS

    def _most_useful_error(self, candidates: list[_Candidate]) -> CallFailed:
        """Choose the most useful error: a missing quorum, a TLS problem, or a failed connection."""
        for candidate in candidates:
            if candidate.health is Health.NO_QUORUM:
                return candidate.failure
        by_endpoint = {candidate.stubs.endpoint: candidate.failure for candidate in candidates}
        failures = [
            explained(self._channels.config, endpoint, failure)
            for endpoint, failure in by_endpoint.items()
        ]
        tls_failures = [failure for failure in failures if isinstance(failure, TlsFailed)]
        if tls_failures:
            first = tls_failures[0]
            # If a member has responded before, the client's certificate is probably fine. A proxy
            # that can't reach its member can look like a server that rejects the certificate.
            is_in_doubt = first.message == CLIENT_REJECTED and self.raft_term > 0
            first.affects_all = len(tls_failures) == len(failures) and not is_in_doubt
            return first
        are_alike = len({failure.reason for failure in failures}) == 1
        if are_alike and failures[0].message.startswith(NO_CONNECTION):
            tried = ", ".join(sorted(map(str, by_endpoint)))
            return CallFailed(Code.UNAVAILABLE, failures[0].message, tried, was_sent=False)
        voter_failures = [failure for failure in failures if failure.message != NOT_FOR_LEARNER]
        return (voter_failures or failures)[-1]


def _is_token_unanswered(candidates: list[_Candidate]) -> bool:
    """Whether the current member, the first candidate, answers only calls without the auth token.

    etcd holds a call until it has applied the Raft entry that issued the call's token. A restored
    cluster begins a new log, so it may never reach the index of an older token."""
    current, *others = candidates
    is_identified = current.cluster_id is not None
    serving = [other.stubs.endpoint for other in others if other.health is Health.SERVING]
    return (
        is_identified and current.health is Health.NO_ANSWER and current.stubs.endpoint in serving
    )


def _have_all_failed(candidates: list[_Candidate]) -> bool:
    """Whether each candidate has failed without reporting a cluster ID."""
    return all(
        candidate.has_result and not candidate.cluster_id and candidate.health < Health.NO_QUORUM
        for candidate in candidates
    )


class _Candidate:
    """A member that is probed through one channel during a check.

    A late or failed probe is sent again, because a follower may have forwarded it to a leader that
    has failed. Only a successful probe returns the member's cluster ID. So if a probe is refused or
    late, the ID is requested separately, with `IDENTIFY`."""

    def __init__(
        self,
        stubs: Stubs,
        known: KnownCluster,
        token: str | None,
        timeout_seconds: float,
        wakeups: Inbox[None],
    ) -> None:
        self.stubs = stubs
        self.failure = no_answer(str(stubs.endpoint))
        self.raft_term = 0
        self.revision = 0
        self.cluster_id = None if known.cluster_id else 0
        """The member's cluster ID. None until it arrives; 0 if it isn't needed, or if the member
        doesn't report it."""
        self.is_token_rejected = False
        self._known = known
        self._revision_seen = known.revision
        """The client's revision before the first probe. Other calls may overtake a probe."""
        self._has_caught_up = False
        """Whether a probe has shown that the member has applied all earlier writes."""
        self._is_revision_current = False
        """Whether `revision` was read after the member had caught up."""
        self._metadata = (*REQUIRE_LEADER, ("token", token)) if token else REQUIRE_LEADER
        self._timeout_seconds = timeout_seconds
        self._wakeups = wakeups
        self._probe_health: Health | None = None
        self._probes: list[Any] = []
        self._identification: Any = None
        self._send()

    @property
    def health(self) -> Health:
        if self._probe_health is None or self.cluster_id is None:
            return Health.NO_ANSWER
        return self._probe_health

    @property
    def has_result(self) -> bool:
        """Whether `health` is known: a probe has ended, and the cluster ID has arrived if it is
        needed."""
        if self._probe_health is None:
            return False
        return self._probe_health is Health.NO_ANSWER or self.cluster_id is not None

    @property
    def is_foreign(self) -> bool:
        is_behind = self._is_revision_current and 0 < self.revision < self._revision_seen
        return is_behind or self._known.is_foreign(self.cluster_id)

    def poll(self) -> None:
        """Record the results that have arrived, and send the requests that are due."""
        if self.cluster_id is None and self._identification and self._identification.done():
            self._record_identification()
        for probe in [*self._probes]:
            if probe.done() and self._probe_health is not Health.SERVING:
                self._probes.remove(probe)
                self._record(probe)
        is_late = monotonic() >= self._sent_at + PROBE_LATE_SECONDS
        if is_late and self._probe_health is not Health.SERVING:
            self._send()
        has_answered = self._probe_health not in (None, Health.NO_ANSWER)
        if self.cluster_id is None and not self._identification and (has_answered or is_late):
            self._is_revision_current = self._has_caught_up
            self._identification = self._start(self.stubs.kv.Txn, IDENTIFY, ())

    def close(self) -> None:
        for probe in self._probes:
            probe.cancel()
        if self._identification:
            self._identification.cancel()

    def _send(self) -> None:
        self._sent_at = monotonic()
        self._probes.append(self._start(self.stubs.kv.Range, self._known.probe(), self._metadata))

    def _start(self, method: Any, request: Any, metadata: object) -> Any:
        call = method.future(request, self._timeout_seconds, metadata)
        call.add_done_callback(lambda _: self._wakeups.put(None))
        return call

    def _record(self, probe: Any) -> None:
        failure = failure_of(probe, str(self.stubs.endpoint))
        if failure is None:
            header = probe.result().header
            self._probe_health = Health.SERVING
            self.raft_term = header.raft_term
            self.cluster_id = header.cluster_id
            self.revision = header.revision
            self._is_revision_current = True
        elif not is_member_at_fault(failure):  # a denial, or the CORRUPT alarm
            self._probe_health = Health.SERVING
            self._has_caught_up = isinstance(failure, Denied)
            self.is_token_rejected = is_token_expired(failure)
        elif failure.code is not Code.DEADLINE_EXCEEDED:
            self.failure = failure
            if failure.message == NOT_FOR_LEARNER:
                self._probe_health = Health.LEARNER
            elif failure.message.startswith("etcdserver: "):
                self._probe_health = Health.NO_QUORUM
            else:
                self._probe_health = Health.NO_ANSWER
        elif self._probe_health is None:
            self._probe_health = Health.NO_ANSWER

    def _record_identification(self) -> None:
        failure = failure_of(self._identification, str(self.stubs.endpoint))
        if failure is None:
            header = self._identification.result().header
            self.cluster_id = header.cluster_id
            self.revision = header.revision
        elif is_unreachable(failure) or failure.code is Code.DEADLINE_EXCEEDED:
            self._probe_health = Health.NO_ANSWER
        else:
            self.cluster_id = 0
        self._identification = None
