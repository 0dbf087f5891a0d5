"""The main table: throughput and p99 latency as etcd's `benchmark` program measures them.

Each round starts new clusters of both servers, with mutual TLS and a watch that receives every
change. Each load then runs on one cluster directly after the other.
"""

from __future__ import annotations

import math
import operator
import subprocess
import tempfile
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from bench.clusters import RUN_SECONDS_MAX, Cluster, Report, WrongResult, running_cluster
from bench.ratios import Rounds, in_turn, table
from tests.support.members.servers import ETCD, KEYDECK, wait_until
from tests.support.programs.etcd_binaries import etcd_release

READ_KEY = "read"
VALUE_BYTES = 256
MARKER_KEY = "the-watch-has-caught-up"
CALLS_MIN = 100
"""With fewer calls, `benchmark` prints no 99th percentile."""


@dataclass(frozen=True)
class Setup:
    """The members of a cluster, and whether authentication is enabled."""

    voters: int = 3
    has_user: bool = False


@dataclass(frozen=True)
class Load:
    """One row of the table."""

    name: str
    command: str
    clients: int
    connections: int
    """The number of clients' connections to each member."""
    calls: int
    value_bytes: int = VALUE_BYTES

    def arguments(self, calls: int) -> list[str]:
        shape = [f"--clients={self.clients}", f"--conns={self.connections}", f"--total={calls}"]
        keys = ["--key-size=32", "--key-space-size=100000", f"--val-size={self.value_bytes}"]
        return [*self.command.split(), *shape, *(keys if self.writes else ())]

    @property
    def writes(self) -> bool:
        return not self.command.startswith("range")


LOADS = (
    Load("put, one client", "put", 1, 1, 1_500),
    Load("get, one client", f"range {READ_KEY}", 1, 1, 3_000),
    Load("put, 1000 clients", "put", 1000, 100, 20_000),
    Load("get, 1000 clients", f"range {READ_KEY}", 1000, 100, 30_000),
    Load("transaction of 16 puts, 32 clients", "txn-put --txn-ops=16", 32, 4, 2_000),
    Load("put of 8 kB, 32 clients", "put", 32, 4, 4_000, 8_000),
    Load("put of 200 kB, 4 clients", "put", 4, 4, 1_000, 200_000),
)


@dataclass
class Row:
    per_second: Rounds = field(default_factory=Rounds)
    p99_seconds: Rounds = field(default_factory=Rounds)
    member_cpu_seconds: Rounds = field(default_factory=Rounds)
    """For each call, of all members together."""
    leader_cpu_seconds: Rounds = field(default_factory=Rounds)
    leader_loop_cpu_seconds: Rounds = field(default_factory=Rounds)
    """For each call, of the leader's main thread, which runs Keydeck's event loop."""
    client_cpu_seconds: Rounds = field(default_factory=Rounds)


def compare(rounds: int, scale: float, setup: Setup) -> str:
    """Measure `LOADS` with `scale` times their number of calls, and return the table."""
    rows = measure_rounds(rounds, scale, setup, LOADS)
    headings = ["load", "etcd, calls/s", "Keydeck, calls/s", "throughput ratio ↑"]
    headings += ["etcd, p99", "Keydeck, p99", "p99 ratio ↓", "µs per call: etcd, Keydeck, client"]
    return table(headings, ([name, *cells(row)] for name, row in rows.items()))


def measure_rounds(
    rounds: int, scale: float, setup: Setup, loads: Sequence[Load]
) -> dict[str, Row]:
    """Measure each of `loads` once per round and server. Return the results by the load's name."""
    rows: defaultdict[str, Row] = defaultdict(Row)
    for number in range(rounds):
        with ExitStack() as stack:
            watches = [stack.enter_context(watched_cluster(k, setup)) for k in in_turn(number)]
            for load in loads:
                for watch in watches:
                    measure(watch, load, math.ceil(load.calls * scale), rows[load.name])
    return rows


