"""The benchmarks ("measures"). Each is a function that runs its load once on one target.

A measure is run several times on both targets in alternating order, and the medians are compared.
`Sample.values` are results by the name of their row; `ROWS` of `bench.report` has their units.
Every measure checks that its calls had the right effect: the connection checks the gRPC status,
writes are checked by the store's revision and reads by the size of the responses.
"""

from __future__ import annotations

import random
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial

from bench import h2load, requests
from bench.load import ConnectionGroup, Result, percentile
from bench.streams import fan_out, keep_alive
from bench.targets import Cpu, Target
from kvserver.proto import rpc_pb2 as rpc


@dataclass(frozen=True, slots=True)
class Scale:
    """The sizes of a run: `QUICK` for a first impression, `FULL` for published results."""

    rounds: int
    keys: int
    lone_puts: int
    puts: int
    gets: int
    ranges: int
    pages: int
    txns: int
    watch_puts: int
    keepalives: int
    old_revisions: int
    watched_seconds: int
    deleted_keys: int = 200_000


QUICK = Scale(2, 100_000, 1_500, 30_000, 40_000, 500, 20, 20_000, 150, 50_000, 100_000, 3)
FULL = Scale(4, 1_000_000, 5_000, 100_000, 100_000, 1_000, 24, 60_000, 400, 200_000, 300_000, 10)
SMALL_KEYS = 10_000
"""Number of keys that single reads are spread over."""


@dataclass
class Sample:
    """The results of one run of one benchmark by row name, and the generator's share of a CPU."""

    values: dict[str, float]
    generator_share: float = 0.0
    cpu_per_call: Cpu | None = None
    """The server's CPU time per call for the last of `values`. None if the calls are of mixed
    kinds."""


@dataclass
class Run:
    """One benchmark run: its scale, and the state that its benchmarks share for each target."""

    scale: Scale
    next_key: dict[str, int] = field(default_factory=dict)

    def fresh_keys(self, target: Target, count: int) -> int:
        first = self.next_key.get(target.label, 0)
        self.next_key[target.label] = first + count
        return first


class WrongResult(AssertionError):
    """The calls were answered, but with a wrong result."""


def _check_written(target: Target, before: int, count: int) -> None:
    written = target.revision() - before
    if written != count:
        raise WrongResult(f"{target.label}: {count} writes raised the revision by {written}")


def _check_read(target: Target, result: Result, reply_bytes: int) -> None:
    wanted = reply_bytes * result.calls * 0.97
    if result.data_bytes < wanted:
        raise WrongResult(f"{target.label}: {result.data_bytes} bytes read, {wanted:.0f} expected")


def _rate_sample(name: str, result: Result, cpu_before: Cpu, target: Target) -> Sample:
    cpu = target.cpu().per_call(cpu_before, result.calls)
    return Sample({name: result.rate}, result.generator_share, cpu)


def put_alone(run: Run, target: Target) -> Sample:
    """Measure the latency of a durable put, with one call at a time."""
    count = run.scale.lone_puts
    before = target.revision()
    with ConnectionGroup(target.address, requests.PUT, 1) as group:
        group.prepare(requests.put_cycle(1000, count, b"/bench/lone/"))
        result = group.run_one_by_one()
    _check_written(target, before, count)
    return Sample(
        {
            "put 1x1": result.rate,
            "put latency p50": percentile(result.latencies, 0.50),
            "put latency p99": percentile(result.latencies, 0.99),
        },
        result.generator_share,
    )


def put_many(run: Run, target: Target) -> Sample:
    """Measure puts of new keys per second, on 100 connections with 10 streams each."""
    count = run.scale.puts
    before = target.revision()
    first = run.fresh_keys(target, count)
    with ConnectionGroup(target.address, requests.PUT, 100) as group:
        group.prepare(requests.put_bodies(first, count, b"/bench/p/"))
        cpu = target.cpu()
        result = group.run(10)
    _check_written(target, before, count)
    return _rate_sample("put 100x10", result, cpu, target)


def txn_create(run: Run, target: Target) -> Sample:
    """Measure "put if absent" transactions per second, on 100 connections with 10 streams each."""
    count = run.scale.txns
    before = target.revision()
    first = run.fresh_keys(target, count)
    with ConnectionGroup(target.address, requests.TXN, 100) as group:
        group.prepare(requests.create_bodies(first, count, b"/bench/t/"))
        cpu = target.cpu()
        result = group.run(10)
    _check_written(target, before, count)
    return _rate_sample("txn create 100x10", result, cpu, target)


