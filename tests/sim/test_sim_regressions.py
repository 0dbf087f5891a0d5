"""Known problems of etcd and bugs found by the simulator, reproduced step by step on the real
code."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any
from unittest.mock import Mock

import pytest

from kvserver import errors
from kvserver.apply.command import Kind
from kvserver.auth.identity import NOBODY
from kvserver.limits import WORK_LIMITS
from kvserver.member.proposals import CallbackWaiter
from kvserver.proto import rpc_pb2 as rpc
from kvserver.raft.types import Message, MessageType
from tests.sim.schedules import READ, ask_with_only_an_early_commit_hint, put
from tests.support.sim.scripted import Scripted

pytestmark = pytest.mark.integration

Make = Callable[..., Scripted]


@pytest.fixture
def make() -> Iterator[Make]:
    clusters: list[Scripted] = []

    def build(**settings: Any) -> Scripted:
        clusters.append(Scripted(**settings))
        return clusters[-1]

    yield build
    for cluster in clusters:
        cluster.close()


def keys_of(scripted: Scripted, target: str) -> list[bytes]:
    request = rpc.RangeRequest(key=b"\x00", range_end=b"\x00")
    return [kv.key for kv in scripted.ask(target, request).kvs]


def test_replaced_leader_does_not_expire_leases(make: Make) -> None:
    """The old leader was paused while a new leader was elected and renewed the lease. When it
    resumes, its timers run before it learns of the new leader (spec/lease.md E1; found by seed
    10)."""
    scripted = make()
    old = scripted.leader
    granted = scripted.ask(old.name, rpc.LeaseGrantRequest(TTL=3))
    scripted.ask(old.name, rpc.PutRequest(key=b"leased", lease=granted.ID))
    old.loop.pause()
    scripted.until(lambda: scripted.leader is not old)
    new = scripted.leader
    scripted.run(2.0)
    lessor = new.core.state.lessor
    assert lessor.renew(granted.ID, new.clock.monotonic()) == 3
    # The old leader handles everything it has missed in order of time: timers first.
    old.loop.resume()
    scripted.run(1.5)
    assert keys_of(scripted, new.name) == [b"leased"]
    assert scripted.cluster.invariants.revoked == {}


def test_leader_that_was_paused_is_not_active_until_it_confirms_its_leadership(make: Make) -> None:
    scripted = make()
    leader = scripted.leader
    member = leader.core.member
    leader.loop.pause()
    scripted.run(0.6)
    leader.loop.resume()
    scripted.run(0.3)
    assert scripted.leader is leader
    assert not member.leadership.is_active_leader(leader.clock.monotonic())
    task = leader.loop.create_task(member.leadership.confirm_leadership())
    scripted.until(task.done)
    assert member.leadership.is_active_leader(leader.clock.monotonic())


@pytest.mark.parametrize("is_asked_directly", [True, False])
@pytest.mark.parametrize("is_renewed", [True, False])
@pytest.mark.parametrize("is_revoked", [True, False])
def test_lease_request_sees_a_grant_or_revoke_that_a_follower_committed_before_the_leader(
    make: Make, is_revoked: bool, is_renewed: bool, is_asked_directly: bool
) -> None:
    """A follower may know that a lease was granted or revoked before its leader (spec/lease.md
    K7)."""
    scripted = make()
    leader, (by, third) = scripted.leader, scripted.followers
    receiver = leader if is_asked_directly else third
    if is_revoked:
        lease_id = scripted.ask(leader.name, rpc.LeaseGrantRequest(TTL=60)).ID
        scripted.run(1.0)
        ask_with_only_an_early_commit_hint(scripted, by, rpc.LeaseRevokeRequest(ID=lease_id))
    else:
        request = rpc.LeaseGrantRequest(TTL=60)
        lease_id = ask_with_only_an_early_commit_hint(scripted, by, request).ID
    if is_renewed:
        answers = scripted.renew(receiver.name, lease_id)
        scripted.until(lambda: bool(answers))
        assert answers == [0 if is_revoked else 60]
    else:
        left = scripted.ask(receiver.name, rpc.LeaseTimeToLiveRequest(ID=lease_id))
        assert (left.TTL == -1) is is_revoked


@pytest.mark.parametrize("size", [1, 3])
def test_lease_requests_wait_until_committed_entries_are_applied(make: Make, size: int) -> None:
    """An unknown lease may be granted by an entry that isn't applied yet (spec/lease.md K7, T3)."""
    scripted = make(size=size)
    leader = scripted.leader
    member = leader.core.member
    scripted.run(1.0)
    leader.stall_applying(0.5)
    scripted.begin(leader.name, rpc.LeaseGrantRequest(ID=7, TTL=60))
    scripted.until(lambda: member.node.committed > member.apply_loop.applied_index)

    renewals = scripted.renew(leader.name, 7)
    left = scripted.ask(leader.name, rpc.LeaseTimeToLiveRequest(ID=7))
    scripted.until(lambda: bool(renewals))
    assert renewals == [60]
    assert left.grantedTTL == 60


