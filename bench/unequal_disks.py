"""Three members of which one has a slower disk: latency at a fixed rate, and the pause after a
member is killed.

Calls are sent at random times, without waiting for earlier responses. Clients that wait would slow
down to the pace of the slowest member, and hide how far it falls behind. strace delays the syncs.
"""

from __future__ import annotations

import math
import os
import random
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

import grpc

from bench.clients import KEY, percentile
from bench.clusters import Cluster, WrongResult
from bench.ratios import Rounds, in_turn, table
from kvserver.proto import rpc_pb2 as rpc
from kvserver.testing.process import form_cluster, start_together
from tests.support.grpc_stubs import KVStub
from tests.support.members.servers import ETCD, KEYDECK, ServerProcess
from tests.support.programs.tools import system_program

LEADER = "the leader"
FAST_FOLLOWER = "the fast follower"
SLOW_FOLLOWER = "the slow follower"
SYNC_DELAYS_MS = {LEADER: 2, FAST_FOLLOWER: 2, SLOW_FOLLOWER: 20}
SYNC_CALLS = "fsync,fdatasync,pwritev2"
PUTS_PER_SECOND = 200
"""The rate in the whole cluster. There are as many gets."""
LOAD_SECONDS = 4.0
SETTLE_SECONDS = 1.0
"""The load continues for this long before the kill, so that the kill fails no measured call."""
CALL_SECONDS_MAX = 30.0
VALUE = bytes(256)


@dataclass
class Call:
    member: str
    method: str
    sent_at: float
    answered_at: float = math.inf
    """Remains infinite if the call fails."""

    def end(self, future: grpc.Future) -> None:
        if future.code() is grpc.StatusCode.OK:
            self.answered_at = time.monotonic()


def compare(rounds: int, scale: float) -> str:
    """Measure with `scale` times `LOAD_SECONDS` before each kill, and return the table."""
    medians: defaultdict[str, Rounds] = defaultdict(Rounds)
    p99s: defaultdict[str, Rounds] = defaultdict(Rounds)
    pauses: defaultdict[str, Rounds] = defaultdict(Rounds)
    for number in range(rounds):
        for kind in in_turn(number):
            calls = []
            for victim in (FAST_FOLLOWER, LEADER):
                with running_members(kind) as members:
                    measured, pause_seconds = measure(members, LOAD_SECONDS * scale, victim)
                calls += measured
                pauses[f"pause after {victim} is killed"].add(kind, pause_seconds)
            for name, seconds in _latencies(calls).items():
                medians[name].add(kind, percentile(seconds, 0.5))
                p99s[name].add(kind, percentile(seconds, 0.99))
    rows = []
    for name, values in medians.items():
        p99_cells = [_milliseconds(p99s[name].median(kind)) for kind in (ETCD, KEYDECK)]
        rows.append([name, *_cells(values), *p99_cells])
    rows += [[name, *_cells(values), "", ""] for name, values in pauses.items()]
    return table(["", "etcd", "Keydeck", "time ratio ↓", "p99: etcd", "Keydeck"], rows)


def _latencies(calls: Sequence[Call]) -> dict[str, list[float]]:
    """Return the seconds that the calls took, by the name of their row in the table."""
    latencies: dict[str, list[float]] = {}
    for method in ("put", "get"):
        for member in SYNC_DELAYS_MS:
            chosen = [call for call in calls if (call.method, call.member) == (method, member)]
            latencies[f"{method} at {member}"] = [c.answered_at - c.sent_at for c in chosen]
    return latencies


def _cells(values: Rounds) -> list[str]:
    times = [_milliseconds(values.in_median_round(kind)) for kind in (ETCD, KEYDECK)]
    return [*times, values.ratio()]


def _milliseconds(seconds: float) -> str:
    return "failed" if math.isinf(seconds) else f"{seconds * 1e3:,.1f} ms"


@contextmanager
def running_members(kind: str) -> Iterator[dict[str, ServerProcess]]:
    """Run an empty cluster without TLS. Yields its members by the names in `SYNC_DELAYS_MS`."""
    with ExitStack() as stack:
        directory = stack.enter_context(tempfile.TemporaryDirectory())
        cluster = Cluster(kind, Path(directory, kind), has_tls=False)
        members = {name: cluster.new_member() for name in SYNC_DELAYS_MS}
        for name, member in members.items():
            member.command = [*_delaying_syncs(SYNC_DELAYS_MS[name]), *member.command]
            stack.callback(member.kill)
        form_cluster(cluster.members)
        start_together(cluster.members)
        with members[LEADER].client() as wanted, cluster.leader().client() as current:
            current.move_leader(wanted.status().header.member_id)
        yield members


def _delaying_syncs(milliseconds: int) -> list[str]:
    """The start of a command that runs a program with slower syncs. With `-D`, the program keeps
    the process ID, so it can be killed."""
    strace = [system_program("strace"), "-D", "-f", "--seccomp-bpf", "-o", os.devnull]
    delay = f"inject={SYNC_CALLS}:delay_exit={milliseconds * 1000}"
    return [*strace, "-e", f"trace={SYNC_CALLS}", "-e", delay]


def measure(
    members: dict[str, ServerProcess], seconds: float, victim: str
) -> tuple[list[Call], float]:
    """Send calls to all members for `seconds`, and later kill `victim`. Return these calls, and the
    seconds from the kill until each other member has answered a new put.

    Raises `WrongResult` if the writes don't resume."""
    with ExitStack() as stack:
        stubs = {name: KVStub(stack.enter_context(m.channel())) for name, m in members.items()}
        for stub in stubs.values():
            stub.Put(rpc.PutRequest(key=KEY), timeout=CALL_SECONDS_MAX)
        measured = list(_send(stubs, seconds))
        list(_send(stubs, SETTLE_SECONDS))
        del stubs[victim]
        killed_at = time.monotonic()
        members[victim].kill()
        puts: dict[str, list[Call]] = {name: [] for name in stubs}
        for call in _send(stubs, CALL_SECONDS_MAX):
            if call.method == "put":
                puts[call.member].append(call)
            resumed_at = max(map(_first_answer, puts.values()))
            if resumed_at < math.inf:
                return measured, resumed_at - killed_at
    raise WrongResult(f"Writes didn't resume after {victim} was killed.")


def _first_answer(calls: Sequence[Call]) -> float:
    return min((call.answered_at for call in calls), default=math.inf)


def _send(stubs: dict[str, KVStub], seconds: float) -> Iterator[Call]:
    """Send puts and gets to random members, at random times. Yields each call when it is sent."""
    rng = random.Random(0)
    due = time.monotonic()
    end = due + seconds
    while due < end:
        time.sleep(max(due - time.monotonic(), 0))
        call = Call(rng.choice(list(stubs)), rng.choice(("put", "get")), time.monotonic())
        stub = stubs[call.member]
        if call.method == "put":
            future = stub.Put.future(rpc.PutRequest(key=KEY, value=VALUE), CALL_SECONDS_MAX)
        else:
            future = stub.Range.future(rpc.RangeRequest(key=KEY), CALL_SECONDS_MAX)
        future.add_done_callback(call.end)
        yield call
        due += rng.expovariate(2 * PUTS_PER_SECOND)
