"""A lease that is kept alive outlasts a leader that stalls (spec/lease.md K7)."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator, Sequence

import pytest

from kvserver import errors
from kvserver.apply.command import Kind
from kvserver.auth.identity import NOBODY
from kvserver.platform import failpoints
from kvserver.proto import rpc_pb2 as rpc
from tests.support.sim.calls import StreamPipe
from tests.support.sim.leases import KEEP_ALIVE
from tests.support.sim.machine import Process
from tests.support.sim.scripted import Scripted

pytestmark = pytest.mark.integration

STALL_SECONDS = 30.0
TTL_SECONDS = 5
POLL_SECONDS = 0.5


class KeepAlive:
    """Renews a lease as etcd's Go client does: it switches members only when its stream ends, and
    gives up after one TTL without a response."""

    def __init__(self, scripted: Scripted, lease_id: int, endpoints: Sequence[str]) -> None:
        self.has_given_up = False
        self._scripted = scripted
        self._request = rpc.LeaseKeepAliveRequest(ID=lease_id).SerializeToString()
        self._endpoints = itertools.cycle(endpoints)
        self._renewed = scripted.world.now
        self._open()
        self._poll()

    def _open(self) -> None:
        scripted = self._scripted
        self._pipe = StreamPipe(
            scripted.fabric,
            scripted.cluster.loop,
            scripted.client.name,
            next(self._endpoints),
            KEEP_ALIVE,
            self._take,
            lambda reason: self._open(),
        )

    def _take(self, body: bytes) -> None:
        self.has_given_up |= rpc.LeaseKeepAliveResponse.FromString(body).TTL <= 0
        self._renewed = self._scripted.world.now

    def _poll(self) -> None:
        age = self._scripted.world.now - self._renewed
        self.has_given_up |= age > TTL_SECONDS
        if age > TTL_SECONDS / 3:
            self._pipe.send(self._request)
        self._scripted.cluster.loop.call_later(POLL_SECONDS, self._poll)


@pytest.fixture
def start() -> Iterator[Callable[..., Scripted]]:
    started: list[Scripted] = []

    def start(size: int = 3, seed: int = 1) -> Scripted:
        started.append(Scripted(size, seed))
        return started[-1]

    yield start
    for scripted in started:
        scripted.close()


def block_raft_loop(scripted: Scripted, leader: Process) -> None:
    """Stall the leader at a failpoint. All simulated members share failpoints, so trigger it at
    once."""
    failpoints.arm("raftBeforeSave", f'1*sleep("{STALL_SECONDS}s")')
    member, request = leader.core.member, rpc.PutRequest(key=b"k")
    member.proposals.propose_as_leader(Kind.PUT, request, None, NOBODY)
    member.main_loop.run_ready()


def freeze_disk(scripted: Scripted, leader: Process) -> None:
    leader.machine.fsync_seconds = 2 * STALL_SECONDS
    scripted.begin(leader.name, rpc.PutRequest(key=b"k"))


def pause(scripted: Scripted, leader: Process) -> None:
    leader.loop.pause()
    scripted.world.call_later(STALL_SECONDS, scripted.fabric, leader.loop.resume)


def assert_lease_outlasts(
    scripted: Scripted, stall: Callable[[Scripted, Process], None], endpoints: Sequence[Process]
) -> None:
    leader = scripted.leader
    lease_id = scripted.ask(leader.name, rpc.LeaseGrantRequest(TTL=TTL_SECONDS)).ID
    keep_alive = KeepAlive(scripted, lease_id, [process.name for process in endpoints])
    scripted.run(3.7)  # the next renewal is nearly due
    stall(scripted, leader)
    scripted.run(STALL_SECONDS + 2 * TTL_SECONDS)
    assert not keep_alive.has_given_up
    assert lease_id not in scripted.cluster.invariants.revoked


@pytest.mark.parametrize("size", [3, 5])
@pytest.mark.parametrize("stall", [block_raft_loop, freeze_disk, pause])
def test_lease_renewed_through_a_follower_survives_a_leader_stall(
    start: Callable[..., Scripted], stall: Callable[[Scripted, Process], None], size: int
) -> None:
    scripted = start(size)
    assert_lease_outlasts(scripted, stall, scripted.followers[:1])


@pytest.mark.parametrize("size", [1, 3, 5])
@pytest.mark.parametrize("stall", [block_raft_loop, freeze_disk])
def test_lease_renewed_through_the_leader_survives_a_leader_stall(
    start: Callable[..., Scripted], stall: Callable[[Scripted, Process], None], size: int
) -> None:
    scripted = start(size)
    assert_lease_outlasts(scripted, stall, [scripted.leader])


def test_leader_with_a_frozen_disk_is_replaced(start: Callable[..., Scripted]) -> None:
    scripted = start()
    frozen = scripted.leader
    freeze_disk(scripted, frozen)
    scripted.until(lambda: scripted.cluster.leader() not in (None, frozen), seconds=2)
    assert isinstance(scripted.ask(scripted.leader.name, rpc.PutRequest(key=b"k")), rpc.PutResponse)


def test_leader_keeps_its_leadership_if_all_disks_are_slow(start: Callable[..., Scripted]) -> None:
    scripted = start()
    term = scripted.leader.core.member.node.term
    for machine in scripted.machines:
        machine.fsync_seconds = 1.0
    for _ in range(20):
        scripted.ask(scripted.leader.name, rpc.PutRequest(key=b"k"))
    assert scripted.leader.core.member.node.term == term


def test_read_times_out_while_the_raft_loop_is_blocked(start: Callable[..., Scripted]) -> None:
    scripted = start()
    leader = scripted.leader
    block_raft_loop(scripted, leader)
    scripted.client.timeout_seconds = 20
    answer = scripted.ask(leader.name, rpc.RangeRequest(key=b"k"))
    assert isinstance(answer, errors.RequestError) and answer.message == errors.Timeout.message


def test_leader_whose_ticks_are_always_late_renews_leases(
    start: Callable[..., Scripted], monkeypatch: pytest.MonkeyPatch
) -> None:
    def delay_ticks(scripted: Scripted, leader: Process) -> None:
        monkeypatch.setattr(leader.core.member.leadership, "is_active_leader", lambda now: False)

    scripted = start()
    assert_lease_outlasts(scripted, delay_ticks, scripted.followers[:1])


def test_leader_paused_during_a_confirmation_does_not_renew_a_revoked_lease(
    start: Callable[..., Scripted],
) -> None:
    scripted = start()
    old = scripted.leader
    lease_id = scripted.ask(old.name, rpc.LeaseGrantRequest(TTL=600)).ID
    for follower in scripted.followers:
        scripted.fabric.slow[follower.name, old.name] = 0.1
    old.loop.pause()
    scripted.run(0.4)
    old.loop.resume()
    scripted.renew(old.name, lease_id)
    scripted.run(0.05)
    old.loop.pause()
    scripted.run(0.2)  # the confirmation arrives
    scripted.isolate(old.name)
    scripted.until(lambda: scripted.cluster.leader() not in (None, old))
    scripted.ask(scripted.leader.name, rpc.LeaseRevokeRequest(ID=lease_id))
    scripted.run(1)
    old.loop.resume()
    scripted.run(0.2)
    ttls = scripted.renew(old.name, lease_id)
    scripted.run(1)
    assert not ttls
