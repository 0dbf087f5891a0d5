"""Runs a chaos round: apply load, inject faults, repair the cluster, and check the recorded
history."""

from __future__ import annotations

import itertools
import json
import random
import threading
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from time import monotonic
from typing import TypeVar

import grpc

from kvserver.proto import rpc_pb2 as rpc
from tests.support.chaos.cluster import ChaosCluster, ChaosMember
from tests.support.chaos.faults import FaultContext, FullDisk
from tests.support.chaos.leases import LESSOR, LeaseClient, LeaseList
from tests.support.chaos.load import READS, Caller, CallHistory, Client, start_clients
from tests.support.chaos.plan import Planned
from tests.support.chaos.slow_watches import overtake_slow_watches
from tests.support.chaos.verdict import Evidence, Verdict, check_round
from tests.support.chaos.watching import ResumingWatch, read_log, start_watches
from tests.support.members.servers import wait_until
from tests.support.models.linearizability import Operation, Start

WARM_OPERATIONS = 60
MORE_SUCCESSES = 3
"""The number of calls that each client must complete after the repair."""
SERVE_SECONDS_MAX = 120.0
CLIENT_SECONDS_MAX = 60.0
RESTARTS_MAX = 3
"""How often a member is restarted if it exits after all faults have ended."""
AFTER_SECONDS = 0.5
"""The load continues for this long after the last fault, which may have late effects."""
SLOW_WATCHES_CHANCE = 0.5
"""Probability that a round begins with slow watches. Their compaction removes most of the history,
which leaves little for a compaction within the round."""
UNRESOLVED_SECONDS_MAX = 60.0
"""After this time a call of unknown outcome can no longer take effect."""
EVERYTHING = (b"\0", b"\0")
T = TypeVar("T")


@dataclass
class RoundResult:
    number: int
    plan: Sequence[Planned]
    operations: int = 0
    unknown: int = 0
    unknown_that_happened: int = 0
    revision: int = 0
    seconds: float = 0.0
    failover_seconds: float | None = None
    """Time from the loss of a leader to the next acknowledged write, if that is the only fault."""
    write_gap_seconds: float | None = None
    """The longest time without an acknowledged write around a SIGTERM to the leader."""
    violations: list[str] = field(default_factory=list)
    notes: list[tuple[float, str]] = field(default_factory=list)
    evidence: Evidence | None = None

    def __str__(self) -> str:
        faults = ", ".join(str(planned) for planned in self.plan) or "nothing"
        text = (
            f"round {self.number}: {faults}: {self.operations} operations, {self.unknown} unknown "
            f"of which {self.unknown_that_happened} happened, revision {self.revision}"
        )
        if self.failover_seconds is not None:
            text += f", failover {self.failover_seconds:.2f} s"
        if self.write_gap_seconds is not None:
            text += f", write gap {self.write_gap_seconds:.2f} s"
        end = f"{len(self.violations)} VIOLATIONS" if self.violations else "good"
        return f"{text}, {self.seconds:.1f} s: {end}"