@pytest.mark.parametrize(
    "write", [put(b"v"), rpc.LeaseRevokeRequest(ID=2**40)], ids=["put", "revoke"]
)
@pytest.mark.parametrize("is_forwarded", [False, True])
def test_renewal_does_not_wait_for_the_commit_of_an_unrelated_write(
    make: Make, write: Any, is_forwarded: bool
) -> None:
    scripted = make()
    leader = scripted.leader
    for lease_id in (7654321, 2**40):
        scripted.ask(leader.name, rpc.LeaseGrantRequest(ID=lease_id, TTL=60))
    scripted.run(1.0)
    ask_with_only_an_early_commit_hint(scripted, scripted.followers[0], write)
    receiver = scripted.followers[1] if is_forwarded else leader
    answers, node = scripted.renew(receiver.name, 7654321), leader.core.member.node
    unknown = scripted.renew(receiver.name, 12345678)
    scripted.until(lambda: bool(answers and unknown))
    assert answers + unknown == [60, 0] and node.committed < node.observable_commit_index


def test_follower_next_to_an_old_etcd_accepts_a_revision_that_it_has_not_applied(
    make: Make, monkeypatch: pytest.MonkeyPatch
) -> None:
    scripted = make()
    leader, slow = scripted.leader, scripted.followers[0]
    monkeypatch.setattr(type(slow.core.member.state.membership), "rules_version", lambda _: (3, 6))
    scripted.fabric.slow[leader.name, slow.name] = 0.2
    read = rpc.RangeRequest(key=b"k", revision=scripted.ask(leader.name, put(b"1")).header.revision)
    operations = rpc.RequestOp(request_put=put(b"2")), rpc.RequestOp(request_range=read)
    answer = scripted.ask(slow.name, rpc.TxnRequest(success=operations))
    assert answer.responses[1].response_range.kvs[0].value == b"1"


def test_reelected_leader_forgets_the_leases_that_expired_in_its_last_term(make: Make) -> None:
    scripted = make()
    leader, count = scripted.leader, WORK_LIMITS.lease_revokes_per_round_max + 10
    member = leader.core.member
    for _ in range(count):
        scripted.begin(leader.name, rpc.LeaseGrantRequest(TTL=5))
    scripted.run(4.9)
    for follower in scripted.followers:
        follower.loop.pause()
    scripted.isolate(leader.name)
    scripted.until(lambda: not member.leadership.is_leader)
    scripted.heal()
    next(p for p in scripted.cluster.processes() if p is not leader).loop.resume()
    scripted.until(lambda: member.state.lessor.is_primary)
    extended = len(member.state.lessor)
    scripted.run(2.0)
    assert count > len(member.state.lessor) == extended > 0


@pytest.mark.parametrize("is_reached", [True, False])
def test_write_during_a_leadership_transfer_waits_until_the_transfer_ends(
    make: Make, is_reached: bool
) -> None:
    """The new leader applies the write, or the old one does after aborting the transfer
    (spec/kv.md E6)."""
    scripted = make()
    old, target = scripted.leader, scripted.followers[0]
    if not is_reached:
        target.loop.pause()
    old.core.member.node.transfer_leader(target.core.member.node.id)
    old.core.member.main_loop.wake()
    answered = scripted.begin(old.name, rpc.PutRequest(key=b"k"))
    if not is_reached:
        scripted.run(0.3)
        assert answered == []
    scripted.until(lambda: bool(answered))
    assert isinstance(answered[0], rpc.PutResponse)
    assert (scripted.leader is old) is not is_reached


