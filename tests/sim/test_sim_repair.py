"""Members with damaged files repair themselves, or change nothing (docs/guides/damage.md)."""

from __future__ import annotations

import errno
import itertools
import os
from collections.abc import Iterator
from contextlib import closing, suppress
from typing import Any

import pytest

from kvserver.app.bootstrap import NewCluster, recover
from kvserver.app.recovery.repair import REPAIR_PERIOD_DAYS, REPAIRS_MAX, SelfRepair
from kvserver.errors import FatalError
from kvserver.limits import SNAPSHOT_DISK_RESERVE_BYTES
from kvserver.member.applying import conf_changes
from kvserver.membership import Membership
from kvserver.observability.logs import NULL_LOGGER
from kvserver.proto import rpc_pb2 as rpc
from kvserver.rpc.peers.member_changes import MemberChanges
from kvserver.storage.datadir import DataDir
from kvserver.storage.filesystem import write_file
from kvserver.storage.member_record import read_record, write_record
from kvserver.transport.http_message import HttpRequest
from tests.sim import schedules
from tests.sim.schedules import READ, add_member, begin_repair, put
from tests.support.sim.calls import CLIENT
from tests.support.sim.cluster import Cluster
from tests.support.sim.damage import SIM_KINDS, damage, data_files
from tests.support.sim.faults import profile_of
from tests.support.sim.machine import Machine
from tests.support.sim.scripted import Scripted
from tests.support.sim.world import Violation
from tests.support.storage.damage import BIT, DELETION, NOISE, ZEROED_END
from tests.support.storage.sim_fs import Crash, SimFs

pytestmark = pytest.mark.integration

SEEDS = 6


def cluster_with_data(size: int) -> Scripted:
    scripted = Scripted(
        size, has_damage=True, snapshot_entries=10, catch_up_entries=1, segment_bytes=1024
    )
    for number in range(25):
        scripted.ask(scripted.leader.name, put(b"%d" % number))
    scripted.run(0.5)
    return scripted


@pytest.fixture
def scripted() -> Iterator[Scripted]:
    with closing(cluster_with_data(3)) as scripted:
        yield scripted


def crash_and_damage(machine: Machine, ending: str = ".wal", kind: str = NOISE) -> None:
    """Damage the newest file whose name has this `ending`."""
    path = [path for path in data_files(machine.disk) if path.endswith(ending)][-1]
    damage(machine, path, kind, machine.world.rng("damage"))
    machine.crash()


def start_and_expect_data(scripted: Scripted, machine: Machine, value: bytes = b"24") -> None:
    scripted.cluster.restart(machine)
    scripted.until(lambda: not machine.is_damaged)
    assert machine.process is not None
    store = machine.process.core.state.store
    assert store.revision == scripted.cluster.invariants.revision
    assert scripted.ask(scripted.leader.name, READ).kvs[0].value == value
    scripted.cluster.invariants.check_hash(machine.process)


def forget_log(scripted: Scripted, machine: Machine) -> None:
    """Allow the member to start with a shorter log, but not in an earlier term."""
    durable = scripted.cluster.invariants.durable[machine.name]
    durable.last_index = durable.last_term = 0


def contents(machine: Machine) -> dict[str, bytes]:
    paths = [path for path in data_files(machine.disk) if not path.endswith(".lock")]
    return {path: machine.disk.fs.read_file(path) for path in paths}


def test_random_damage_with_other_faults_violates_no_invariant() -> None:
    seeds = (s for s in itertools.count(1) if profile_of(s, "damage").settings.has_damage)
    repairs = 0
    for seed in itertools.islice(seeds, SEEDS):
        cluster = Cluster(seed, seconds=35.0, profile=profile_of(seed, "damage"))
        cluster.run()
        repairs += sum(machine.repairs for machine in cluster.machines.values())
    assert repairs >= SEEDS


