"""A new data directory replaces a member's only if the others let it in (spec/admission.md)."""

from __future__ import annotations

import io
import shutil
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import redirect_stderr
from pathlib import Path

import pytest

from kvserver.testing.process import start_together
from kvserver.tools.kvutl.main import run as kvutl
from tests.support.members.clusters import SECONDS_MAX, Cluster, ClusterMember, cluster_of
from tests.support.members.servers import (
    KEYDECK_COMMAND,
    ServerProcess,
    program,
    refusal,
    wait_until,
)
from tests.support.mistakes.site import has_started
from tests.support.programs.etcd_binaries import etcd_release

EXISTING = "--initial-cluster-state=existing"
PAUSED = "knows it from an earlier cluster"
WAITS = "the other members have no quorum without it"
REFUSED = "data directory mismatch"


@pytest.fixture
def three(tmp_path: Path) -> Iterator[Cluster]:
    with cluster_of(tmp_path, *[KEYDECK_COMMAND] * 3) as cluster:
        cluster.wait_equal(cluster[0].put(b"k", b"old"))
        yield cluster


def kill(*members: ClusterMember) -> None:
    for member in members:
        member.process.kill()


def empty(*members: ClusterMember) -> None:
    kill(*members)
    for member in members:
        shutil.rmtree(member.process.data_dir)


def start(*members: ClusterMember) -> None:
    start_together([member.process for member in members])


def has_logged(member: ClusterMember, text: str) -> bool:
    """Whether the member has logged `text` since its last start."""
    process = member.process
    return text.encode() in process.log_path.read_bytes()[process._log_start :]


def spawn(member: ClusterMember) -> None:
    member.process.spawn()
    wait_until(lambda: has_started(member.process), SECONDS_MAX, "the peer port opens")


def assert_stays_out(member: ClusterMember, reason: str = REFUSED) -> None:
    process = member.process
    wait_until(lambda: has_logged(member, reason), SECONDS_MAX, f"the member logs {reason!r}")
    assert process.running()
    assert not process.answers()


def assert_serves(member: ClusterMember, value: bytes) -> None:
    wait_until(member.process.answers, SECONDS_MAX, "the member serves")
    assert member.get(b"k") == value


def lose_disk(member: ClusterMember, path: Path) -> None:
    """Move the directory to `path`, and let the member's next start join the cluster."""
    kill(member)
    member.process.data_dir.rename(path)
    member.process.flags = (*member.process.flags, EXISTING)


def assert_doctor_says(cluster: Cluster, *texts: str) -> None:
    endpoints = ",".join(member.process.client_url for member in cluster.members)
    command = [sys.executable, "-m", "kvserver.tools.kvctl", f"--endpoints={endpoints}", "doctor"]
    output = " ".join(subprocess.run(command, capture_output=True, text=True).stdout.split())
    assert all(text in output for text in texts), output


def etcdutl(words: list[str]) -> int:
    return subprocess.run(
        [etcd_release().etcd.with_name("etcdutl"), *words], capture_output=True
    ).returncode


def restore(snapshot: Path, *members: ClusterMember, tool=kvutl) -> None:
    empty(*members)
    for process in (member.process for member in members):
        words = [
            *("snapshot", "restore", str(snapshot), f"--data-dir={process.data_dir}"),
            *(f"--name={process.name}", f"--initial-cluster={process.initial_cluster}"),
            f"--initial-advertise-peer-urls={process.peer_url}",
        ]
        with redirect_stderr(io.StringIO()) as output:
            assert tool(words) == 0, output.getvalue()


@pytest.mark.parametrize("is_upgraded", [False, True], ids=["new", "upgraded"])
def test_emptied_majority_pauses_while_the_intact_member_runs(three, is_upgraded: bool) -> None:
    intact, *emptied = three.members
    if is_upgraded:
        kill(*three.members)
        for member in three.members:
            (member.process.data_dir / "member/keydeck.directories").unlink(missing_ok=True)
        start(*three.members)
        three.lead(intact)
        three.wait_equal(intact.put(b"upgraded", b""))
    intact.process.terminate()
    empty(*emptied)
    start(*emptied)
    emptied[0].put(b"k", b"new")

    spawn(intact)
    for member in emptied:
        assert_stays_out(member, PAUSED)
    assert not intact.process.answers()
    assert_doctor_says(three, intact.peer_url, "It serves again when that member stops")
    kill(intact)
    assert_serves(emptied[1], b"new")

    kill(*three.members)
    intact.process.flags = (*intact.process.flags, "--force-new-cluster")
    start(intact)
    assert intact.get(b"k") == b"old"


