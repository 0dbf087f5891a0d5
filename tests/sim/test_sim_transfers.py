"""Transfers of whole databases between simulated members, with the real sender and receiver on
streams, threads and files that fail (spec/peer.md §4.2). See also schedules.py."""

from __future__ import annotations

import asyncio
import re
from collections import Counter
from collections.abc import AsyncIterator, Iterator
from typing import Any

import pytest

from kvserver.errors import FatalError
from kvserver.limits import SNAPSHOT_DISK_RESERVE_BYTES, WorkLimits
from kvserver.platform import failpoints
from kvserver.proto import rpc_pb2 as rpc
from kvserver.rafthttp import snapshot_sender
from kvserver.rafthttp.row_frames import LAST_FRAME
from tests.sim.schedules import has_received, send_database
from tests.support.sim.cluster import Cluster
from tests.support.sim.faults import DATABASE, focused, profile_of
from tests.support.sim.machine import Process, Settings
from tests.support.sim.scripted import Scripted
from tests.support.sim.transfer import LIMITS
from tests.support.sim.world import Death

pytestmark = pytest.mark.integration

SECONDS = 30.0


@pytest.fixture(params=["rows", "image"])
def scripted(request: pytest.FixtureRequest) -> Iterator[Scripted]:
    cluster = Scripted(
        snapshot_entries=10,
        catch_up_entries=1,
        transfer_limits=LIMITS._replace(transfers_max=1),
        sends_images=request.param == "image",
    )
    yield cluster
    cluster.close()
    failpoints.disarm_all()


def lag(scripted: Scripted) -> Process:
    """Make a follower lag so far that it will be sent a database."""
    follower = scripted.followers[0]
    scripted.isolate(follower.name)
    for number in range(30):
        scripted.ask(scripted.leader.name, rpc.PutRequest(key=b"k%d" % number, value=b"v"))
    scripted.heal()
    return follower


def has_logged(scripted: Scripted, name: str, words: str) -> bool:
    lines = scripted.world.lines or []
    return any(line[12:].startswith(name) and words in line for line in lines)


def wait_until_caught_up(scripted: Scripted, name: str) -> None:
    leader = scripted.leader
    applied = leader.core.member.apply_loop.applied_index
    machine = scripted.cluster.machines[name]
    scripted.until(
        lambda: (
            machine.process is not None
            and machine.process.core.member.apply_loop.applied_index >= applied
        )
    )


def test_received_database_is_installed_at_the_next_start_after_a_crash(scripted: Scripted) -> None:
    process = lag(scripted)

    def die() -> None:
        if scripted.world.running is process.loop:
            failpoints.disarm_all()
            process.on_death("crash before the installation")
            raise Death

    failpoints.arm_call("raftBeforeApplySnap", die)
    scripted.until(lambda: process.machine.process is None)
    process.machine.start()
    assert has_logged(scripted, process.name, "installing a received database")
    wait_until_caught_up(scripted, process.name)


def test_restarted_receiver_deletes_a_partial_database_and_receives_a_new_one(
    scripted: Scripted,
) -> None:
    process = lag(scripted)
    machine = process.machine
    scripted.until(lambda: has_received(process))
    machine.disk.fs.sync_dir(
        f"{machine.disk.root}/data/member/snap"
    )  # file names survive the crash
    machine.crash()
    assert has_received(process)
    machine.start()
    assert machine.process is not None and not has_received(machine.process)
    assert has_logged(scripted, process.name, "removed a leftover")
    wait_until_caught_up(scripted, process.name)


def test_leader_resends_the_database_if_the_receiver_does_not_respond(scripted: Scripted) -> None:
    process = lag(scripted)
    scripted.until(lambda: has_received(process))
    leader = scripted.leader.name
    scripted.fabric.set_cut({(process.name, leader)})  # the response is lost
    ended = scripted.cluster.invariants.transfers.ended
    scripted.until(lambda: ended[False] > 0)
    assert ended == {False: 1}
    scripted.heal()
    wait_until_caught_up(scripted, process.name)