@pytest.mark.parametrize("ending", [".wal", ".snap", "/db", ".member", ".wal-end", ".format"])
def test_member_with_any_damage_to_one_file_returns(ending: str) -> None:
    for kind in SIM_KINDS:
        with closing(cluster_with_data(3)) as scripted:
            machine = scripted.leader.machine
            crash_and_damage(machine, ending, kind)
            start_and_expect_data(scripted, machine)
            crash_and_damage(machine, "/db")  # needs the files that the start has written again
            start_and_expect_data(scripted, machine)
            assert machine.repairs


def test_leader_of_a_restored_cluster_without_its_snapshot_file_still_sends_the_backup() -> None:
    with closing(Scripted(3, is_restored=True, has_damage=True)) as scripted:
        sender, receiver = (process.machine for process in scripted.followers)
        crash_and_damage(sender, ".snap", DELETION)
        sender.start()
        scripted.until(lambda: not sender.is_damaged)
        scripted.leader.core.member.node.transfer_leader(sender.process.member_id)
        scripted.until(lambda: scripted.cluster.leader() is sender.process)
        scripted.ask(sender.name, put(b"24"))
        crash_and_damage(receiver)
        start_and_expect_data(scripted, receiver)
        assert scripted.leader is sender.process


def test_repair_of_a_follower_keeps_the_leader(scripted: Scripted) -> None:
    leader, machine = scripted.leader, scripted.followers[0].machine
    term = leader.core.member.node.term
    crash_and_damage(machine)
    machine.start()
    scripted.until(lambda: leader.core.member.node.term > term)
    scripted.run(0.1)  # far less than an election timeout
    assert scripted.leader is leader


def test_repair_interrupted_at_any_step_is_completed(monkeypatch: pytest.MonkeyPatch) -> None:
    run = SelfRepair.run

    async def interrupted(self: SelfRepair, error: FatalError) -> None:
        monkeypatch.setattr(SelfRepair, "run", run)
        fs = machine.disk.fs
        fs.crash_at = fs.calls + step
        with suppress(Crash):
            await run(self, error)
        crashes.append(fs.calls == fs.crash_at)
        machine.world.call_soon(machine.fabric, machine.crash)
        await machine.repairing.loop.create_future()

    for step in itertools.count(1):
        crashes: list[bool] = []
        with closing(cluster_with_data(3)) as scripted:
            machine = scripted.followers[0].machine
            crash_and_damage(machine)
            damaged = {f"{path}.damaged": data for path, data in contents(machine).items()}
            monkeypatch.setattr(SelfRepair, "run", interrupted)
            machine.start()
            scripted.until(lambda crashes=crashes, m=machine: bool(crashes) and not m.repairing)
            forget_log(scripted, machine)
            start_and_expect_data(scripted, machine)
            kept = {path: data for path, data in contents(machine).items() if path in damaged}
            assert kept.pop(f"{machine.disk.root}/data/member/keydeck.wal-end.damaged")
            assert kept == {p: data for p, data in damaged.items() if "keydeck." not in p}, step
        if not crashes[0]:
            break
    assert step > 20


def test_damaged_member_changes_nothing_until_there_is_a_majority(scripted: Scripted) -> None:
    machine, other = (process.machine for process in scripted.followers)
    other.crash()
    crash_and_damage(machine, kind=ZEROED_END)
    before = contents(machine)
    machine.start()
    scripted.run(20.0)
    assert contents(machine) == before
    advice = [line for line in scripted.world.lines or () if "waits for a healthy" in line]
    assert "Start the other members" in advice[0]
    other.start()
    start_and_expect_data(scripted, machine)


@pytest.mark.parametrize("size", [1, 2])
def test_damaged_member_that_every_majority_needs_stops(size: int) -> None:
    with closing(cluster_with_data(size)) as scripted:
        machine = scripted.machines[0]
        crash_and_damage(machine, kind=ZEROED_END)
        before = contents(machine)
        machine.start()
        with pytest.raises(Violation, match="has no majority without it"):
            scripted.run(10.0)
        assert contents(machine) == before


def test_damaged_member_without_its_recorded_term_is_not_repaired(scripted: Scripted) -> None:
    machine = scripted.followers[0].machine
    crash_and_damage(machine, "/db")
    crash_and_damage(machine, ".wal-end", BIT)
    machine.start()
    with pytest.raises(Violation, match="db is damaged"):
        scripted.run(10.0)


