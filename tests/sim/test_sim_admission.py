"""Members that lose their disks wait, and are refilled (spec/admission.md)."""

from __future__ import annotations

import itertools
import re
from contextlib import closing, suppress
from dataclasses import replace

import pytest

from kvserver.app.recovery.repair import SelfRepair
from kvserver.limits import SNAPSHOT_DISK_RESERVE_BYTES
from kvserver.proto import rpc_pb2 as rpc
from kvserver.raft.types import HardState
from kvserver.rafthttp.admission.newcomer import REFILL_SECONDS, Refill
from kvserver.storage.last_use_file import UseRecord, read_use_record, write_use_record
from tests.sim import admission_schedules as schedules
from tests.sim.schedules import add_member
from tests.support.sim.cluster import Cluster
from tests.support.sim.damage import data_files
from tests.support.sim.faults import profile_of
from tests.support.sim.invariants import Durable
from tests.support.sim.machine import Machine, peer_url
from tests.support.sim.scripted import Scripted
from tests.support.storage.sim_fs import Crash

pytestmark = pytest.mark.integration

SEEDS = 10


@pytest.mark.parametrize(
    ("schedule", "size"),
    [
        (schedules.emptied_member_next_to_a_lagging_one, 3),
        (schedules.disk_that_comes_back_next_to_a_lagging_member, 3),
        (schedules.founder_of_two_voters_loses_its_disk, 1),
        (schedules.rollout_without_the_volumes, 3),
        (schedules.rollout_without_the_volumes, 5),
        (schedules.two_of_four_voters_lose_their_disks, 4),
    ],
)
def test_lost_disk_loses_no_write_and_all_members_serve_again(schedule, size: int) -> None:
    with closing(Scripted(size, **schedules.SETTINGS)) as scripted:
        assert not schedule(scripted)


def test_one_of_two_voters_waits_while_the_other_has_an_unfinished_promotion() -> None:
    """The promotion may be committed, and the two other voters may have acknowledged writes."""
    with closing(Scripted(1, **schedules.SETTINGS)) as scripted:
        [founder] = scripted.machines
        survivor = add_member(scripted, "m2")
        learner = add_member(scripted, "m3", is_learner=True)
        scripted.run(6.0)
        node = survivor.process.core.member.node
        last = node.last_index
        scripted.begin(founder.name, rpc.MemberPromoteRequest(ID=learner.process.member_id))
        scripted.until(lambda: node.last_index > last)
        scripted.fabric.set_cut({(founder.name, survivor.name)})
        scripted.run(0.5)
        schedules.write(scripted, b"acknowledged")
        learner.crash()
        founder.swap_disk()
        scripted.heal()
        founder.start()
        scripted.run(10.0)
        assert not founder.refills and "no quorum without it" in founder.process.newcomer.reason


@pytest.mark.parametrize("size", [3, 4])
def test_new_member_waits_until_it_reaches_more_than_half_of_the_voters(size: int) -> None:
    """Half of the voters may never have heard of an earlier directory of this member."""
    with closing(Scripted(size, **schedules.SETTINGS)) as scripted:
        scripted.run(6.0)  # until the leader's connections count as stable
        unreachable = [follower.name for follower in scripted.followers[:2]]
        request = rpc.MemberAddRequest(peerURLs=[peer_url("new")], isLearner=True)
        scripted.ask(scripted.leader.name, request)
        machine = scripted.cluster.add_machine("new")
        scripted.fabric.set_cut({("new", name) for name in unreachable})
        machine.start()
        scripted.run(10.0)
        assert not machine.has_served and "no quorum" in machine.process.newcomer.reason
        scripted.fabric.set_cut({("new", unreachable[0])})
        scripted.until(lambda: machine.has_served)


@pytest.mark.parametrize("is_new", [False, True], ids=["emptied", "new"])
def test_member_whose_disk_cannot_hold_the_log_waits_for_the_space_that_it_names(is_new) -> None:
    with closing(Scripted(3, **schedules.SETTINGS)) as scripted:
        scripted.run(6.0)  # until the leader's connections count as stable
        scripted.ask(scripted.leader.name, rpc.PutRequest(key=b"large", value=bytes(900_000)))
        if is_new:
            request = rpc.MemberAddRequest(peerURLs=[peer_url("new")], isLearner=True)
            scripted.ask(scripted.leader.name, request)
            machine = scripted.cluster.add_machine("new")
        else:
            machine = scripted.followers[0].machine
            machine.swap_disk()
        fs = machine.disk.fs
        fs.capacity = SNAPSHOT_DISK_RESERVE_BYTES + 900_000
        machine.start()
        scripted.run(8.0)
        [megabytes] = re.findall(r"(\d+) MB must be free", machine.process.newcomer.reason)
        assert not scripted.leader.network.identity.gate.facts().record.refills

        fs.capacity += int(megabytes) * 10**6 - fs.free_bytes("/")
        scripted.run(8.0)
        assert scripted.ask(machine.name, rpc.RangeRequest(key=b"large", serializable=True)).count