def test_receiver_needs_a_file_for_the_image_only_in_a_mixed_cluster(scripted: Scripted) -> None:
    process = lag(scripted)
    scripted.until(lambda: has_received(process, "0"))  # the backend file
    assert has_received(process, "image") == process.machine.settings.sends_images


def test_slow_transfer_logs_its_start_progress_and_end(scripted: Scripted) -> None:
    process = lag(scripted)
    process.machine.fsync_seconds = 0.1
    receiver = process.transfers.http._snapshots
    receiver._limits = LIMITS._replace(progress_seconds=0.01)
    wait_until_caught_up(scripted, process.name)
    for words in ("receiving a database", "percent", "received a database"):
        assert has_logged(scripted, process.name, words)
    assert has_logged(scripted, scripted.leader.name, "sent a database")


@pytest.mark.parametrize("scripted", ["rows"], indirect=True)
def test_rows_that_end_before_the_last_frame_are_discarded(
    scripted: Scripted, monkeypatch: pytest.MonkeyPatch
) -> None:
    frames = snapshot_sender.SnapshotSender._frames

    async def without_last(*arguments: Any) -> AsyncIterator[bytes]:
        async for part in frames(*arguments):
            if part != LAST_FRAME:
                yield part

    with monkeypatch.context() as patch:
        patch.setattr(snapshot_sender.SnapshotSender, "_frames", without_last)
        process = lag(scripted)
        scripted.until(lambda: has_logged(scripted, scripted.leader.name, "unexpected EOF"))
    assert not has_logged(scripted, process.name, "received a database")
    assert has_logged(scripted, process.name, "failed to receive")
    wait_until_caught_up(scripted, process.name)
    assert not has_received(process)


def test_new_member_does_not_warn_of_reads_while_it_receives_the_database(
    scripted: Scripted, monkeypatch: pytest.MonkeyPatch
) -> None:
    send = snapshot_sender.SnapshotSender._send

    async def send_late(*arguments: Any) -> None:
        await asyncio.sleep(2.0)
        await send(*arguments)

    monkeypatch.setattr(snapshot_sender.SnapshotSender, "_send", send_late)
    put_many(scripted)
    scripted.run(6.0)  # members can be added once the connections have this age
    learner = scripted.add_learner()
    assert has_logged(scripted, learner.name, "received a database")
    assert not has_logged(scripted, learner.name, "ReadIndex")


def test_database_is_that_of_the_moment_before_the_receiver_is_probed(
    scripted: Scripted, monkeypatch: pytest.MonkeyPatch
) -> None:
    leader, receiver = scripted.leader, scripted.followers[0]
    request = leader.network.client.request

    async def slow_request(*arguments: Any, **options: Any) -> Any:
        await asyncio.sleep(1.0)
        return await request(*arguments, **options)

    monkeypatch.setattr(leader.network.client, "request", slow_request)
    scripted.run(1.0)
    index = leader.core.member.apply_loop.applied_index
    send_database(leader, receiver)
    scripted.ask(leader.name, rpc.PutRequest(key=b"later"))
    scripted.until(lambda: has_received(receiver, "0"))
    assert has_received(receiver, f"{index:016x}")


@pytest.mark.parametrize("change", ["power loss", "move-leader"])
def test_transfer_of_a_former_leader_does_not_delay_that_of_the_new_one(
    change: str, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest
) -> None:
    scripted = Scripted(transfer_limits=LIMITS._replace(stall_seconds=3600.0))
    request.addfinalizer(scripted.close)
    old = scripted.leader
    receiver, other = scripted.followers

    async def stalled_frames(view: object) -> AsyncIterator[bytes]:
        await asyncio.sleep(3600.0)
        yield LAST_FRAME

    monkeypatch.setattr(old.network._snapshots, "_frames", stalled_frames)
    send_database(old, receiver)
    scripted.until(lambda: has_received(receiver))
    ended = scripted.cluster.invariants.transfers.ended
    if change == "power loss":
        scripted.fabric.close_notice_chance = 0.0
        old.machine.crash()
        scripted.until(lambda: other.core.member.leadership.leader not in (0, old.member_id))
    else:
        old.loop.create_task(old.core.member.leadership.move_leader(other.member_id))
        scripted.until(lambda: ended[False] == 1 and not has_received(receiver))
    send_database(other, receiver)
    scripted.until(lambda: ended[True] == 1 and not has_received(receiver))