def test_two_damaged_members_of_five_return() -> None:
    with closing(cluster_with_data(5)) as scripted:
        machines = [scripted.leader.machine, scripted.followers[0].machine]
        for machine in machines:
            crash_and_damage(machine)
            machine.start()
        for machine in machines:
            start_and_expect_data(scripted, machine)


def test_damaged_learner_of_a_single_voter_is_promoted_only_when_it_has_returned() -> None:
    with closing(cluster_with_data(1)) as scripted:
        learner = add_member(scripted, "m2", is_learner=True)
        promotion = rpc.MemberPromoteRequest(ID=learner.process.member_id)
        crash_and_damage(learner)
        assert "in sync with leader" in str(scripted.ask("m1", promotion))
        start_and_expect_data(scripted, learner)
        assert learner.repairs == 1
        assert isinstance(scripted.ask("m1", promotion), rpc.MemberPromoteResponse)


def stall_repair(scripted: Scripted, machine: Machine) -> int:
    """Begin a repair in which the member is connected but gets no data. Return its ID."""
    number, network = machine.process.member_id, scripted.leader.network
    network._send_snapshot = lambda message: None
    begin_repair(scripted, machine)
    scripted.run(8.0)
    assert machine.is_damaged and network.is_stable(number)
    return number


def test_repairing_member_is_no_spare_but_can_be_removed(scripted: Scripted) -> None:
    leader, (healthy, damaged) = scripted.leader, scripted.followers
    number = stall_repair(scripted, damaged.machine)
    for asked, other in ((leader, healthy), (healthy, leader)):
        removal = rpc.MemberRemoveRequest(ID=other.member_id)
        for request in (removal, rpc.MemberAddRequest(peerURLs=["http://new:2380"])):
            assert "unhealthy cluster" in str(scripted.ask(asked.name, request))
    removed = scripted.ask(healthy.name, rpc.MemberRemoveRequest(ID=number))
    assert isinstance(removed, rpc.MemberRemoveResponse)


def test_repairing_member_gives_no_member_list_to_a_member_that_joins(scripted: Scripted) -> None:
    """Its list is from before the repair, and doesn't say which members have started."""
    stall_repair(scripted, machine := scripted.followers[0].machine)
    statuses = []
    for process in (machine.process, scripted.leader):
        request = HttpRequest("GET", "/members", "", {}, b"", CLIENT)
        with pytest.raises(StopIteration) as end:
            process._peer_app._members(request).send(None)
        statuses.append(end.value.value.status)
    assert statuses == [503, 200]


def test_move_of_the_leadership_to_a_repairing_member_delays_no_write(scripted: Scripted) -> None:
    leader = scripted.leader
    number = stall_repair(scripted, scripted.followers[0].machine)
    member = leader.core.member
    changes = MemberChanges(
        member.runtime,
        member.node,
        member.state.membership,
        member.leadership,
        member.proposals,
        member.reads,
        member.inbox,
        leader.network,
        True,
    )
    move = changes.move_leader(member.state.membership.get(number))
    scripted.world.call_soon(leader.loop, leader.loop.create_task, move)
    scripted.run(0.1)
    answers = scripted.begin(leader.name, put(b"meanwhile"))
    scripted.run(0.2)
    assert [type(answer) for answer in answers] == [rpc.PutResponse]


@pytest.mark.parametrize("position", [0, 1])
def test_stopping_leader_is_not_succeeded_by_a_repairing_member(
    scripted: Scripted, position: int
) -> None:
    leader, followers = scripted.leader, scripted.followers
    stall_repair(scripted, followers.pop(position).machine)
    changes = MemberChanges(
        leader.core.member.runtime,
        leader.core.member.node,
        leader.core.member.state.membership,
        leader.core.member.leadership,
        leader.core.member.proposals,
        leader.core.member.reads,
        leader.core.member.inbox,
        leader.network,
        True,
    )
    scripted.world.call_soon(
        leader.loop, leader.loop.create_task, changes.transfer_leadership(1, NULL_LOGGER)
    )
    scripted.run(0.2)
    assert followers[0].core.member.leadership.is_leader