def test_emptied_founder_forms_no_quorum_with_a_lagging_member(three: Cluster) -> None:
    current, lagging, emptied = three.members
    kill(lagging)
    current.put(b"k", b"acknowledged")
    kill(current)
    empty(emptied)

    spawn(emptied)
    spawn(lagging)
    assert_stays_out(emptied, WAITS)
    assert not lagging.process.answers()
    start(current)
    for member in lagging, emptied:
        assert_serves(member, b"acknowledged")


def test_first_start_waits_while_one_of_the_two_founders_is_down(tmp_path: Path) -> None:
    """The late member could also be one that has acknowledged a write and lost its disk."""
    with cluster_of(tmp_path, *[KEYDECK_COMMAND] * 3, starts=False) as cluster:
        first, second, late = cluster.members
        start(first, second)
        first.put(b"k", b"v")
        kill(first)
        spawn(late)
        assert_stays_out(late, WAITS)
        assert_doctor_says(cluster, WAITS, "Then start the other members")
        start(first)
        assert_serves(late, b"v")
        assert not has_logged(late, "refilled")


def test_one_of_two_voters_that_lost_its_disk_gets_the_data_back(tmp_path: Path) -> None:
    with cluster_of(tmp_path, KEYDECK_COMMAND, KEYDECK_COMMAND) as cluster:
        member = cluster[0]
        cluster.wait_equal(member.put(b"k", b"v"))
        lose_disk(member, tmp_path / "lost")
        start(member)
        assert member.get(b"k") == b"v"
        assert len(cluster.wait_equal(member.put(b"k", b"again"))) == 1
        assert not list(member.process.data_dir.rglob("*.set-aside"))
        assert_doctor_says(cluster, f"{member.process.name} started with an empty or outdated")


def test_one_of_two_voters_is_not_refilled_by_etcd(tmp_path: Path) -> None:
    """The cluster could grow, and etcd would then form a quorum with the lost disk."""
    with cluster_of(tmp_path, KEYDECK_COMMAND, program("etcd")) as cluster:
        member = cluster[0]
        cluster.wait_equal(member.put(b"k", b"v"))
        lose_disk(member, tmp_path / "lost")
        spawn(member)
        assert_stays_out(member, "recover the cluster from one of them")


def test_member_is_not_refilled_if_etcd_would_accept_its_lost_disk_but_can_be_replaced(tmp_path):
    with cluster_of(tmp_path, KEYDECK_COMMAND, KEYDECK_COMMAND, program("etcd")) as cluster:
        member, other, _ = cluster.members
        member_id = member.status().header.member_id
        cluster.wait_equal(member.put(b"k", b"v"))
        lose_disk(member, tmp_path / "lost")
        spawn(member)
        assert_stays_out(member, "remove this member and add it again")
        other.remove(member_id)
        assert member.process.wait_exit(SECONDS_MAX) == 0
        other.add(member.peer_url)
        start(member)  # with the directory in which it has waited
        assert member.get(b"k") == b"v"


def test_disk_that_comes_back_is_refilled_and_its_files_are_kept(three, tmp_path: Path) -> None:
    current, lagging, member = three.members
    lose_disk(member, tmp_path / "unmounted")
    start(member)
    kill(lagging)
    member.put(b"k", b"acknowledged")
    kill(current)
    empty(member)
    (tmp_path / "unmounted").rename(member.process.data_dir)

    spawn(lagging)
    spawn(member)
    assert_stays_out(member, WAITS)
    assert not lagging.process.answers()
    start(current)
    assert_serves(member, b"acknowledged")
    kept = {path.name.split(".")[0] for path in member.process.data_dir.rglob("*.set-aside")}
    assert kept == {"db", "0000000000000000-0000000000000000"}


