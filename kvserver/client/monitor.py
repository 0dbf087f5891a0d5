"""Chooses the member that a client uses.

The monitor probes the current member with a linearizable read. If that fails or is late, it probes
all endpoints on new channels, which also resolves their names and reads the certificates again. It
moves the client if one of them does better than the current member.

A check runs only when a call is late, fails or is cancelled, when a write needs one, and while a
watch is idle. A client without calls sends nothing and has no thread."""

from __future__ import annotations

import math
import os
import sys
import threading
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, field
from enum import IntEnum
from typing import Any

from kvserver.client.channels import Channels, Current
from kvserver.client.errors import (
    CLIENT_REJECTED,
    NO_CONNECTION,
    NOT_FOR_LEARNER,
    CallFailed,
    TlsFailed,
    failure_of,
    is_member_at_fault,
    no_answer,
)
from kvserver.client.stubs import REQUIRE_LEADER, Stubs
from kvserver.client.tls import explained
from kvserver.client.waiting import IDLE_SECONDS, Inbox, in_thread, log, monotonic, run
from kvserver.errors import Code
from kvserver.proto import rpc_pb2

PROBE = rpc_pb2.RangeRequest(key=b"\0", count_only=True)
"""It is sent without an auth token. A denial proves a quorum too, because members check the
permission after confirming the read."""
LATE_SECONDS = 0.5
"""The age at which an unanswered call causes a check."""
PROBE_LATE_SECONDS = 0.5
"""The age at which an unanswered probe causes a search among all endpoints."""
PROBE_SECONDS = 5.0
"""The timeout of a probe, unless `connect_seconds` is longer."""
SEARCH_SECONDS = 2.0
"""Without a quorum: how long a search waits for silent members, and the time until the next one."""
FRESH_SECONDS = 3.0
"""For how long after a member has shown a quorum it gets writes without a probe."""
TICK_SECONDS = 0.1


class Health(IntEnum):
    """The result of a probe. A member with a higher value serves more kinds of requests."""

    NO_ANSWER = 0
    LEARNER = 1
    NO_QUORUM = 2
    SERVING = 3


@dataclass(frozen=True, slots=True)
class Result:
    """The current member's health after a check, and the reason if it isn't serving."""

    health: Health
    failure: CallFailed | None = None


@dataclass(eq=False, slots=True)
class Pending:
    """A call in progress."""

    deadline: float
    raft_term: int = 0
    """For a read: the last known term at its start, if any."""
    began_at: float = field(default_factory=monotonic)