def test_learner_that_has_the_log_but_has_not_applied_it_is_not_promoted(
    scripted: Scripted,
) -> None:
    scripted.run(6.0)
    learner = scripted.add_learner()
    learner.core.member.reads.readable = learner.loop.create_future
    promotion = rpc.MemberPromoteRequest(ID=learner.member_id)
    assert "in sync with leader" in str(scripted.ask(scripted.leader.name, promotion))


def test_promotion_that_commits_during_a_repair_leaves_a_leader() -> None:
    with closing(Scripted(1, has_damage=True)) as scripted:
        assert not schedules.promotion_that_commits_during_a_repair(scripted)


def test_repairing_founder_is_not_elected_by_the_voters_of_its_first_entries() -> None:
    with closing(Scripted(1, has_damage=True)) as scripted:
        assert not schedules.repaired_founder_with_an_old_commit_index(scripted)
        founder = scripted.machines[0].process
        assert founder and len(founder.core.member.node.conf_state.voters) == 2  # one change behind


def test_repair_from_a_log_above_the_quota_raises_no_alarm() -> None:
    with closing(Scripted(3, has_damage=True, quota_bytes=100_000)) as scripted:
        assert not schedules.repair_from_a_log_above_the_quota(scripted)


def test_repairing_member_keeps_the_current_addresses_while_it_replays_old_ones() -> None:
    with closing(Scripted(1, has_damage=True)) as scripted:
        founder = scripted.machines[0]
        for name in ("m2", "m3"):
            add_member(scripted, name)
        begin_repair(scripted, founder)
        scripted.until(lambda: founder.is_up)
        member, sizes = founder.process.core.member, set()
        reconcile = founder.process.network.reconcile

        def watched() -> None:
            reconcile()
            sizes.add(len(member.state.membership.known_members()))

        founder.process.network.reconcile = watched
        scripted.until(lambda: not founder.is_damaged)
        assert sizes == {3} and not member.state.membership.joined_members


@pytest.mark.parametrize(("first_limit", "replay_limit"), [(1, 3), (2, 1)])
def test_repair_from_learners_of_etcd_under_another_limit_ends_with_the_clusters_members(
    monkeypatch: pytest.MonkeyPatch, first_limit: int, replay_limit: int
) -> None:
    def add(name: str, *, is_learner: bool) -> Any:
        scripted.run(1.1)  # an ID depends on the second
        request = rpc.MemberAddRequest(peerURLs=[f"http://{name}:1"], isLearner=is_learner)
        return scripted.ask(scripted.leader.name, request)

    def assume(membership: Membership) -> int:
        if machine.repairs:
            membership.learners_max = replay_limit
            return guess(membership)
        return first_limit

    guess = Membership.assume_learners_max
    monkeypatch.setattr(conf_changes, "decode_learners_max", lambda context: None)  # as from etcd
    monkeypatch.setattr(Membership, "assume_learners_max", assume)
    with closing(Scripted(5, has_damage=True, is_strict=False)) as scripted:
        monkeypatch.setattr(scripted.cluster.invariants, "applied", lambda *_: None)
        machine = scripted.followers[0].machine
        add("first", is_learner=True)
        second = add("second", is_learner=True)
        add("second", is_learner=False)
        if first_limit > 1:
            scripted.ask(scripted.leader.name, rpc.MemberRemoveRequest(ID=second.member.ID))
        begin_repair(scripted, machine)
        scripted.until(lambda: not machine.is_damaged)
        scripted.run(2.0)
        for _ in range(2):
            member, leader = machine.process.core.member, scripted.leader.core.member
            assert not member.state.membership.is_unconfirmed
            assert member.state.membership.members() == leader.state.membership.members()
            assert member.node.conf_state == leader.node.conf_state
            machine.crash()
            machine.start()


def test_leader_that_fails_right_after_a_discard_is_replaced(scripted: Scripted) -> None:
    machine = scripted.followers[0].machine
    begin_repair(scripted, machine)
    scripted.leader.machine.crash()
    start_and_expect_data(scripted, machine)


