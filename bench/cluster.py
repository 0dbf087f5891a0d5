"""`python -m bench --cluster 3`: a cluster of Keydeck and one of etcd, on one machine.

The generator and the table are the same as for single members. On a busy machine the processor time
of a put is more meaningful than its latency, on the leader and on each follower.
"""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from bench import requests
from bench.delays import connected, lock_handovers, watch_delays
from bench.load import ConnectionGroup, percentile
from bench.measures import Measure, Run, Sample, WrongResult
from bench.report import Samples
from bench.targets import SETTINGS, Target
from kvserver.proto import rpc_pb2 as rpc
from kvserver.testing.process import form_cluster, start_together
from tests.support.etcd_binaries import EtcdRelease
from tests.support.servers import ServerProcess, etcd_server, keydeck_server, wait_until

LEADER_SECONDS_MAX = 120.0
CONCURRENCIES = ((1, 64), (8, 8), (100, 10))
"""Pairs of connection count and outstanding calls per connection. Sequential calls are measured
separately."""


class ClusterTarget:
    """The members of one cluster that is benchmarked."""

    def __init__(self, label: str, servers: Sequence[ServerProcess]) -> None:
        self.label = label
        self.members = [Target(label, server) for server in servers]
        self.leader = self.members[0]

    def start(self) -> None:
        servers = [member.server for member in self.members]
        form_cluster(servers)
        start_together(servers)
        for member in self.members:
            member.channel = member.server.channel()
        self.find_leader()

    def find_leader(self) -> None:
        found: list[Target] = []

        def agreed() -> bool:
            found.clear()
            statuses = [m.maintenance.Status(rpc.StatusRequest(), timeout=30) for m in self.members]
            leaders = {status.leader for status in statuses}
            found.extend(
                member
                for member, status in zip(self.members, statuses, strict=True)
                if {status.header.member_id} == leaders
            )
            return len(found) == 1

        wait_until(agreed, LEADER_SECONDS_MAX, "all members report the same leader")
        self.leader = found[0]

    @property
    def followers(self) -> list[Target]:
        return [member for member in self.members if member is not self.leader]

    def stop(self) -> None:
        for member in self.members:
            member.stop()


class CpuTime:
    """Measures the CPU time that the leader and the followers use after this object is created."""

    def __init__(self, target: ClusterTarget) -> None:
        self._target = target
        self._before = [member.cpu().total for member in target.members]

    def per_call(self, calls: int) -> tuple[float, float]:
        """Return the CPU seconds per call of the leader, and of an average follower."""
        target = self._target
        leader, followers = 0.0, 0.0
        for member, before in zip(target.members, self._before, strict=True):
            spent = (member.cpu().total - before) / calls
            if member is target.leader:
                leader = spent
            else:
                followers += spent / len(target.followers)
        return leader, followers


def _one_by_one(is_at_leader: bool) -> Callable[[Run, ClusterTarget], Sample]:
    where = "leader" if is_at_leader else "follower"

    def measure(run: Run, target: ClusterTarget) -> Sample:
        count = run.scale.lone_puts
        member = target.leader if is_at_leader else target.followers[0]
        before = target.leader.revision()
        with ConnectionGroup(member.address, requests.PUT, 1) as group:
            group.prepare(requests.put_cycle(1000, count, b"/bench/lone/"))
            result = group.run_one_by_one()
        _check(target, before, count)
        return Sample(
            {
                f"put 1x1, {where}": result.rate,
                f"put p50, {where}": percentile(result.latencies, 0.50),
                f"put p99, {where}": percentile(result.latencies, 0.99),
            },
            result.generator_share,
        )

    return measure


def _many(connections: int, streams: int) -> Callable[[Run, ClusterTarget], Sample]:
    name = f"put {connections}x{streams}"

    def measure(run: Run, target: ClusterTarget) -> Sample:
        count = run.scale.puts
        before = target.leader.revision()
        first = run.fresh_keys(target.leader, count)
        with ConnectionGroup(target.leader.address, requests.PUT, connections) as group:
            group.prepare(requests.put_bodies(first, count, b"/bench/p/"))
            spent = CpuTime(target)
            result = group.run(streams)
        leader, follower = spent.per_call(count)
        _check(target, before, count)
        return Sample(
            {
                f"{name}, leader": result.rate,
                f"{name}, leader CPU": leader,
                f"{name}, follower CPU": follower,
            },
            result.generator_share,
        )

    return measure


def _watch_at_follower(run: Run, target: ClusterTarget) -> Sample:
    """Measure the event delay of a watcher on a follower, with fewer than 100 puts per second."""
    with connected([target.leader, target.followers[-1]]) as channels:
        delays = watch_delays(run.scale.watch_puts, channels)
    return Sample({"watch delay p50, follower": percentile(delays, 0.5)})


def _lock_at_followers(run: Run, target: ClusterTarget) -> Sample:
    """Measure lock handovers while 20 clients of the followers compete for one lock."""
    members = target.followers * (20 // len(target.followers))
    return Sample({"lock handovers, followers": lock_handovers(run.scale.ranges, members)})


def _check(target: ClusterTarget, before: int, count: int) -> None:
    written = target.leader.revision() - before
    if written != count:
        raise WrongResult(f"{target.label}: {count} writes raised the revision by {written}")


MEASURES = (
    Measure("put-alone-leader", _one_by_one(is_at_leader=True)),  # type: ignore[arg-type]
    Measure("put-alone-follower", _one_by_one(is_at_leader=False)),  # type: ignore[arg-type]
    *(
        Measure(f"put-{connections}x{streams}", _many(connections, streams))  # type: ignore[arg-type]
        for connections, streams in CONCURRENCIES
    ),
    Measure("watch-follower", _watch_at_follower),  # type: ignore[arg-type]
    Measure("lock", _lock_at_followers),  # type: ignore[arg-type]
)


@contextlib.contextmanager
def running(
    reference: EtcdRelease, subject: EtcdRelease | None, count: int, data: Path
) -> Iterator[tuple[ClusterTarget, ClusterTarget]]:
    """Run an etcd cluster and a Keydeck cluster with `count` members each."""

    def member(number: int, release: EtcdRelease | None, kind: str) -> ServerProcess:
        name = f"m{number}"
        place = data / f"{kind}-{number}" / "data"
        if release is not None:
            return etcd_server(release, place, flags=SETTINGS, name=name)
        return keydeck_server(place, flags=(*SETTINGS, "--log-level=warn"), name=name)

    label = f"subject etcd {subject.version}" if subject else f"{count} x Keydeck"
    pair = (
        ClusterTarget(
            f"{count} x etcd {reference.version}",
            [member(number, reference, "reference") for number in range(count)],
        ),
        ClusterTarget(label, [member(number, subject, "subject") for number in range(count)]),
    )
    try:
        for target in pair:
            target.start()
        yield pair
    finally:
        for target in pair:
            target.stop()


def measure_clusters(
    run: Run,
    measures: Sequence[Measure],
    pair: tuple[ClusterTarget, ClusterTarget],
    run_measure: Callable[[Measure, Run, tuple[ClusterTarget, ClusterTarget], Samples], None],
) -> Samples:
    samples = Samples((pair[0].label, pair[1].label))
    for measure in measures:
        print(measure.name, file=sys.stderr, flush=True)
        for target in pair:
            target.find_leader()
        run_measure(measure, run, pair, samples)
    load = os.getloadavg()[0]
    samples.notes.append(f"- the machine's load at the end: {load:.1f} on {os.cpu_count()} cores")
    return samples
