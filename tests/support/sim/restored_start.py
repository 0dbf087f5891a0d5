"""The first seconds of a cluster that etcdutl has restored, in which its leader raises the revision
(spec/cluster.md §2.5).

The members start at random times, and crash at random steps of raft, while links are cut and lose
messages. Some members are *foreign*: like etcd, they don't mark their messages, and must never get
the raise."""

from __future__ import annotations

import random
from collections.abc import Iterable
from contextlib import closing
from dataclasses import replace
from functools import partial

from kvserver.limits import RAISED_REVISION_MIN, REVISION_EPOCH_SECONDS
from kvserver.member.consensus.revision_raise import is_raise
from kvserver.proto import rpc_pb2 as rpc
from kvserver.raft.types import Message
from kvserver.storage.bbolt.restore import leave_raise_to_server
from kvserver.storage.datadir import DataDir
from tests.support.sim.clients import Caller, ClientContext
from tests.support.sim.cluster import Cluster
from tests.support.sim.faults import Profile, profile_of
from tests.support.sim.machine import Machine, Process
from tests.support.sim.world import Violation

SHORT_SECONDS = 5.0
"""Faults that end by this time are over before any member stops waiting for marked votes."""
LONG_SECONDS = 25.0
HEALING_SECONDS = 40.0
DAY_SECONDS = 86_400


def failure_of(seed: int) -> str:
    """Run a seed, and return its violation, or ""."""
    with closing(RestoredStart(seed)) as run:
        try:
            run.run()
        except Violation as violation:
            return str(violation)
    return ""


class RestoredStart:
    """One run, which ends when all members serve. `run` raises `Violation` if a check fails."""

    def __init__(self, seed: int) -> None:
        self._rng = rng = random.Random(f"{seed}/restored start")
        size = rng.choice((1, 2, 3, 3, 3, 5))
        settings = replace(profile_of(seed).settings, quota_bytes=0, corruption_check_seconds=0.0)
        profile = Profile(size, (), settings, 1, 3, 1.0, encodes=True, bump=0)
        self.cluster = Cluster(seed, profile=profile)
        self._world = self.cluster.world
        self._machines = list(self.cluster.machines.values())
        foreign_count = min(rng.choice((0, 1, 1, 2)), size - 1)
        self.foreign = rng.sample(self._machines, foreign_count)
        self._fault_seconds = rng.choice((SHORT_SECONDS, LONG_SECONDS))
        self._has_faults = True
        self.served_revisions: set[int] = set()
        for machine in self._machines:
            machine.clock.wall_offset = REVISION_EPOCH_SECONDS + rng.uniform(1, 2) * DAY_SECONDS
            machine.after_start = self._watch
            if machine not in self.foreign:
                leave_raise_to_server(machine.disk.fs, DataDir.at(f"{machine.disk.root}/data"))

    def run(self) -> None:
        self._inject_faults()
        self._wait_until_all_serve()
        if len(self.served_revisions) != 1:
            raise Violation(f"clients can see the revisions {sorted(self.served_revisions)}")
        is_majority = 2 * len(self.foreign) < len(self._machines)
        must_raise = not self.foreign or (is_majority and self._fault_seconds == SHORT_SECONDS)
        if must_raise and min(self.served_revisions) < RAISED_REVISION_MIN:
            raise Violation("the revision was not raised")
        self._check_equal_after_a_write()

    def close(self) -> None:
        self.cluster.close()

    def _watch(self, process: Process) -> None:
        store = process.core.state.store
        process.core.cluster.published.add_done_callback(
            lambda _: self.served_revisions.add(store.revision)
        )
        if process.machine in self.foreign:
            process.core.member.revision_raise.is_active = False
            process.receive = partial(_receive_as_foreign, process)  # type: ignore[method-assign]
        if self._has_faults and self._rng.random() < 0.5:
            process.steps_left = self._rng.randint(1, 30)

    def _inject_faults(self) -> None:
        rng, fabric = self._rng, self.cluster.fabric
        fabric.conditions.drop = rng.choice((0.0, 0.0, 0.2))
        fabric.conditions.duplicate = fabric.conditions.reorder = rng.choice((0.0, 0.2))
        late = rng.sample(self._machines, rng.choice((0, 1)))
        links = [(a.name, b.name) for a in self._machines for b in self._machines if a is not b]
        while self._world.now < self._fault_seconds:
            for machine in self._machines:
                self._start_or_crash(machine, is_late=machine in late)
            if rng.random() < 0.05:
                fabric.set_cut(link for link in links if rng.random() < 0.2)
            self._world.run_until(self._world.now + rng.uniform(0, 0.2))
        self._has_faults = False
        fabric.conditions.drop = 0.0
        fabric.set_cut(())

    def _start_or_crash(self, machine: Machine, *, is_late: bool) -> None:
        if machine.is_up and self._rng.random() < 0.01:
            machine.crash()
        elif not (machine.is_up or is_late) and self._rng.random() < 0.3:
            machine.start()

    def _wait_until_all_serve(self) -> None:
        for machine in self._machines:
            self.cluster.restart(machine)
        processes = self.cluster.processes()
        for process in processes:
            process.steps_left = None
        end = self._world.now + HEALING_SECONDS
        self._world.run_until(end, lambda: all(process.is_serving for process in processes))
        if waiting := [process.name for process in processes if not process.is_serving]:
            raise Violation(f"{waiting} don't serve, although no fault is left")
        self._world.run_until(self._world.now + 0.1)

    def _check_equal_after_a_write(self) -> None:
        cluster = self.cluster
        context = ClientContext(self._world, cluster.fabric, cluster.loop, cluster.history)
        put = Caller(context, "c0").ask(self._machines[-1].name, rpc.PutRequest(key=b"new"))
        self._world.call_soon(cluster.loop, cluster.loop.create_task, put)
        self._world.run_until(self._world.now + 3)
        places = {cluster.invariants.check_hash(process) for process in cluster.processes()}
        if {revision for revision, _ in places} != {min(self.served_revisions) + 1}:
            raise Violation(f"after one write, the members are at {sorted(places)}")


def _receive_as_foreign(process: Process, sender: int, messages: Iterable[Message]) -> None:
    messages = list(messages)
    if any(is_raise(entry) for message in messages for entry in message.entries):
        raise Violation(f"{process.name} gets an entry that it can't apply")
    Process.receive(process, sender, messages)