class Monitor:
    """Checks the current member in a thread, and replaces it. Thread-safe."""

    def __init__(self, channels: Channels) -> None:
        self.last = Result(Health.NO_ANSWER)
        self.raft_term = 0
        """The term in the last response; 0 until there has been one."""
        self._channels = channels
        self._pending: set[Pending] = set()
        self._fresh_until: dict[int, float] = {}
        """At most one entry, whose key is the number of moves, so that a move invalidates it."""
        self._next_result = Inbox[Result]()
        self._wakeups = Inbox[None]()
        self._is_requested = False
        self._checked_at = -math.inf
        self._search_at = 0.0
        self._idle_at = 0.0
        self._is_stopping = False
        self._lock = threading.RLock()  # a finalizer may run while it is held
        self._runner: object = None
        """Identifies the thread. A thread whose start was interrupted has another value."""
        self._process = 0

    # For any thread

    @property
    def is_fresh(self) -> bool:
        """Whether the current member has shown a quorum within `FRESH_SECONDS`."""
        return monotonic() < self._fresh_until.get(self._channels.moves, 0.0)

    def confirm(self, moves: int) -> None:
        """Record that the member that was current after `moves` moves has shown a quorum."""
        self._fresh_until = {moves: monotonic() + FRESH_SECONDS}

    def begin(self, call: Pending) -> None:
        """Check the member for as long as this call is late, until `end`."""
        with self._lock:
            self._pending.add(call)
            self._start_thread()

    def end(self, call: Pending) -> None:
        self._pending.discard(call)

    def request_check(self) -> Inbox[Result]:
        """Start a check unless one is running, and return the inbox for its result. Writes wait
        for that result."""
        with self._lock:
            self._fresh_until = {}
            self._is_requested = True
            self._wakeups.put(None)
            result = self._next_result
            if not self._start_thread():  # let an exit handler make its calls without a probe
                self._publish(Result(Health.SERVING))
            return result

    async def check(self, deadline: float) -> Result | None:
        """Wait for a check; return None at the deadline. Raises like `Channels.require_open`."""
        self._channels.require_open()
        call = Pending(deadline)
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
        """Return whether the thread runs. It can't be started while the interpreter exits."""
        if sys.is_finalizing():
            return False
        self._idle_at = monotonic() + IDLE_SECONDS
        self._is_stopping = False
        if self._runner is None or self._process != os.getpid():  # uWSGI forks without hooks
            runner = object()
            with suppress(RuntimeError):
                in_thread(lambda: self._run(runner))
                self._process = os.getpid()
                self._runner = runner
        return self._runner is not None

    def _publish(self, result: Result) -> None:
        with self._lock:
            self.last = result
            self._checked_at = monotonic()
            self._is_requested = False
            self._next_result.put(result)
            self._next_result = Inbox()

    # In the monitor's thread

    def _run(self, runner: object) -> None:
        while self._is_needed(runner):
            is_due = self._late_calls() and monotonic() >= self._checked_at + LATE_SECONDS
            if not (self._is_requested or is_due):
                self._wait()
                continue
            try:
                result = self._check()
            except Exception as error:  # usually, the client was closed during the check
                failure = CallFailed(Code.UNAVAILABLE, str(error), "", was_sent=False)
                result = Result(Health.NO_ANSWER, failure)
            self._publish(result)
            if result.failure:  # limits the rate of new connections
                threading.Event().wait(TICK_SECONDS)

    def _is_needed(self, runner: object) -> bool:
        with self._lock:
            is_idle = self._is_stopping or monotonic() >= self._idle_at
            has_work = self._is_requested or (self._pending and not self._channels.is_closed)
            if self._runner is runner and is_idle and not has_work:
                self._runner = None
            return self._runner is runner

    def _wait(self) -> None:
        run(self._wakeups.wait(monotonic() + TICK_SECONDS))
        self._wakeups.items.clear()

    def _late_calls(self) -> list[Pending]:
        late = []
        for call in self._pending.copy():
            if monotonic() > call.deadline:  # a signal handler may have skipped its `end`
                self.end(call)
            elif monotonic() >= call.began_at + LATE_SECONDS:
                late.append(call)
        return late

    def _check(self) -> Result:
        channels = self._channels
        with ExitStack() as stack:

            def probe(stubs: Stubs) -> _Candidate:
                stack.callback(channels.release, stubs)
                seconds = max(PROBE_SECONDS, channels.config.connect_seconds)
                return stack.enter_context(closing(_Candidate(stubs, seconds, self._wakeups)))

            moves = channels.moves
            current = probe(channels.take(Current.CONTROL))
            candidates = [current]
            self._wait_until_late(current)
            if self._needs_search(current):
                self._fresh_until = {}
                candidates += [probe(channels.take_new(e)) for e in channels.config.endpoints]
                self._search(candidates)
                self._wait_until_late(current)  # a slow cluster is no reason to move
            best = max(candidates, key=lambda candidate: candidate.health)  # the first of equals
            if best is not current:
                log.info("Moving from %s to %s", current.stubs.endpoint, best.stubs.endpoint)
                channels.move(best.stubs)
                moves += 1
        if best.health is not Health.SERVING:
            return Result(best.health, self._explain(candidates))
        self.confirm(moves)
        self.raft_term = best.raft_term or self.raft_term
        # A follower of etcd 3.4 doesn't answer a read during which its leader has stopped.
        if best is current and any(0 < c.raft_term < self.raft_term for c in self._late_calls()):
            channels.restart_reads()
        return Result(Health.SERVING)

    def _wait_until_late(self, candidate: _Candidate) -> None:
        late_at = monotonic() + PROBE_LATE_SECONDS
        while not candidate.has_result and monotonic() < late_at:
            self._wait()
            candidate.poll()

    def _needs_search(self, current: _Candidate) -> bool:
        if current.health is Health.NO_QUORUM:  # spares a cluster without a leader the handshakes
            return monotonic() >= self._search_at
        return current.health is not Health.SERVING

    def _search(self, candidates: list[_Candidate]) -> None:
        """Probe until one candidate is serving, or until none is likely to be."""
        give_up_at = monotonic() + SEARCH_SECONDS
        while self._pending or not self._is_stopping:
            self._wait()
            for candidate in candidates:
                candidate.poll()
            health = max(candidate.health for candidate in candidates)
            if health is Health.SERVING:
                return
            if all(candidate.has_result for candidate in candidates):
                break
            if health > Health.NO_ANSWER and monotonic() >= give_up_at:
                break
        self._search_at = monotonic() + SEARCH_SECONDS

    def _explain(self, candidates: list[_Candidate]) -> CallFailed:
        """Choose the most useful error: a missing quorum, a TLS problem, or a failed connection."""
        for candidate in candidates:
            if candidate.health is Health.NO_QUORUM:
                return candidate.failure
        by_endpoint = {candidate.stubs.endpoint: candidate.failure for candidate in candidates}
        failures = [explained(self._channels.config, e, f) for e, f in by_endpoint.items()]
        if tls := [failure for failure in failures if isinstance(failure, TlsFailed)]:
            # If the certificate has worked before, this may be a proxy that can't reach its member.
            is_in_doubt = tls[0].message == CLIENT_REJECTED and self.raft_term > 0
            tls[0].affects_all = len(tls) == len(failures) and not is_in_doubt
            return tls[0]
        are_alike = len({failure.reason for failure in failures}) == 1
        if are_alike and failures[0].message.startswith(NO_CONNECTION):
            tried = ", ".join(sorted(map(str, by_endpoint)))
            return CallFailed(Code.UNAVAILABLE, failures[0].message, tried, was_sent=False)
        of_voters = [failure for failure in failures if failure.message != NOT_FOR_LEARNER]
        return (of_voters or failures)[-1]