@pytest.mark.parametrize("is_reached", [True, False])
@pytest.mark.parametrize("is_target", [True, False])
def test_forwarded_write_during_a_leadership_transfer_waits_until_the_transfer_ends(
    make: Make, is_reached: bool, is_target: bool
) -> None:
    """The write goes to the new leader, or the old one finally applies it. The forwarding member
    gives up only if it reaches neither (spec/kv.md E5, E6)."""
    scripted = make()
    old = scripted.leader
    target, other = scripted.followers
    by = target if is_target else other
    held = old.core.member.messages._held
    scripted.run(1.0)  # the target needs all entries to win an election
    # The target never receives the request to campaign, so the old leader keeps waiting.
    scripted.fabric.set_cut({(old.name, target.name)})
    old.core.member.node.transfer_leader(target.core.member.node.id)
    old.core.member.main_loop.wake()
    answered = scripted.begin(by.name, rpc.PutRequest(key=b"k"))
    scripted.until(lambda: bool(held))
    assert answered == []
    if is_reached:
        scripted.heal()
        old_member, target_member = old.core.member, target.core.member
        last_word = Message(
            MessageType.TIMEOUT_NOW,
            target_member.node.id,
            old_member.node.id,
            old_member.node.term,
        )
        target_member.inbox.receive([last_word])
    scripted.until(lambda: not held)
    scripted.heal()
    scripted.until(lambda: bool(answered))
    assert isinstance(answered[0], rpc.PutResponse)
    assert (scripted.leader is target) or not is_reached


def test_next_leader_does_not_revoke_a_lease_that_expired_during_the_leadership_transfer(
    make: Make,
) -> None:
    """Regression test: a lease expired during a leadership transfer, and the next leader revoked it
    although it had been renewed there (spec/lease.md E1; found by seed 700108)."""
    scripted = make()
    old, target = scripted.leader, scripted.followers[0]
    granted = scripted.ask(old.name, rpc.LeaseGrantRequest(TTL=60))
    scripted.fabric.set_cut({(old.name, target.name)})
    member = old.core.member
    member.node.transfer_leader(target.core.member.node.id)
    member.main_loop.wake()
    scripted.run(0.01)
    answered = scripted.begin(old.name, rpc.PutRequest(key=b"k"))
    scripted.until(lambda: len(member.proposals) == 1)
    request = rpc.LeaseRevokeRequest(ID=granted.ID)
    results: list[errors.RequestError | None] = []
    waiter = CallbackWaiter(results.append)
    member.proposals.propose_as_leader(Kind.LEASE_REVOKE, request, waiter, NOBODY)
    assert results and results[0] is not None
    assert len(member.proposals) == 1, "the put is still waiting"
    scripted.heal()
    scripted.until(lambda: bool(answered))
    assert isinstance(answered[0], rpc.PutResponse)
    assert scripted.cluster.invariants.revoked == {}


@pytest.mark.parametrize(("size", "write_seconds"), [(1, 0.12), (1, 3.0), (3, 1.2)])
def test_disk_slower_than_the_raft_tick_does_not_prevent_an_election(
    make: Make, size: int, write_seconds: float
) -> None:
    """A campaign must not begin while the vote of the previous one is being written."""
    scripted = make(size=size, fsync_seconds=write_seconds)
    assert isinstance(
        scripted.ask(scripted.leader.name, rpc.RangeRequest(key=b"k")), rpc.RangeResponse
    )


@pytest.mark.parametrize("is_leader", [True, False])
def test_write_timeout_after_a_link_failure_reports_the_lost_connection(
    make: Make, is_leader: bool
) -> None:
    """The connections work again when the write times out, but it may have been lost before
    (spec/kv.md E5)."""
    scripted = make()
    process = scripted.leader if is_leader else scripted.followers[0]
    member = process.core.member
    scripted.run(5.0)
    started_at = process.clock.monotonic()
    scripted.run(0.1)
    assert type(member.timeouts.choose(member.leadership.leader, started_at)) is errors.Timeout
    scripted.isolate(process.name)
    scripted.run(0.1)
    scripted.heal()
    scripted.run(0.1)
    assert member.leadership.leader
    assert (
        type(member.timeouts.choose(member.leadership.leader, started_at))
        is errors.TimeoutDueToConnectionLost
    )