class Rounds:
    """Runs rounds on one cluster. Calls with an unknown outcome are carried over to the next
    round."""

    def __init__(self, cluster: ChaosCluster, seed: int) -> None:
        self.cluster = cluster
        self.history = CallHistory()
        self._seed = seed
        self._number = 0
        self._unresolved: list[Operation] = []
        self._ended_leases: frozenset[int] = frozenset()

    def run(self, plan: Sequence[Planned], number: int) -> RoundResult:
        self._number = number
        result = RoundResult(number, plan)
        began = monotonic()
        try:
            self._run(plan, result)
        except (AssertionError, grpc.RpcError) as error:
            result.violations.append(f"the round could not be completed: {error}")
        for member in self.cluster.members:
            result.violations.extend(_logged_failures(member, result))
        result.seconds = monotonic() - began
        return result

    def _run(self, plan: Sequence[Planned], result: RoundResult) -> None:
        seed = self._seed * 1000 + self._number
        rng = random.Random(seed)
        if rng.random() < SLOW_WATCHES_CHANCE:
            result.violations.extend(overtake_slow_watches(self.cluster.members))
        start = self._start()
        context = FaultContext(self.cluster, self.history, rng, start.revision)
        result.notes = context.notes
        stopping, watching = threading.Event(), threading.Event()
        clients = start_clients(self.cluster, self.history, seed, stopping)
        lease_client = LeaseClient(
            Caller(f"lease_client.{seed}", self.cluster, self.history, random.Random(seed + 7)),
            stopping,
        )
        lease_client.start()
        watches = start_watches(self.cluster, self.history, seed, start.revision + 1, watching)
        try:
            self._inject_faults(context, plan)
            self._recover(clients, result)
        finally:
            self.cluster.repair()
            stopping.set()
            for thread in (*clients, lease_client):
                thread.join(CLIENT_SECONDS_MAX)
            if any(thread.is_alive() for thread in (*clients, lease_client)):
                watching.set()
        try:
            last = self._final_reads()
            leases = {member.label: self._leases(member) for member in self.cluster.members}
            self._wait_for(lambda: all(w.seen >= last for w in watches), "watches have seen all")
        finally:
            watching.set()
            for watch in watches:
                watch.join(CLIENT_SECONDS_MAX)
        # Leases may have expired while the watches caught up, and the watches may have shown it.
        self._check(
            result, context, start, (last, self._final_reads()), watches, lease_client, leases
        )

    def _start(self) -> Start:
        """Read the state at the start of a round. All later changes have higher revisions."""
        kv = self.cluster.members[0].kv
        answer = self._retry(partial(kv.Range, _read_all(), timeout=CLIENT_SECONDS_MAX))
        return Start(int(answer.header.revision), list(answer.kvs))

    def _inject_faults(self, context: FaultContext, plan: Sequence[Planned]) -> None:
        warm = self.history.acknowledged + WARM_OPERATIONS
        self._wait_for(lambda: self.history.acknowledged >= warm, "some calls before the faults")
        agenda: list[tuple[float, Callable[[FaultContext], None]]] = []
        for planned in plan:
            agenda.append((planned.begins, planned.fault.begin))
            agenda.append((planned.ends, planned.fault.end))
        began = monotonic()
        for moment, step in sorted(agenda, key=lambda item: item[0]):
            context.wait(began + moment - monotonic())
            step(context)
        context.wait(AFTER_SECONDS)

    def _recover(self, clients: Sequence[Client], result: RoundResult) -> None:
        """Check liveness: after the repair, every member must serve and every client must succeed.

        A member that a fault was meant to stop may exit late, and is restarted. No other may exit.
        """
        may_end = {
            m
            for planned in result.plan
            for m in planned.fault.targets
            if planned.fault.may_end_process
        }
        starts_max = {member: member.start_count + RESTARTS_MAX for member in self.cluster.members}

        def serves(member: ChaosMember) -> bool:
            if not member.process.running() and member in may_end:
                assert member.start_count < starts_max[member], (
                    f"{member.label} does not start again: {_why_ended(member)}"
                )
                member.spawn()
            assert member.process.running(), f"{member.label} ended: {member.process.log(3000)}"
            return member.serves()

        for member in self.cluster.members:
            assert member.process.running() or member in may_end, (
                f"{member.label} ended by itself: {member.process.log(3000)}"
            )
        self.cluster.repair()
        for member in self.cluster.members:
            self._wait_for(partial(serves, member), f"{member.label} serves again")
        goals = [(client, client.succeeded + MORE_SUCCESSES) for client in clients]
        self._wait_for(
            lambda: all(client.succeeded >= goal for client, goal in goals), "every client succeeds"
        )

    def _final_reads(self) -> int:
        """Read all keys through each member; returns the highest revision."""
        last = 0
        for member in self.cluster.members:
            invoked = self.history.now()
            kv = member.kv
            answer = self._retry(partial(kv.Range, _read_all(), timeout=CLIENT_SECONDS_MAX))
            completed = self.history.now()
            self.history.add(
                Operation("last", member.label, _read_all(), invoked, completed, answer)
            )
            last = max(last, int(answer.header.revision))
        return last

    def _check(
        self,
        result: RoundResult,
        context: FaultContext,
        start: Start,
        shown_and_last: tuple[int, int],
        watches: Sequence[ResumingWatch],
        lease_client: LeaseClient,
        leases: Mapping[str, LeaseList],
    ) -> None:
        shown, last = shown_and_last
        operations = self.history.take()
        everything = [*self._unresolved, *operations]
        logs = {
            member.label: self._retry(
                partial(read_log, member.stubs(), start.revision + 1, last, CLIENT_SECONDS_MAX)
            )
            for member in self.cluster.members
        }
        hashes = {member.label: self._hash(member, last) for member in self.cluster.members}
        evidence = Evidence(
            start,
            shown,
            last,
            everything,
            logs,
            hashes,
            watches,
            lease_client,
            leases,
            self._ended_leases,
        )
        verdict: Verdict = check_round(evidence)
        self._ended_leases = evidence.ended_leases | verdict.ended_leases
        result.evidence = evidence
        result.violations.extend(verdict.violations)
        result.operations = len(operations)
        result.unknown = sum(operation.is_unknown for operation in everything)
        result.unknown_that_happened = verdict.unknown_that_happened
        result.revision = last
        if len(result.plan) == 1:
            result.failover_seconds = _failover(context, operations)
            result.write_gap_seconds = _write_gap(context, operations)
        # A lease can expire at any later time, because outages and new leaders prolong it.
        horizon = self.history.now() - UNRESOLVED_SECONDS_MAX
        self._unresolved = [
            operation
            for operation in everything
            if operation.is_unknown and (operation.invoked > horizon or operation.client == LESSOR)
        ]

    def _leases(self, member: ChaosMember) -> LeaseList:
        """List a member's leases. Call it after a linearizable read, so that the list is up to
        date."""
        request = rpc.LeaseLeasesRequest()
        answer = self._retry(lambda: member.lease.LeaseLeases(request, timeout=CLIENT_SECONDS_MAX))
        return LeaseList(frozenset(lease.ID for lease in answer.leases), self.history.now())

    def _hash(self, member: ChaosMember, revision: int) -> int:
        """Return a member's HashKV. Call it after reading the member's events up to `revision`."""
        return int(self._retry(lambda: member.hash_kv(revision))[0])

    def _retry(self, read: Callable[[], T]) -> T:
        """Retry a read that the checks need until it succeeds, because the machine may be busy."""
        found: list[T] = []

        def is_done() -> bool:
            with suppress(grpc.RpcError):
                found.append(read())
            return bool(found)

        self._wait_for(is_done, "a read is answered")
        return found[0]

    def _wait_for(self, condition: Callable[[], bool], what: str) -> None:
        wait_until(condition, SERVE_SECONDS_MAX, what)