def test_repair_that_brings_another_history_ends_before_clients_are_served() -> None:
    """The record is changed, which to the member is the same as if the others were replaced."""
    with closing(Scripted(3, has_damage=True)) as scripted:
        machine = scripted.followers[0].machine
        begin_repair(scripted, machine)
        machine.crash()
        fs, directory = machine.disk.records_fs, f"{machine.disk.root}/data/member"
        record = read_record(fs, directory)
        assert record and record.lost_index
        write_record(fs, directory, record._replace(lost_index=1000))
        machine.start()
        with pytest.raises(Violation, match="have lost this member's history"):
            scripted.run(10.0)
        assert machine.is_damaged
        record = read_record(fs, directory)
        assert record and record.lost_index >= 2**64, "no later start may accept this history"


def test_damaged_member_that_was_removed_stops(scripted: Scripted) -> None:
    follower = scripted.followers[0]
    scripted.run(6.0)
    crash_and_damage(follower.machine)
    scripted.ask(scripted.leader.name, rpc.MemberRemoveRequest(ID=follower.member_id))
    follower.machine.start()
    scripted.until(lambda: follower.machine.is_removed)
    assert not follower.machine.repairs


@pytest.mark.parametrize("ending", [".member", ".wal-end"])
def test_member_without_its_log_remembers_that_despite_another_damaged_file(
    scripted: Scripted, ending: str
) -> None:
    machine = scripted.followers[0].machine
    crash_and_damage(machine)
    machine.start()
    scripted.until(lambda: machine.repairs == 1)
    crash_and_damage(machine, ending, DELETION)
    disk, layout = machine.disk, DataDir.at(f"{machine.disk.root}/data")
    forced = NewCluster(machine.name, (machine.url,), "", is_forced=True)
    with pytest.raises(FatalError, match="is being repaired and lacks data"):
        recover(disk.fs, layout.snap, layout.wal, forced, 0, NULL_LOGGER, disk.open_backend)
    disk.crash(machine.rng)
    start_and_expect_data(scripted, machine)


def test_repairing_member_knows_its_peers_despite_a_lost_record_and_database() -> None:
    """Neither its flags nor its empty database list the members that were added later."""
    with closing(Scripted(1, has_damage=True)) as scripted:
        founder = scripted.machines[0]
        for name in ("m2", "m3"):
            add_member(scripted, name)
        begin_repair(scripted, founder)
        for ending in (".member.copy", ".member", "/db"):
            crash_and_damage(founder, ending, NOISE)
            founder.start()
        scripted.until(lambda: not founder.is_damaged)
        assert founder.repairs == 2


def test_lost_entries_that_only_the_leader_notices_are_repaired(scripted: Scripted) -> None:
    """A power failure loses the record of the WAL's end, and the disk loses the last write."""
    machine = scripted.followers[0].machine
    earlier = machine.disk.fs.crash("all")
    scripted.ask(scripted.leader.name, put(b"last"))
    scripted.run(0.02)
    machine.crash()
    machine.disk.fs, machine.is_damaged = earlier, True
    forget_log(scripted, machine)
    machine.start()
    scripted.until(lambda: machine.repairs == 1)
    start_and_expect_data(scripted, machine, b"last")


def test_repeated_damage_stops_the_member_and_keeps_one_set_of_files(scripted: Scripted) -> None:
    machine = scripted.followers[0].machine
    for number in range(REPAIRS_MAX + 1):
        if number == 1:
            machine.clock.wall_offset += (
                REPAIR_PERIOD_DAYS * 86_400
            )  # the first repair no longer counts
        crash_and_damage(machine, "/db")
        start_and_expect_data(scripted, machine)
    assert sum(path.endswith(".snap.damaged") for path in contents(machine)) == 1
    record = read_record(machine.disk.fs, f"{machine.disk.root}/data/member")
    assert record and [repair.part for repair in record.repairs] == ["database"] * REPAIRS_MAX
    crash_and_damage(machine)
    machine.start()
    with pytest.raises(Violation, match="needs a new disk"):
        scripted.run(10.0)


