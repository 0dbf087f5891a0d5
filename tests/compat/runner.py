"""Runs a random sequence of operations on a reference and a subject and compares the responses."""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any

from kvserver.proto import rpc_pb2 as rpc
from tests.compat.compare import Comparator, Difference, outcome_of
from tests.compat.driver import KV, LEASE, MAINTENANCE, DriverProcess
from tests.compat.operations import STREAMS, Generator, Operation

BATCH = 800
DIFFERENCES_MAX = 25
Drivers = tuple[DriverProcess, DriverProcess]


@dataclass
class Report:
    """The result of a run. `explained` counts the uses of each rule of `differences`."""

    operations: int
    differences: list[Difference | str]
    explained: dict[str, int]
    revision: int
    hash_kv: int = 0
    seconds: float = 0.0

    def __str__(self) -> str:
        shown = "\n".join(map(str, self.differences))
        return f"{self.operations} operations, revision {self.revision}\n{shown}"


@dataclass
class Comparison:
    """Compares two running members on the operations of one seed."""

    reference: str
    subject: str
    seed: int
    versions: tuple[str, str] = ("", "")
    watch_seconds_max: float = 120.0
    """How long to wait for a late watcher."""
    plant: Any = None
    """A hook that may alter each batch of the subject's responses, to test the comparison
    itself."""
    generator: Generator = field(init=False)
    differences: list[Difference | str] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.generator = Generator(self.seed)

    def run(self, operations: int) -> Report:
        """Run the random sequence, then requests that read the resulting state."""
        with self._drivers() as drivers:
            return self._run(drivers, operations)

    def compare_state(self, reference: str, subject: str) -> Report:
        """Repeat the final requests after a restart of both members."""
        self.reference, self.subject = reference, subject
        # Hashes of earlier compactions are only kept in memory (spec/kv.md X5).
        self.generator.world.compactions.clear()
        self.generator.world.restarted = True
        with self._drivers() as drivers:
            comparator = Comparator(*self.versions, self.generator.world)
            self._step(drivers, comparator, _final_reads(self.generator))
            return self._report(drivers, comparator, time.monotonic())

    @contextlib.contextmanager
    def _drivers(self) -> Iterator[Drivers]:
        drivers = (DriverProcess(self.reference), DriverProcess(self.subject))
        try:
            yield drivers
        finally:
            for driver in drivers:
                driver.close()

    def _run(self, drivers: Drivers, operations: int) -> Report:
        began = time.monotonic()
        generator = self.generator
        self.versions = tuple(_version(driver) for driver in drivers)  # type: ignore[assignment]
        generator.world.has_range_stream = min(self.versions) >= "3.7"
        comparator = Comparator(*self.versions, generator.world)
        while comparator.operations < operations and not self.differences:
            self._step(drivers, comparator, generator.batch(BATCH))
            self._settle(drivers, comparator, generator)
            if not self.differences:
                self._step(drivers, comparator, [generator.compaction()])
        if not self.differences:
            self._step(drivers, comparator, _final_reads(generator))
            self._settle(drivers, comparator, generator)
        return self._report(drivers, comparator, began)

    def _report(self, drivers: Drivers, comparator: Comparator, began: float) -> Report:
        hash_kv = rpc.HashKVResponse.FromString(
            drivers[0].run([("call", MAINTENANCE + "HashKV", b"")])[0][2]
        )
        return Report(
            comparator.operations,
            self.differences,
            comparator.explained,
            int(hash_kv.header.revision),
            int(hash_kv.hash),
            time.monotonic() - began,
        )

    def _step(
        self,
        drivers: Drivers,
        comparator: Comparator,
        operations: list[Operation],
    ) -> None:
        for driver in drivers:
            driver.submit(operations)
        answers = [driver.collect() for driver in drivers]
        if self.plant is not None:
            self.plant(operations, answers[1])
        comparator.calls(operations, *answers)
        for difference in comparator.differences[:DIFFERENCES_MAX]:
            if difference.reread:
                difference.afterwards = _read_again(drivers, difference.reread)
        self.differences += comparator.differences[:DIFFERENCES_MAX]
        comparator.differences.clear()

    def _settle(
        self,
        drivers: Drivers,
        comparator: Comparator,
        generator: Generator,
    ) -> None:
        """Let all watchers catch up, compare their events, then replace some of the streams."""
        for driver in drivers:
            driver.submit([("settle",)])
        revisions = [driver.collect()[0] for driver in drivers]
        if revisions[0] != revisions[1]:
            self.differences.append(f"revisions after settling: {revisions}")
        generator.world.revision = revisions[0]
        generator.world.unsettled.clear()
        complaints = self._compare_watches(drivers, comparator)
        self.differences += complaints[:DIFFERENCES_MAX]
        ask = [("progress", s) for s in range(STREAMS) if _all_caught_up(generator, s)]
        self._step(drivers, comparator, ask)
        self._renew_streams(drivers, comparator, generator)

    def _compare_watches(self, drivers: Drivers, comparator: Comparator) -> list[str]:
        """Compare the events of all streams, waiting for late ones."""
        deadline = time.monotonic() + self.watch_seconds_max
        pause = threading.Event()
        while True:
            logs = [driver.run([("logs",)])[0] for driver in drivers]
            explained = dict(comparator.explained)
            complaints = comparator.watches(logs[0], logs[1])
            if not complaints or time.monotonic() > deadline:
                return complaints
            comparator.explained = explained
            pause.wait(0.05)

    def _renew_streams(
        self,
        drivers: Drivers,
        comparator: Comparator,
        generator: Generator,
    ) -> None:
        world = generator.world
        stream = generator.rng.randrange(STREAMS)
        if not generator.chance(0.4) or stream not in world.watches:
            return
        world.watches.pop(stream)
        world.next_auto_id.pop(stream, None)
        world.future_watch.discard(stream)
        for place in [place for place in world.starts if place[0] == stream]:
            world.starts.pop(place)
        for driver in drivers:
            driver.run([("forget", stream)])