def load_small(run: Run, target: Target) -> None:
    """Write the keys used by single reads and by ranges of 1000 keys; once per target."""
    with ConnectionGroup(target.address, requests.PUT, 20) as group:
        group.prepare(requests.put_bodies(0, SMALL_KEYS))
        group.run(20)


def _get(name: str, *, serializable: bool, deadlines: bool) -> Callable[[Run, Target], Sample]:
    def measure(run: Run, target: Target) -> Sample:
        bodies = requests.get_bodies(SMALL_KEYS, run.scale.gets, serializable=serializable)
        response = target.kv.Range(rpc.RangeRequest.FromString(bodies[0]), timeout=30)
        if [kv.value for kv in response.kvs] != [requests.VALUE]:
            raise WrongResult(f"{target.label}: a read doesn't find a written key")
        if h2load.is_installed() and not deadlines:
            cpu = target.cpu()
            result = h2load.run_fixed(
                target.address, requests.RANGE, bodies[0], len(bodies), connections=100, streams=10
            )
        else:
            with ConnectionGroup(target.address, requests.RANGE, 100, deadlines=deadlines) as group:
                group.prepare(bodies)
                cpu = target.cpu()
                result = group.run(10)
        _check_read(target, result, response.ByteSize() - 4)
        return _rate_sample(name, result, cpu, target)

    return measure


get_linearizable = _get("get linearizable", serializable=False, deadlines=False)
get_serializable = _get("get serializable", serializable=True, deadlines=False)
get_deadline = _get("get with deadline", serializable=False, deadlines=True)


def range_1000(run: Run, target: Target) -> Sample:
    """Measure ranges of 1000 keys (about 300 kB) out of 10 000, on 10 connections with 2 streams
    each."""
    count = run.scale.ranges
    starts = [i * 1000 % (SMALL_KEYS - 1000) for i in range(count)]
    bodies = requests.range_bodies(starts, 1000)
    response = target.kv.Range(rpc.RangeRequest.FromString(bodies[0]), timeout=30)
    if len(response.kvs) != 1000:
        raise WrongResult(f"{target.label}: {len(response.kvs)} keys in a range of 1000")
    with ConnectionGroup(target.address, requests.RANGE, 10) as group:
        group.prepare(bodies)
        cpu = target.cpu()
        result = group.run(2)
    _check_read(target, result, response.ByteSize())
    return _rate_sample("range of 1000 keys", result, cpu, target)