def start_empty(scripted: Scripted, machine: Machine) -> None:
    machine.swap_disk()
    machine.start()
    scripted.run(8.0)


def test_refused_member_stays_out_after_the_period_and_with_another_empty_disk() -> None:
    with closing(Scripted(3, **schedules.SETTINGS, refill_seconds=10.0)) as scripted:
        first, second, third = scripted.machines
        schedules.lose_disk(scripted, first)
        start_empty(scripted, second)
        scripted.run(10.0)
        for machine in first, third:
            machine.crash()
            machine.start()
        start_empty(scripted, second)
        assert second.is_refused_as_repetition and not second.refills
        assert "remove the member and add it again" in second.process.newcomer.reason
        known = third.process.network.identity.gate.facts().record.generations
        assert second.process.member_id not in known


def test_disks_that_are_lost_a_period_apart_are_all_refilled() -> None:
    with closing(Scripted(3, **schedules.SETTINGS, refill_seconds=10.0)) as scripted:
        for machine in scripted.machines:
            schedules.lose_disk(scripted, machine)
            scripted.run(11.0)
        assert [machine.refills for machine in scripted.machines] == [1, 1, 1]


def test_same_member_is_refilled_again_and_again() -> None:
    with closing(Scripted(3, **schedules.SETTINGS)) as scripted:
        for _ in range(3):
            schedules.lose_disk(scripted, scripted.machines[0])
        assert scripted.machines[0].refills == 3


def test_refill_of_a_member_that_is_down_still_counts() -> None:
    with closing(Scripted(5, **schedules.SETTINGS)) as scripted:
        first, second, third, *_ = scripted.machines
        schedules.lose_disk(scripted, first)
        schedules.lose_disk(scripted, second)
        first.crash()
        start_empty(scripted, third)
        assert third.is_refused_as_repetition


def test_two_members_that_ask_at_once_do_not_both_complete_a_majority() -> None:
    with closing(Scripted(5, **schedules.SETTINGS)) as scripted:
        first, second, third, *_ = scripted.machines
        schedules.lose_disk(scripted, first)
        second.swap_disk()
        third.swap_disk()
        second.start()
        third.start()
        scripted.run(15.0)
        assert second.refills + third.refills <= 1


def test_second_of_two_voters_is_told_to_force_the_other() -> None:
    with closing(Scripted(2, **schedules.SETTINGS)) as scripted:
        first, second = scripted.machines
        schedules.lose_disk(scripted, first)
        start_empty(scripted, second)
        assert "start the other voter with --force-new-cluster" in second.process.newcomer.reason


@pytest.mark.parametrize("size", [2, 3])
def test_old_copy_is_refilled_after_a_change_of_leader(size: int) -> None:
    with closing(Scripted(size, **schedules.SETTINGS)) as scripted:
        schedules.write(scripted, b"old")
        copied = scripted.followers[0].machine
        leader = scripted.leader.machine
        copied.copy_disk()
        leader.crash()
        for machine in copied, leader:
            machine.start()
        scripted.run(5.0)
        if scripted.leader is copied.process:
            scripted.leader.core.member.node.transfer_leader(leader.process.member_id)
            scripted.run(3.0)
        schedules.write(scripted, b"new")
        scripted.run(1.0)
        copied.swap_disk(is_back=True)
        copied.start()
        scripted.until(lambda: copied.refills == 1 and not copied.is_damaged)
        assert scripted.ask(copied.name, schedules.READ).kvs[0].value == b"new"