def test_paused_leader_counts_and_logs_late_heartbeats(make: Make) -> None:
    scripted = make()
    leader = scripted.leader
    scripted.run(1.0)
    counters = leader.core.member.runtime.counters
    assert counters.late_heartbeats == 0
    leader.loop.pause()
    scripted.run(0.4)
    leader.loop.resume()
    scripted.run(0.2)
    assert counters.late_heartbeats == len(scripted.followers)
    lines = [line for line in scripted.world.lines or [] if "failed to send out heartbeat" in line]
    assert len(lines) == len(scripted.followers)
    assert all("expected_duration=0.2" in line for line in lines)


def test_write_forwarded_to_a_dead_leader_fails(make: Make) -> None:
    scripted = make()
    old, by = scripted.leader, scripted.followers[0]
    scripted.fabric.set_cut({(by.name, old.name)})
    answered = scripted.begin(by.name, rpc.PutRequest(key=b"k"))
    scripted.run(0.05)
    old.machine.crash()
    scripted.until(lambda: scripted.cluster.leader() not in (None, old))
    scripted.until(lambda: bool(answered), 2.5)
    assert "previous leader failure" in str(answered[0])


def test_rejected_conf_change_does_not_extend_leases(make: Make) -> None:
    """An empty entry replaces the rejected change, and looks like the entry at the start of a term
    (found by seed 901783)."""
    scripted = make()
    leader = scripted.leader
    granted = scripted.ask(leader.name, rpc.LeaseGrantRequest(TTL=60))
    scripted.run(10.0)
    member = leader.core.member
    applied = member.apply_loop.applied_index
    member.node.propose([b""])
    member.main_loop.wake()
    scripted.until(lambda: member.apply_loop.applied_index > applied)
    left = scripted.ask(leader.name, rpc.LeaseTimeToLiveRequest(ID=granted.ID))
    assert left.TTL <= 50