def write_large(target: Target, values: int) -> rpc.RangeRequest:
    """Write 5 MB, divided into `values` values, and return the request that reads them."""
    prefix = b"/large/%d/" % values
    for number in range(values):
        put = rpc.PutRequest(key=requests.key(number, prefix), value=b"v" * (5_000_000 // values))
        target.kv.Put(put, timeout=30)
    return rpc.RangeRequest(key=prefix, range_end=prefix[:-1] + b"0")


def large_responses(values: int, run: Run, target: Target) -> Sample:
    """Measure reads of 5 MB, divided into `values` values, on 10 connections with one stream
    each."""
    request = write_large(target, values)
    response = target.kv.Range(request, timeout=30)
    with ConnectionGroup(target.address, requests.RANGE, 10) as group:
        group.prepare([request.SerializeToString()] * run.scale.ranges)
        cpu = target.cpu()
        result = group.run(1)
    _check_read(target, result, response.ByteSize())
    return _rate_sample(f"response of 5 MB, {values} values", result, cpu, target)


def lease_keepalive(run: Run, target: Target) -> Sample:
    """Measure keep-alives for 1000 leases, on 10 streams with 50 outstanding requests each."""
    for number in range(1, 1001):
        target.lease.LeaseGrant(rpc.LeaseGrantRequest(ID=number + 5_000_000, TTL=600), timeout=30)
    leases = [number + 5_000_000 for number in range(1, 1001)]
    cpu = target.cpu()
    try:
        result = keep_alive(target.address, leases, run.scale.keepalives, connections=10, window=50)
        sample = _rate_sample("lease keep-alives", result, cpu, target)
    finally:
        for lease in leases:
            target.lease.LeaseRevoke(rpc.LeaseRevokeRequest(ID=lease), timeout=30)
    return sample


def watch_fan_out(run: Run, target: Target) -> Sample:
    """Measure the event rate for 1000 watchers of one key (10 connections x 10 streams x 10
    watchers)."""
    cpu = target.cpu()
    result = fan_out(
        target.address,
        puts=run.scale.watch_puts,
        connections=10,
        streams=10,
        watchers_per_stream=10,
    )
    return _rate_sample("watch deliveries", result, cpu, target)


def million(run: Run, target: Target) -> Sample:
    """Load a large keyspace into a new member, then measure memory, pages, a restart, and a
    compaction after a hundredth of the keys was written again."""
    keys = run.scale.keys
    seconds = 0.0
    share = 0.0
    with ConnectionGroup(target.address, requests.PUT, 100) as group:
        for first in range(0, keys, 100_000):
            group.prepare(requests.put_bodies(first, min(100_000, keys - first), b"/bench/m/"))
            result = group.run(10)
            seconds += result.seconds
            share = max(share, result.generator_share)
    _check_written(target, 1, keys)
    memory = target.server.memory_bytes()
    values = {
        "load of the large keyspace": keys / seconds,
        "memory after load (RSS)": memory["VmRSS"],
        "memory after load (anonymous)": memory["RssAnon"],
        "page of 100": _pages(run, target),
    }
    target.stop()
    values["restart"] = target.start()
    if target.revision() != keys + 1:
        raise WrongResult(f"{target.label}: revision {target.revision()} after restart")
    values["memory after restart (RSS)"] = target.server.memory_bytes()["VmRSS"]
    with ConnectionGroup(target.address, requests.PUT, 100) as group:
        group.prepare(requests.put_bodies(0, keys // 100, b"/bench/m/"))
        group.run(10)
    began = time.perf_counter()
    target.compact(target.revision())
    values["compaction of the large keyspace"] = time.perf_counter() - began
    return Sample(values, share)


def _pages(run: Run, target: Target) -> float:
    """Measure linearizable reads per second of 100-key pages with the total count, two at a
    time."""
    rng = random.Random(1)
    keys = run.scale.keys
    probe, rate = run.scale.pages, 0.0
    response = target.kv.Range(
        rpc.RangeRequest.FromString(requests.range_bodies([0], 100, b"/bench/m/")[0]), timeout=60
    )
    if len(response.kvs) != 100 or response.count != keys or not response.more:
        raise WrongResult(f"{target.label}: page of {len(response.kvs)}, count {response.count}")
    # Repeat with more pages if the first run was too short to be accurate.
    for _ in range(2):
        starts = [rng.randrange(keys - 100) for _ in range(probe)]
        with ConnectionGroup(target.address, requests.RANGE, 2) as group:
            group.prepare(requests.range_bodies(starts, 100, b"/bench/m/"))
            result = group.run(1)
        _check_read(target, result, response.ByteSize() - 12)
        rate = result.rate
        if result.seconds > 1.0:
            break
        probe = int(rate * 2) + 1
    return rate


def compaction(run: Run, target: Target) -> Sample:
    """Compact many old revisions, then defragment; measures the latency of puts meanwhile."""
    count = run.scale.old_revisions
    with ConnectionGroup(target.address, requests.PUT, 100) as group:
        group.prepare(requests.put_cycle(count // 10, count, b"/bench/c/"))
        group.run(10)
    spent: dict[str, float] = {}
    failures: list[BaseException] = []

    def maintain() -> None:
        try:
            began = time.perf_counter()
            target.compact(target.revision())
            spent["compaction"] = time.perf_counter() - began
            began = time.perf_counter()
            target.defragment()
            spent["defragmentation"] = time.perf_counter() - began
        except BaseException as failure:
            failures.append(failure)

    keeper = threading.Thread(target=maintain)
    with ConnectionGroup(target.address, requests.PUT, 1) as group:
        group.prepare(requests.put_cycle(1000, 200_000, b"/bench/lone/"))
        keeper.start()
        result = group.run_one_by_one(keeper.is_alive)
    keeper.join()
    if failures:
        raise failures[0]
    return Sample(
        {
            **spent,
            "put p99 meanwhile": percentile(result.latencies, 0.99),
            "put max meanwhile": max(result.latencies),
        },
        result.generator_share,
    )


@dataclass(frozen=True, slots=True)
class Measure:
    """A named benchmark. If `fresh` is set, it runs once on new members instead of the shared
    ones."""

    name: str
    measure: Callable[[Run, Target], Sample]
    fresh: bool = False


MEASURES = (
    Measure("put-alone", put_alone),
    Measure("get-linearizable", get_linearizable),
    Measure("get-serializable", get_serializable),
    Measure("get-deadline", get_deadline),
    Measure("range-1000", range_1000),
    Measure("large-values", partial(large_responses, 10)),
    Measure("large-responses", partial(large_responses, 500)),
    Measure("put-many", put_many),
    Measure("txn", txn_create),
    Measure("watch", watch_fan_out),
    Measure("keepalive", lease_keepalive),
    Measure("million", million, fresh=True),
    Measure("compaction", compaction, fresh=True),
)