def test_concurrent_database_transfers_are_limited(scripted: Scripted) -> None:
    first, second = scripted.followers
    send_database(scripted.leader, first)
    send_database(scripted.leader, second)
    ended = scripted.cluster.invariants.transfers.ended
    scripted.until(lambda: sum(ended.values()) == 2)
    assert ended == {False: 1, True: 1}
    send_database(scripted.leader, second)
    scripted.until(lambda: ended[True] == 2)


def test_raft_log_is_not_compacted_during_and_shortly_after_a_database_transfer(
    scripted: Scripted,
) -> None:
    leader, receiver = scripted.leader, scripted.followers[0]
    send_database(leader, receiver)
    ended = scripted.cluster.invariants.transfers.ended
    scripted.until(lambda: ended[True] == 1)
    first = leader.core.member.node.storage.first_index
    put_many(scripted)
    assert leader.core.member.node.storage.first_index == first
    scripted.run(LIMITS.log_hold_seconds)
    put_many(scripted)
    scripted.until(lambda: leader.core.member.node.storage.first_index > first)


def put_many(scripted: Scripted) -> None:
    for number in range(30):
        scripted.ask(scripted.leader.name, rpc.PutRequest(key=b"l%d" % number))
    scripted.run(1.0)


def test_database_of_another_cluster_is_rejected(scripted: Scripted) -> None:
    leader, receiver = scripted.leader, scripted.followers[0]
    receiver.network.identity = receiver.network.identity._replace(cluster_id=1)
    send_database(leader, receiver)
    ended = scripted.cluster.invariants.transfers.ended
    scripted.until(lambda: bool(ended))
    assert ended == {False: 1}
    # The receiver doesn't read the body, so the end of the connection may overtake its response.
    reasons = ("412 cluster ID mismatch", "snapshot: the connection was closed")
    assert any(has_logged(scripted, leader.name, reason) for reason in reasons)
    assert not has_received(receiver)


def test_database_for_another_member_is_rejected(scripted: Scripted) -> None:
    """The receiver's address may have belonged to another member before (spec/peer.md §4.1,
    `to`)."""
    leader, receiver = scripted.leader, scripted.followers[0]
    receiver.network.identity = receiver.network.identity._replace(member_id=1)
    send_database(leader, receiver)
    ended = scripted.cluster.invariants.transfers.ended
    scripted.until(lambda: bool(ended))
    assert ended == {False: 1}
    assert has_logged(scripted, leader.name, "500 failed to process raft message")


def test_simulations_include_successful_and_failed_database_transfers() -> None:
    ended: Counter[bool] = Counter()
    settings = Settings(snapshot_entries=10, catch_up_entries=1)
    for seed in range(1, 25):
        cluster = Cluster(seed, seconds=SECONDS, profile=focused(seed, DATABASE, settings=settings))
        cluster.run()
        ended += cluster.invariants.transfers.ended
        if ended[True] >= 3 and ended[False] >= 3:
            return
    raise AssertionError(f"only these transfers succeeded (True) and failed (False): {ended}")


def test_many_simulation_seeds_inject_database_transfer_faults() -> None:
    assert 5 <= sum(DATABASE in profile_of(seed).faults for seed in range(1, 25)) <= 20