def test_removed_leader_does_not_retry_proposals_endlessly(
    make: Make, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A removed leader rejects all proposals until it exits, including its own (found by seed
    9001850)."""
    scripted = make(is_strict=False)
    leader = scripted.leader
    cluster, member = leader.core.cluster, leader.core.member
    scripted.begin(leader.name, rpc.MemberRemoveRequest(ID=member.node.id))
    scripted.until(lambda: leader.core.state.membership.is_removed(member.node.id))
    assert member.leadership.is_leader
    # As if it had been removed right after the read with which publishing begins.
    monkeypatch.setattr(member.reads, "readable", member.leadership.leader_known)
    cluster.published = leader.loop.create_future()
    propose = Mock(wraps=member.proposals.propose)
    monkeypatch.setattr(member.proposals, "propose", propose)
    cluster.start()
    scripted.run(0.5)
    assert 0 < propose.call_count <= 4


@pytest.mark.parametrize("removes_leader", [False, True])
@pytest.mark.parametrize("steps", range(1, 13))
def test_survivor_of_two_voters_goes_on_after_a_crash_at_any_step_of_the_removal(
    make: Make, removes_leader: bool, steps: int
) -> None:
    """The removed member never votes again, so the survivor must not wait for it (found by seeds
    800357 and 2000311)."""
    scripted = make(size=2, seed=steps, is_strict=False)
    removed, survivor = scripted.followers[0], scripted.leader
    if removes_leader:
        removed, survivor = survivor, removed
    scripted.run(1.0)
    scripted.begin(removed.name, rpc.MemberRemoveRequest(ID=removed.core.member.node.id))
    survivor.steps_left = steps
    scripted.run(3.0)
    if len(scripted.cluster.invariants.members) == 1:
        removed.machine.crash()
    survivor.machine.crash()
    survivor.machine.start()
    scripted.run(8.0)
    assert isinstance(scripted.ask(survivor.name, put(b"v")), rpc.PutResponse)


def test_flush_in_the_middle_of_an_apply_batch_keeps_data_and_applied_index_consistent(
    make: Make,
) -> None:
    """A physical compaction waits for the disk and is answered in the middle of a slice of entries,
    whose effects have no applied index yet (found by seed 30031)."""
    scripted = make(size=1)
    leader = scripted.leader
    scripted.ask(leader.name, rpc.PutRequest(key=b"k", value=b"1"))
    scripted.ask(leader.name, rpc.CompactionRequest(revision=2))
    scripted.run(1.0)
    leader.loop.pause()  # so that both are applied in one slice
    put = scripted.begin(leader.name, rpc.PutRequest(key=b"k", value=b"2"))
    scripted.run(0.01)
    compaction = scripted.begin(leader.name, rpc.CompactionRequest(revision=1, physical=True))
    scripted.run(0.01)
    leader.loop.resume()
    scripted.until(lambda: bool(put and compaction))
    leader.machine.crash()
    leader.machine.start()  # the invariants compare the state with the applied index
    scripted.until(lambda: bool(scripted.cluster.processes()[0].is_serving))
    assert scripted.ask(leader.name, rpc.RangeRequest(key=b"k")).kvs[0].version == 2


def test_changes_without_an_index_are_not_durable_while_their_flush_runs(make: Make) -> None:
    """A repaired member then saw no free pages after its compactions, and stayed over its quota."""
    scripted = make(size=1)
    leader, sizes = scripted.leader, []
    storage = leader.core.storage
    scripted.run(5.0)

    def change() -> None:
        storage.backend.put("cluster", b"unused", bytes(1000))
        storage.flush_now()
        storage.when_durable(lambda: sizes.append(storage.backend.size_in_use_bytes))

    before = storage.backend.size_in_use_bytes
    scripted.world.call_soon(leader.loop, change)
    scripted.until(lambda: bool(sizes))
    assert sizes[0] > before


def test_only_voter_with_an_unapplied_promotion_reads_what_the_new_voter_acknowledged(
    make: Make,
) -> None:
    scripted = make(size=1)
    first, second = scripted.leader, scripted.add_learner()
    scripted.ask(first.name, put(b"old"))
    first.stall_applying(3.0)
    scripted.begin(first.name, rpc.PutRequest(key=b"slow"))
    scripted.run(0.1)
    scripted.begin(first.name, rpc.MemberPromoteRequest(ID=second.member_id))
    scripted.until(lambda: not second.core.member.leadership.is_learner)
    assert isinstance(scripted.ask(second.name, put(b"new")), rpc.PutResponse)
    assert first.core.member.node.conf_state.voters == (first.member_id,)
    scripted.client.timeout_seconds = 5.0
    assert scripted.ask(first.name, READ).kvs[0].value == b"new"


def test_distant_members_with_a_long_election_timeout_can_be_changed(make: Make) -> None:
    """A member needs three round trips to show that it is ready."""
    scripted = make(election_ms=5000)
    scripted.client.timeout_seconds = 15.0
    scripted.run(6.0)
    learner = scripted.add_learner()
    scripted.fabric.distance_seconds = 0.4
    scripted.run(6.0)
    for request, expected in (
        (rpc.MemberPromoteRequest(ID=learner.member_id), rpc.MemberPromoteResponse),
        (rpc.MemberRemoveRequest(ID=learner.member_id), rpc.MemberRemoveResponse),
    ):
        assert isinstance(scripted.ask(scripted.leader.name, request), expected)


def test_change_of_members_does_not_wait_for_a_member_that_it_does_not_need(make: Make) -> None:
    """The caller would give up, and the change would be made afterwards."""
    scripted = make(election_ms=5000)
    scripted.run(6.0)
    leader, (stalled, _) = scripted.leader, scripted.followers
    learner = scripted.add_learner()
    stalled.core.member.reads.readable = stalled.loop.create_future
    removed = scripted.ask(leader.name, rpc.MemberRemoveRequest(ID=learner.member_id))
    assert isinstance(removed, rpc.MemberRemoveResponse)