def test_self_repair_false_prevents_a_refill_but_not_a_first_start(tmp_path: Path) -> None:
    flags = ("--self-repair=false",)
    with cluster_of(tmp_path, *[KEYDECK_COMMAND] * 3, flags=flags, starts=False) as cluster:
        first, second, member = cluster.members
        start(first, second)
        first.put(b"k", b"v")
        start(member)
        lose_disk(member, tmp_path / "unmounted")
        refusal(member.process)
        assert has_logged(member, "Check --data-dir")
        empty(member)
        (tmp_path / "unmounted").rename(member.process.data_dir)
        start(member)
        assert member.get(b"k") == b"v"


def test_second_process_with_an_empty_directory_cannot_replace_a_running_member(three) -> None:
    member = three[0]
    process = member.process
    copy = ClusterMember(ServerProcess(KEYDECK_COMMAND, three.directory / "copy", process.name))
    copy.process.allocate_ports()
    copy.process.initial_cluster = process.initial_cluster
    copy.process.flags = (EXISTING, f"--initial-advertise-peer-urls={process.peer_url}")
    try:
        spawn(copy)
        assert_stays_out(copy, "another process with this member's ID")
    finally:
        kill(copy)
    member.put(b"k", b"new")
    assert not has_logged(member, "refilled")


def test_adding_a_member_causes_no_election(tmp_path: Path) -> None:
    with cluster_of(tmp_path, KEYDECK_COMMAND, flags=("--strict-reconfig-check=false",)) as cluster:
        founder = cluster[0]
        term = founder.status().raftTerm
        learner = cluster.joiner("learner")
        founder.add(learner.peer_url, is_learner=True)
        learner.process.spawn()
        wait_until(lambda: has_logged(learner, "ready to serve"), SECONDS_MAX, "the learner serves")
        assert founder.status().raftTerm == term
        assert not has_logged(learner, "refilled")


def test_start_with_a_taken_client_port_can_be_repeated_without_its_directory(tmp_path) -> None:
    with cluster_of(tmp_path, *[KEYDECK_COMMAND] * 3, starts=False) as cluster:
        first, second, member = cluster.members
        start(first, second)
        first.put(b"k", b"v")
        with socket.create_server((member.process.host, member.process.client_port)):
            assert "address already in use" in refusal(member.process)
        empty(member)
        start(member)
        assert member.get(b"k") == b"v"


def test_member_that_met_only_the_empty_directory_cannot_stop_the_real_one(tmp_path: Path) -> None:
    with cluster_of(tmp_path, *[KEYDECK_COMMAND] * 3, starts=False) as cluster:
        real, second, late = cluster.members
        start(real, second)
        real.put(b"k", b"real")
        kill(real, second)
        disk = real.process.data_dir.rename(tmp_path / "unmounted")
        start(real, late)
        late.put(b"k", b"new")
        empty(real)
        disk.rename(real.process.data_dir)

        spawn(real)
        assert_stays_out(real)
        assert_stays_out(late)
        start(second)
        assert second.get(b"k") == b"real"


def test_members_of_two_restores_of_one_file_stay_apart(three: Cluster, tmp_path: Path) -> None:
    old, *restored = three.members
    snapshot = tmp_path / "saved.db"
    with old.process.client() as client, snapshot.open("wb") as file:
        client.snapshot(file)
    restore(snapshot, *three.members)
    start(*three.members)
    three.wait_equal(old.put(b"k", b"first restore"))
    kill(old)
    restore(snapshot, *restored)
    start(*restored)

    spawn(old)
    assert_stays_out(old)
    restored[0].put(b"k", b"second restore")
    restore(snapshot, old)
    start(old)
    assert old.get(b"k") == b"second restore"


def test_one_restored_member_waits_for_the_others_instead_of_undoing_its_restore(three, tmp_path):
    member = three[0]
    snapshot = tmp_path / "saved.db"
    with member.process.client() as client, snapshot.open("wb") as file:
        client.snapshot(file)
    restore(snapshot, *three.members)
    start(*three.members)
    three.wait_equal(member.put(b"k", b"later"))
    restore(snapshot, member)
    spawn(member)
    assert_stays_out(member, "Restore the same snapshot on them")
    restore(snapshot, three[1], three[2])
    start(three[1], three[2])
    assert_serves(member, b"old")