class _Candidate:
    """The probes of one channel during a check. A new one follows a late or failed one, because a
    follower may have passed the earlier ones to a leader that has failed."""

    def __init__(self, stubs: Stubs, timeout_seconds: float, wakeups: Inbox[None]) -> None:
        self.stubs = stubs
        self.has_result = False
        self.health = Health.NO_ANSWER
        self.failure = no_answer(str(stubs.endpoint))
        self.raft_term = 0
        self._timeout_seconds = timeout_seconds
        self._wakeups = wakeups
        self._probes: list[Any] = []
        self._send()

    def poll(self) -> None:
        """Record the results that have arrived, and send another probe if one is due."""
        for probe in [*self._probes]:
            if probe.done() and self.health is not Health.SERVING:
                self._probes.remove(probe)
                self._record(probe)
        if self.health is not Health.SERVING and monotonic() >= self._sent_at + PROBE_LATE_SECONDS:
            self._send()

    def close(self) -> None:
        for probe in self._probes:
            probe.cancel()

    def _send(self) -> None:
        self._sent_at = monotonic()
        probe = self.stubs.kv.Range.future(PROBE, self._timeout_seconds, REQUIRE_LEADER)
        probe.add_done_callback(lambda _: self._wakeups.put(None))
        self._probes.append(probe)

    def _record(self, probe: Any) -> None:
        self.has_result = True
        failure = failure_of(probe, str(self.stubs.endpoint))
        if failure is None:
            self.health = Health.SERVING
            self.raft_term = probe.result().header.raft_term
        elif not is_member_at_fault(failure):  # a denial, or the CORRUPT alarm
            self.health = Health.SERVING
        elif failure.code is not Code.DEADLINE_EXCEEDED:
            self.failure = failure
            if failure.message == NOT_FOR_LEARNER:
                self.health = Health.LEARNER
            elif failure.message.startswith("etcdserver: "):
                self.health = Health.NO_QUORUM
            else:
                self.health = Health.NO_ANSWER