def expect_refusal(scripted: Scripted, machine: Machine, message: str) -> None:
    before = contents(machine)
    machine.start()
    with pytest.raises(Violation, match=f"{message}.* Nothing was changed"):
        scripted.run(10.0)
    assert contents(machine) == before


def test_repair_needs_room_and_counts_the_files_of_the_previous_one(scripted: Scripted) -> None:
    machine = scripted.followers[0].machine
    old = f"{machine.disk.root}/data/member/snap/db.damaged"
    write_file(machine.disk.fs, old, bytes(100_000))
    crash_and_damage(machine)
    machine.disk.fs.capacity = SNAPSHOT_DISK_RESERVE_BYTES
    expect_refusal(scripted, machine, r"\d+ MB must be free")
    machine.crash()
    machine.disk.fs.capacity = SNAPSHOT_DISK_RESERVE_BYTES + 100_000
    machine.is_removed = False
    start_and_expect_data(scripted, machine)


def test_repair_needs_room_for_the_log_that_was_written_while_the_member_was_down() -> None:
    with closing(Scripted(3, has_damage=True, segment_bytes=1024)) as scripted:
        machine = scripted.followers[0].machine
        crash_and_damage(machine, "/db")
        for _ in range(10):
            revision = scripted.ask(scripted.leader.name, put(bytes(50_000))).header.revision
            scripted.ask(scripted.leader.name, rpc.CompactionRequest(revision=revision))
        scripted.run(1.0)
        machine.disk.fs.capacity = SNAPSHOT_DISK_RESERVE_BYTES + 900_000
        expect_refusal(scripted, machine, r"\d+ MB must be free")


def test_member_without_room_for_the_database_deletes_its_damaged_files(scripted: Scripted) -> None:
    machine = scripted.followers[0].machine
    begin_repair(scripted, machine)
    write_file(machine.disk.fs, f"{machine.disk.root}/data/member/snap/db.damaged", bytes(200_000))
    machine.disk.fs.capacity = SNAPSHOT_DISK_RESERVE_BYTES + 200_000
    start_and_expect_data(scripted, machine)
    assert not [path for path in contents(machine) if path.endswith("/db.damaged")]


@pytest.mark.parametrize("directory", ["member", "snap", "wal"])
def test_member_with_a_read_only_directory_changes_nothing(
    scripted: Scripted, monkeypatch: pytest.MonkeyPatch, directory: str
) -> None:
    def create(path: str) -> int:
        if path.split("/")[-2] == directory and not path.endswith(".lock"):
            raise OSError(errno.EROFS, "Read-only file system")
        return SimFs.create(fs, path)

    machine = scripted.followers[0].machine
    crash_and_damage(machine, "/db")
    machine.start()
    fs = machine.disk.fs
    monkeypatch.setattr(fs, "create", create)
    before = contents(machine)
    with pytest.raises(Violation, match=r"Read-only file system\. Nothing was changed"):
        scripted.run(10.0)
    assert contents(machine) == before


@pytest.mark.parametrize(
    ("ending", "number"),
    [
        (".wal", errno.EACCES),
        (".snap", errno.EMFILE),
        (".member", errno.ENOMEM),
        (".wal-end", errno.EPERM),
    ],
)
def test_file_that_cannot_be_read_for_another_reason_is_not_damaged(
    scripted: Scripted, ending: str, number: int
) -> None:
    machine = scripted.followers[0].machine
    machine.crash()
    disk, layout = machine.disk, DataDir.at(f"{machine.disk.root}/data")
    names = data_files(disk)
    directory, name = os.path.split([path for path in names if path.endswith(ending)][-1])
    disk.fs.directories[directory].live[name].read_errno = number
    cluster = NewCluster(machine.name, (machine.url,), "")
    with pytest.raises(OSError, match=os.strerror(number)):
        recover(disk.fs, layout.snap, layout.wal, cluster, 0, NULL_LOGGER, disk.open_backend)
    assert data_files(disk) == names