def test_members_that_etcdutl_restored_from_different_snapshots_stay_apart(three, tmp_path) -> None:
    for number in 0, 1:
        three[0].put(b"k", b"%d" % number)
        with three[0].process.client() as client, (tmp_path / f"{number}.db").open("wb") as file:
            client.snapshot(file)
    restore(tmp_path / "0.db", three[0], tool=etcdutl)
    restore(tmp_path / "1.db", three[1], three[2], tool=etcdutl)
    spawn(three[0])
    start(three[1], three[2])
    assert_stays_out(three[0], "restored from different snapshots")
    assert three[1].get(b"k") == b"1"


def test_founder_may_be_emptied_before_the_cluster_has_worked(tmp_path: Path) -> None:
    with cluster_of(tmp_path, *[KEYDECK_COMMAND] * 4, starts=False) as cluster:
        waiting, emptied, third, _ = cluster.members
        spawn(waiting)
        spawn(emptied)
        wait_until(lambda: has_logged(waiting, "peer became active"), SECONDS_MAX, "they meet")
        empty(emptied)
        start(emptied, third)
        emptied.put(b"k", b"v")


def test_member_that_moves_to_etcd_and_back_is_still_accepted(three: Cluster) -> None:
    member = three[0]
    process = member.process
    process.terminate()
    assert kvutl(["migrate", "--to=etcd", f"--data-dir={process.data_dir}"]) == 0
    for command in (program("etcd"), KEYDECK_COMMAND):
        process.command = command
        process.start()
        three.wait_equal(member.put(b"k", b"new"))
        process.terminate()


def test_superseded_directory_is_not_forced_but_can_be_salvaged(three, tmp_path: Path) -> None:
    current, lagging, member = three.members
    process = member.process
    lose_disk(member, tmp_path / "unmounted")
    start(member)
    member.put(b"k", b"acknowledged")
    kill(current)
    empty(member)
    (tmp_path / "unmounted").rename(process.data_dir)
    spawn(member)
    assert_stays_out(member, WAITS)
    kill(lagging, member)

    assert "kvutl salvage DATA-DIR --output NEW-DIR" in refusal(process, "--force-new-cluster")
    process.data_dir.rename(tmp_path / "last copy")
    words = ["salvage", str(tmp_path / "last copy"), f"--output={process.data_dir}"]
    assert kvutl([*words, f"--initial-advertise-peer-urls={process.peer_url}"]) == 0
    start(member)
    assert_serves(member, b"old")


@pytest.mark.parametrize("leader_position", [0, 1])
def test_rollout_onto_old_copies_stops_at_the_second_member(three, leader_position: int) -> None:
    """Each volume hides the directory from which it was once filled. A restarted leader has
    acknowledged nothing to its successor, so only its generation shows the copy."""
    for member in three.members:
        member.process.terminate()
        shutil.copytree(member.process.data_dir, f"{member.process.data_dir}.hidden")
        start(member)
    three.wait_equal(three[0].put(b"k", b"new"))
    leader = three.leader()
    order = [member for member in three.members if member is not leader]
    order.insert(leader_position, leader)
    first, second, third = order
    for member in first, second:
        data_dir = member.process.data_dir
        member.process.terminate()
        data_dir.rename(f"{data_dir}.volume")
        Path(f"{data_dir}.hidden").rename(data_dir)
        spawn(member)
        assert_serves(first, b"new")
    assert_stays_out(second, "probably running without their volumes")
    third.put(b"k", b"acknowledged")

    kill(third)
    empty(first, second)
    for member in first, second:
        Path(f"{member.process.data_dir}.volume").rename(member.process.data_dir)
    start(first, second, third)
    assert_serves(first, b"acknowledged")


def test_old_copy_does_not_catch_up_by_being_started_and_stopped_alone(three) -> None:
    copied, lagging, holder = three.members
    data_dir = copied.process.data_dir
    copied.process.terminate()
    shutil.copytree(data_dir, f"{data_dir}.copy")
    start(copied)
    copied.process.terminate()
    start(copied)
    kill(lagging)
    wait_until(holder.process.answers, SECONDS_MAX, "a leader")
    holder.put(b"k", b"acknowledged")
    kill(holder)
    empty(copied)
    Path(f"{data_dir}.copy").rename(data_dir)
    spawn(copied)
    copied.process.terminate()

    spawn(copied)
    spawn(lagging)
    assert_stays_out(copied, WAITS)
    start(holder)
    assert_serves(copied, b"acknowledged")