@pytest.mark.parametrize("thread", ["append", "flush"])
def test_follower_with_a_slow_disk_takes_no_more_entries_until_it_has_written_some(
    thread: str, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest
) -> None:
    scripted = Scripted(work_limits=WorkLimits(unflushed_bytes_max=5000, unwritten_bytes_max=5000))
    request.addfinalizer(scripted.close)
    slow, leader = scripted.followers[0], scripted.leader
    log = slow.core.member.node.storage
    before = log.last_index
    with monkeypatch.context() as patch:
        patch.setattr(getattr(slow, thread), "_latency", lambda: 8.0)
        for _ in range(30):
            scripted.ask(leader.name, rpc.PutRequest(key=b"k", value=bytes(1000)))
        assert log.last_index - before < 10
    scripted.run(10.0)
    wait_until_caught_up(scripted, slow.name)
    assert scripted.leader is leader


def test_leader_with_a_nearly_full_disk_sends_the_database(scripted: Scripted) -> None:
    scripted.leader.machine.disk.fs.capacity = SNAPSHOT_DISK_RESERVE_BYTES
    process = lag(scripted)
    wait_until_caught_up(scripted, process.name)
    scripted.cluster.invariants.check_hash(process)


def test_repeated_transfers_leave_the_leader_some_space(
    scripted: Scripted, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The database grows during each attempt, and doesn't shrink afterwards."""
    fs = scripted.leader.machine.disk.fs
    guarded = snapshot_sender.SnapshotSender._with_disk_space_checks

    async def growing(parts: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
        fs.capacity //= 3
        await asyncio.sleep(0.1)
        async for part in parts:
            yield part

    fs.capacity = SNAPSHOT_DISK_RESERVE_BYTES
    with monkeypatch.context() as patch:
        patch.setattr(
            snapshot_sender.SnapshotSender,
            "_with_disk_space_checks",
            lambda sender, parts: guarded(sender, growing(parts)),
        )
        process = lag(scripted)
        scripted.run(5.0)
    assert SNAPSHOT_DISK_RESERVE_BYTES // 4 < fs.capacity < SNAPSHOT_DISK_RESERVE_BYTES // 2
    fs.capacity = SNAPSHOT_DISK_RESERVE_BYTES
    wait_until_caught_up(scripted, process.name)
    scripted.run(SECONDS)  # until the leader compacts its log again
    fs.capacity //= 2
    wait_until_caught_up(scripted, lag(scripted).name)


@pytest.mark.parametrize("step", ["check", "flush"])
def test_receiver_without_room_keeps_running_and_both_sides_log_the_cause(
    scripted: Scripted, step: str
) -> None:
    def fail_flush() -> None:
        if scripted.world.running is process.loop and "tmp-received" in str(fs.listdir(snap)):
            raise FatalError("too little space")

    process = lag(scripted)
    fs, snap = process.machine.disk.fs, f"{process.machine.disk.root}/data/member/snap"
    if step == "check":
        fs.capacity = SNAPSHOT_DISK_RESERVE_BYTES
    else:
        failpoints.arm_call("beforeCommit", fail_flush)
    scripted.run(20.0)
    assert has_logged(scripted, process.name, "too little space")
    assert has_logged(scripted, scripted.leader.name, "too little space")
    assert sum("sending a database snapshot" in line for line in scripted.world.lines or ()) <= 5
    fs.capacity = None
    failpoints.disarm_all()
    wait_until_caught_up(scripted, process.name)
    assert process.machine.process is process


def test_receiver_with_a_small_disk_names_the_space_and_continues_when_it_has_that_much(
    scripted: Scripted,
) -> None:
    process = lag(scripted)
    fs = process.machine.disk.fs
    fs.capacity = SNAPSHOT_DISK_RESERVE_BYTES
    scripted.run(20.0)
    lines = "\n".join(scripted.world.lines or ())
    assert lines.count("cannot store the leader's database") > 1
    assert lines.count("receiving a database snapshot") == 1  # the disk isn't filled again
    [megabytes] = set(re.findall(r"(\d+) MB must be free", lines))
    fs.capacity += int(megabytes) * 10**6 - fs.free_bytes("/")
    wait_until_caught_up(scripted, process.name)