def _why_ended(member: ChaosMember) -> str:
    """Return the last fatal message in the member's log, or else the end of the log."""
    log = member.process.log()
    fatal = [line for line in log.splitlines() if line[:16] == '{"level":"fatal"']
    return str(json.loads(fatal[-1])["msg"]) if fatal else log


def _logged_failures(member: ChaosMember, result: RoundResult) -> list[str]:
    """Return the fatal messages and tracebacks in a member's log that no fault explains."""
    has_full_disk = any(
        isinstance(planned.fault, FullDisk) and member in planned.fault.targets
        for planned in result.plan
    )
    found = []
    for line in member.new_log_lines():
        is_fatal = '"level":"fatal"' in line or '"level":"panic"' in line
        if "Traceback" in line or (is_fatal and not has_full_disk):
            found.append(f"{member.label} logged: {line}")
    return found


def _read_all() -> rpc.RangeRequest:
    key, end = EVERYTHING
    return rpc.RangeRequest(key=key, range_end=end)


def _acknowledged_writes(operations: Sequence[Operation]) -> list[Operation]:
    return [
        operation
        for operation in operations
        if operation.is_acknowledged
        and not isinstance(operation.request, READS)
        and operation.has_changed
    ]


def _failover(context: FaultContext, operations: Sequence[Operation]) -> float | None:
    if len(context.leader_losses) != 1:
        return None
    (lost,) = context.leader_losses
    later = [e.completed for e in _acknowledged_writes(operations) if e.invoked > lost]
    return min((moment for moment in later if moment is not None), default=lost) - lost


def _write_gap(context: FaultContext, operations: Sequence[Operation]) -> float | None:
    if len(context.leader_terminations) != 1:
        return None
    (terminated_at,) = context.leader_terminations
    moments = sorted(e.completed or 0 for e in _acknowledged_writes(operations))
    near = [moment for moment in moments if terminated_at - 0.5 < moment < terminated_at + 5]
    return max((b - a for a, b in itertools.pairwise(near)), default=0.0)