def _all_caught_up(generator: Generator, stream: int) -> bool:
    """Whether a progress request on this stream gets comparable responses. Older releases may send
    progress too early or on an empty stream (spec/watch.md W11). Newer ones send none if a
    compaction cancelled a watch on the stream."""
    world = generator.world
    watches = world.watches.get(stream, ())
    if not watches or stream in world.future_watch:
        return False
    return not any(generator.was_compacted(stream, watch) for watch in watches)


def _read_again(drivers: Drivers, request: bytes) -> str:
    answers = (driver.run([("call", KV + "Range", request)])[0] for driver in drivers)
    outcomes = (str(outcome_of(KV + "Range", answer)) for answer in answers)
    return "".join(
        f"\n  {side} afterwards: {text}"
        for side, text in zip(("reference", "subject"), outcomes, strict=True)
    )


def _version(driver: DriverProcess) -> str:
    code, details, body = driver.run([("call", MAINTENANCE + "Status", b"")])[0]
    assert not code, details
    return str(rpc.StatusResponse.FromString(body).version)


def _final_reads(generator: Generator) -> list[Operation]:
    """Return requests that read the final state: samples of each readable revision, leases and
    hashes."""
    world = generator.world
    everything = {"key": b"\0", "range_end": b"\0"}
    revisions = {world.compacted, world.revision, 0}
    low = max(world.compacted, 1)
    if low < world.revision:
        revisions |= {generator.rng.randint(low, world.revision) for _ in range(40)}
    reads: list[Operation] = [*generator.await_compaction()]
    for revision in sorted(r for r in revisions if r >= 0):
        read = rpc.RangeRequest(**everything, revision=revision)
        reads.append(("call", KV + "Range", read.SerializeToString()))
        hash_kv = rpc.HashKVRequest(revision=revision)
        reads.append(("call", MAINTENANCE + "HashKV", hash_kv.SerializeToString()))
    reads.append(("call", LEASE + "LeaseLeases", b""))
    for lease in sorted(world.leases):
        request = rpc.LeaseTimeToLiveRequest(ID=lease, keys=True)
        reads.append(("call", LEASE + "LeaseTimeToLive", request.SerializeToString()))
    return reads