def cells(row: Row) -> list[str]:
    cpu = [*map(row.member_cpu_seconds.median, (ETCD, KEYDECK))]
    cpu.append(row.client_cpu_seconds.median(KEYDECK))
    return [
        *(f"{row.per_second.in_median_round(kind):,.0f}" for kind in (ETCD, KEYDECK)),
        row.per_second.ratio(),
        *(f"{row.p99_seconds.in_median_round(kind) * 1e3:.1f} ms" for kind in (ETCD, KEYDECK)),
        row.p99_seconds.ratio(),
        ", ".join(f"{seconds * 1e6:.0f}" for seconds in cpu),
    ]


def measure(watch: Watch, load: Load, calls: int, row: Row) -> None:
    """Run `load` and add the result to `row`. A short run before it warms the servers up, and shows
    how much processor time connecting takes."""
    kind = watch.cluster.kind
    connecting = run_checked(watch, load, CALLS_MIN)
    report = run_checked(watch, load, CALLS_MIN + calls)
    row.per_second.add(kind, report.per_second)
    row.p99_seconds.add(kind, report.p99_seconds)
    members = list(map(operator.sub, report.member_cpu_seconds, connecting.member_cpu_seconds))
    client = report.client_cpu_seconds - connecting.client_cpu_seconds
    row.member_cpu_seconds.add(kind, sum(members) / calls)
    leader = watch.cluster.members.index(watch.cluster.leader())
    loop = report.main_thread_cpu_seconds[leader] - connecting.main_thread_cpu_seconds[leader]
    row.leader_cpu_seconds.add(kind, members[leader] / calls)
    row.leader_loop_cpu_seconds.add(kind, loop / calls)
    row.client_cpu_seconds.add(kind, client / calls)


def run_checked(watch: Watch, load: Load, calls: int) -> Report:
    """Run `load`. Raises WrongResult unless each write has made one revision."""
    cluster = watch.cluster
    revision = watch.catch_up()
    report = cluster.benchmark(*load.arguments(calls))
    written = watch.catch_up() - revision - 1
    if written != calls * load.writes:
        raise WrongResult(f"{load.name}: {calls} calls made {written} revisions in {cluster.kind}")
    return report


@dataclass
class Watch:
    """An etcdctl that watches all keys of a cluster."""

    cluster: Cluster
    markers: Path
    """A file with one line for each change of `MARKER_KEY` that the watch has received."""
    markers_put: int = 0

    def catch_up(self) -> int:
        """Put `MARKER_KEY`, wait until the watch has received it, and return its revision."""
        with self.cluster.client() as client:
            revision = client.put(MARKER_KEY, "\n").header.revision  # grep reads lines
        self.markers_put += 1
        wait_until(
            lambda: self.markers.read_bytes().count(b"\n") == self.markers_put,
            RUN_SECONDS_MAX,
            f"the watch of {self.cluster.kind} receives all changes",
        )
        return revision


@contextmanager
def watched_cluster(kind: str, setup: Setup) -> Iterator[Watch]:
    """Run a cluster with a watch at its leader, which is the busiest member."""
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        cluster = stack.enter_context(running_cluster(kind, directory / kind, setup.voters))
        with cluster.client() as client:
            client.put(READ_KEY, bytes(VALUE_BYTES))
        if setup.has_user:
            cluster.enable_auth()
        markers = directory / "markers"
        watch = [etcd_release().etcdctl, *cluster.client_flags([cluster.leader()]), "watch"]
        watch += ["--prefix", "", "--rev=1", "--write-out=protobuf"]
        etcdctl = stack.enter_context(subprocess.Popen(watch, stdout=subprocess.PIPE))
        search = ["grep", "--line-buffered", "--only-matching", "--text", "-F", MARKER_KEY]
        output = stack.enter_context(markers.open("w"))
        stack.enter_context(subprocess.Popen(search, stdin=etcdctl.stdout, stdout=output))
        stack.callback(etcdctl.kill)
        yield Watch(cluster, markers)