@pytest.mark.parametrize(("size", "gets_in"), [(2, False), (3, True), (4, False), (5, True)])
def test_new_voter_gets_in_without_a_quorum_only_as_an_even_one(size: int, gets_in: bool) -> None:
    """So many voters fail before its first start that the quorum needs the new one."""
    with closing(Scripted(size, **schedules.SETTINGS)) as scripted:
        scripted.run(6.0)  # until the leader's connections count as stable
        schedules.write(scripted, b"acknowledged")
        scripted.ask(scripted.leader.name, rpc.MemberAddRequest(peerURLs=[peer_url("new")]))
        scripted.run(1.0)
        for machine in scripted.machines[: size // 2]:
            machine.crash()
        new = scripted.cluster.add_machine("new")
        new.start()
        scripted.run(20.0)
        assert new.has_served == gets_in
        if gets_in:
            assert scripted.ask("new", schedules.READ).kvs[0].value == b"acknowledged"


def test_old_copy_under_the_same_leader_counts_as_a_refill() -> None:
    with closing(Scripted(3, **schedules.SETTINGS)) as scripted:
        first, second = (follower.machine for follower in scripted.followers)
        first.copy_disk()
        first.start()
        schedules.write(scripted, b"new")
        scripted.run(2.0)
        first.swap_disk(is_back=True)
        first.start()
        scripted.until(lambda: not first.is_damaged)
        assert (first.refills, first.repairs) == (1, 0)
        start_empty(scripted, second)
        assert second.is_refused_as_repetition


def test_emptied_fourth_voter_without_a_quorum_can_still_return_with_its_volume() -> None:
    with closing(Scripted(4, **schedules.SETTINGS)) as scripted:
        down, emptied, *_ = scripted.machines
        schedules.write(scripted, b"acknowledged")
        down.crash()
        start_empty(scripted, emptied)
        scripted.run(10.0)
        assert "no quorum" in emptied.process.newcomer.reason
        emptied.swap_disk(is_back=True)
        emptied.start()
        scripted.until(lambda: not emptied.is_damaged)
        assert not emptied.refills


def test_disk_of_an_earlier_refill_is_refilled_when_it_comes_back() -> None:
    """Each refill needs a new generation, or the others couldn't tell the two disks apart."""
    with closing(Scripted(3, **schedules.SETTINGS)) as scripted:
        schedules.lose_disk(scripted, scripted.machines[2])
        assert not schedules.disk_that_comes_back_next_to_a_lagging_member(scripted)
        assert scripted.machines[2].refills == 3


def test_disk_that_comes_back_claims_no_knowledge_of_the_users_last_use() -> None:
    with closing(Scripted(3, **schedules.SETTINGS)) as scripted:
        machine = scripted.machines[0]
        directory = f"{machine.disk.root}/data/member"
        write_use_record(machine.disk.fs, directory, UseRecord(since=1))
        schedules.lose_disk(scripted, machine)
        machine.swap_disk(is_back=True)
        machine.start()
        scripted.until(lambda: not machine.is_damaged)
        assert read_use_record(machine.disk.fs, directory).since == 0


@pytest.mark.parametrize("step", list(range(2, 80, 3)))
def test_crash_during_a_refill_keeps_the_old_files_and_the_member_returns(
    monkeypatch, step
) -> None:
    refill = SelfRepair.refill

    def crashing(self: SelfRepair, grant: Refill) -> None:
        monkeypatch.setattr(SelfRepair, "refill", refill)
        self.fs.crash_at = self.fs.calls + step
        with suppress(Crash):
            refill(self, grant)
        machine.disk.crash(machine.rng)
        monkeypatch.setattr(machine, "start", start_with_any_log)

    def start_with_any_log() -> None:
        scripted.cluster.invariants.durable[machine.name] = Durable(HardState(), 0, 0)
        Machine.start(machine)

    with closing(Scripted(3, **schedules.SETTINGS)) as scripted:
        machine = scripted.machines[0]
        schedules.write(scripted, b"old")
        schedules.lose_disk(scripted, machine)
        schedules.write(scripted, b"new")
        monkeypatch.setattr(SelfRepair, "refill", crashing)
        machine.swap_disk(is_back=True)
        machine.start()
        scripted.until(lambda: not machine.is_damaged)
        assert scripted.ask(machine.name, schedules.READ).kvs[0].value == b"new"
        kept = [path for path in data_files(machine.disk) if path.endswith(".set-aside")]
        assert any(b"old" in machine.disk.fs.read_file(path) for path in kept)


def test_random_lost_disks_with_other_faults_violate_no_invariant() -> None:
    seeds = (s for s in itertools.count(1) if profile_of(s, "damage").settings.has_damage)
    refills = 0
    for seed in itertools.islice(seeds, SEEDS):
        profile = profile_of(seed, "damage")
        seconds = 5.0 if seed % 2 else REFILL_SECONDS
        settings = replace(profile.settings, has_admission=True, refill_seconds=seconds)
        profile = replace(profile, settings=settings)
        cluster = Cluster(seed, seconds=35.0, profile=profile)
        cluster.run()
        refills += sum(machine.refills for machine in cluster.machines.values())
    assert refills >= SEEDS // 2
