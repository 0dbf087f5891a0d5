"""Simulated members pass the failpoints in the same order as etcd."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from kvserver.platform import failpoints
from kvserver.proto import rpc_pb2 as rpc
from tests.support.sim.cluster import Cluster
from tests.support.sim.faults import NOT_SIMULATED, PLACES, focused
from tests.support.sim.machine import Process, Settings
from tests.support.sim.scripted import Scripted

pytestmark = pytest.mark.integration

SECONDS = 30.0
SEEDS = range(8, 14)
"""Seeds whose runs together pass all failpoints."""
SNAPSHOT_ENTRIES = 10


class LookedUp(dict[str, object]):
    """Replaces the table of armed failpoints: it arms none, and records which names are looked
    up."""

    def __init__(self) -> None:
        self.names: set[str] = set()

    def __bool__(self) -> bool:
        return True

    def __contains__(self, name: object) -> bool:
        self.names.add(str(name))
        return False

    def get(self, name: str, default: object = None) -> object:
        self.names.add(name)
        return default


@pytest.fixture
def scripted() -> Iterator[Scripted]:
    cluster = Scripted(snapshot_entries=SNAPSHOT_ENTRIES, catch_up_entries=1)
    yield cluster
    cluster.close()
    failpoints.disarm_all()


def count_hits(scripted: Scripted, *names: str) -> list[tuple[Process, str]]:
    """Return a list that records, from now on, each member that passes one of these failpoints."""
    hits: list[tuple[Process, str]] = []

    def note(name: str) -> None:
        running = [p for p in scripted.cluster.processes() if p.loop is scripted.world.running]
        hits.append((running[0], name))

    for name in names:
        failpoints.arm_call(name, lambda name=name: note(name))
    return hits


def put_many(scripted: Scripted) -> None:
    for number in range(3 * SNAPSHOT_ENTRIES):
        scripted.ask(scripted.leader.name, rpc.PutRequest(key=b"k%d" % number))


def test_simulated_members_reach_every_failpoint(monkeypatch: pytest.MonkeyPatch) -> None:
    """The fault "crash at a failpoint" can only occur at failpoints that a run passes."""
    assert set(PLACES) | NOT_SIMULATED == set(failpoints.NAMES)
    armed = LookedUp()
    monkeypatch.setattr(failpoints, "_armed", armed)
    settings = Settings(
        snapshot_entries=10, catch_up_entries=1, segment_bytes=1 << 13, compaction_batch=1
    )
    for seed in SEEDS:
        faults = "membership", "defragment", "pause"
        Cluster(seed, seconds=SECONDS, profile=focused(seed, *faults, settings=settings)).run()
        if armed.names >= set(PLACES):
            break
    assert set(PLACES) - armed.names == set()


def test_snapshot_failpoints_trigger_only_for_a_snapshot_received_from_the_leader(
    scripted: Scripted,
) -> None:
    names = ("raftBeforeSaveSnap", "raftAfterSaveSnap", "raftAfterWALRelease")
    hits = count_hits(scripted, *names)
    local_hits = count_hits(scripted, "raftBeforeWALSaveSnaphot")
    put_many(scripted)
    scripted.until(lambda: len({member for member, _ in local_hits}) == 3)
    assert hits == []
    receiver = scripted.followers[0]
    scripted.isolate(receiver.name)
    put_many(scripted)
    scripted.heal()
    scripted.until(lambda: len(hits) == len(names))
    assert hits == [(receiver, name) for name in names]


def test_raft_before_save_failpoint_triggers_on_an_idle_leader(scripted: Scripted) -> None:
    """etcd's end-to-end tests use this failpoint to delay an idle leader."""
    leader = scripted.leader
    scripted.run(1.0)
    last = leader.core.member.node.storage.last_index
    hits = count_hits(scripted, "raftBeforeSave")
    scripted.until(lambda: (leader, "raftBeforeSave") in hits)
    assert leader.core.member.node.storage.last_index == last
