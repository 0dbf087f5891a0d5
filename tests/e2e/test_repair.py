"""A member with damaged files gets its data from Keydeck or etcd (docs/guides/damage.md)."""

from __future__ import annotations

import os
import random
import shutil
import signal
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import grpc
import pytest

from kvserver.admin.health.facts import Cause
from kvserver.admin.health.observer import Observer
from kvserver.proto import rpc_pb2 as rpc
from kvserver.storage.filesystem import RealFileSystem
from kvserver.storage.member_record import read_record, write_record
from kvserver.tools.kvutl.main import run as kvutl
from tests.support import grpc_stubs as services
from tests.support.access.certificates import Authority
from tests.support.members.clusters import (
    CALM,
    SECONDS_MAX,
    Cluster,
    ClusterMember,
    cluster_of,
    retry_during_elections,
    running_cluster,
)
from tests.support.members.servers import (
    KEYDECK_COMMAND,
    STOPPED,
    ServerProcess,
    kinds,
    program,
    wait_until,
)
from tests.support.storage.damage import ZEROED_END, damage_file
from tests.support.storage.database_files import (
    PAGE_BYTES,
    flip_bit,
    offsets_of,
    overwrite,
    zero_page,
)

KEY, VALUE = b"the-key", b"the-value"
LOG_BYTES = 10_000_000


def noise_page(path: Path) -> None:
    for offset in offsets_of(path, VALUE):
        overwrite(path, offset - offset % PAGE_BYTES, random.Random(1).randbytes(PAGE_BYTES))


DAMAGE: dict[str, tuple[str, Callable[[Path], None]]] = {
    "bit of a value": ("snap/db", lambda path: flip_bit(path, VALUE)),
    "bit of a key": ("snap/db", lambda path: flip_bit(path, KEY)),
    "page of zeros": ("snap/db", lambda path: zero_page(path, VALUE)),
    "page of noise": ("snap/db", noise_page),
    "truncated database": ("snap/db", lambda path: os.truncate(path, 3 * PAGE_BYTES)),
    "bit in the WAL": ("wal/*.wal", lambda path: flip_bit(path, b"latest")),
    "zeroed end of the WAL": ("wal/*.wal", lambda p: damage_file(p, ZEROED_END, random.Random(1))),
}


@contextmanager
def cluster_with_data(directory: Path, peers: str = "keydeck") -> Iterator[Cluster]:
    """The first member is Keydeck. The leader's log is compacted, so it has to send a snapshot."""
    flags = ("--snapshot-count=20", "--snapshot-catchup-entries=5")
    with cluster_of(directory, KEYDECK_COMMAND, *[program(peers)] * 2, flags=flags) as cluster:
        cluster[1].put(KEY, VALUE)
        for number in range(50):
            cluster[1].put(b"k%d" % number, b"x" * 500)
        for key in (b"k1", b"k2"):  # the members compare their hashes across a compaction
            deleted = cluster[1].kv.DeleteRange(
                rpc.DeleteRangeRequest(key=key), timeout=SECONDS_MAX
            )
        request = rpc.CompactionRequest(revision=deleted.header.revision)
        cluster[1].kv.Compact(request, timeout=SECONDS_MAX)
        cluster[1].put(b"k3", b"changed")
        yield cluster


def stop_and_damage(member: ClusterMember, name: str) -> None:
    member.put(b"latest", b"")
    assert member.process.terminate() == STOPPED
    pattern, damage = DAMAGE[name]
    damage(max((member.process.data_dir / "member").glob(pattern)))


def repairs(member: ClusterMember) -> int:
    return member.process.log(LOG_BYTES).count("repairing this member from the others")


def forget_repairs(member: ClusterMember) -> None:
    fs, directory = RealFileSystem(), str(member.process.data_dir / "member")
    record = read_record(fs, directory)
    assert record is not None
    write_record(fs, directory, record._replace(repairs=()))


@pytest.mark.parametrize("peers", kinds())
def test_damaged_member_repairs_itself(
    tmp_path: Path, peers: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with cluster_with_data(tmp_path, peers) as cluster:
        member = cluster[0]
        member_id = member.status().header.member_id
        for count, name in enumerate(DAMAGE, 1):
            stop_and_damage(member, name)
            forget_repairs(member)
            revision = cluster[1].put(b"meanwhile", name.encode())
            member.process.start()
            assert member.get(KEY, serializable=True) == VALUE, name
            assert member.get(b"meanwhile", serializable=True) == name.encode()
            assert repairs(member) == count, name
            assert len(cluster.wait_equal(revision)) == 1, name
        assert member.status().header.member_id == member_id
        assert (member.process.data_dir / "member/snap/db.damaged").exists()
        cluster.lead(member)
        assert member.process.terminate() == STOPPED
        salvage_set_aside_files(member.process.data_dir, tmp_path, capsys)


def test_damaged_member_finds_moved_peers_through_its_flags(tmp_path: Path) -> None:
    with cluster_with_data(tmp_path) as cluster:
        stop_and_damage(member := cluster[0], "bit of a value")
        fs, directory = RealFileSystem(), str(member.process.data_dir / "member")
        record = read_record(fs, directory)
        assert record is not None
        peers = [peer._replace(peer_urls=("http://127.0.0.1:1",)) for peer in record.peers]
        write_record(fs, directory, record._replace(peers=tuple(peers)))
        member.process.start()
        assert member.get(KEY, serializable=True) == VALUE


def test_member_clears_its_alarm_that_came_back_with_a_snapshot(tmp_path: Path) -> None:
    with cluster_with_data(tmp_path) as cluster, closing(cluster[1].process.client()) as client:
        member_id = cluster[0].status().header.member_id
        stop_and_damage(cluster[0], "bit of a value")
        alarm = rpc.AlarmRequest(action="ACTIVATE", memberID=member_id, alarm="NOSPACE")
        retry_during_elections(lambda: cluster[1].maintenance.Alarm(alarm, timeout=SECONDS_MAX))
        cluster[0].process.start()
        wait_until(lambda: not client.list_alarms().alarms, SECONDS_MAX, "no alarm", 0.2)


def salvage_set_aside_files(data_dir: Path, base: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """Follow the guide. The last repair has set aside a WAL that has lost its end."""
    assert kvutl(["salvage", str(data_dir), f"--output={base / 'current'}"]) == 0
    out = capsys.readouterr().out
    assert "*.damaged" in out and "Nothing is lost" not in out
    for path in data_dir.rglob("*.damaged"):
        os.renames(path, base / "old" / path.relative_to(data_dir).with_suffix(""))
    assert kvutl(["salvage", str(base / "old"), f"--output={base / 'salvaged'}"]) == 0
    assert "may be lost" in capsys.readouterr().out
    assert VALUE in (base / "salvaged/member/snap/db").read_bytes()


@pytest.mark.parametrize("absence", ["repair", "pause"])
def test_replay_of_a_log_above_the_quota_leaves_room_for_writes(
    tmp_path: Path, absence: str
) -> None:
    quota = 2 << 20
    flags = (f"--quota-backend-bytes={quota}", *CALM)
    with cluster_of(tmp_path, *[KEYDECK_COMMAND] * 3, flags=flags) as cluster:
        leader, (member, _) = cluster.roles()
        member.put(KEY, VALUE)
        if absence == "pause":
            member.process.send(signal.SIGSTOP)
        for _ in range(30):
            revision = leader.put(b"large", bytes(150_000))
            compaction = rpc.CompactionRequest(revision=revision, physical=True)
            leader.kv.Compact(compaction, timeout=SECONDS_MAX)
        if absence == "pause":
            member.process.send(signal.SIGCONT)
        else:
            stop_and_damage(member, "bit of a value")
            member.process.start()
        member.get(KEY)
        wait_until(lambda: member.status().dbSize < quota, SECONDS_MAX, "the file fits the quota")
        cluster.wait_equal(member.put(b"large", bytes(150_000)))
        assert not member.status().errors


def test_repair_leaves_the_operators_files_alone(tmp_path: Path) -> None:
    with cluster_with_data(tmp_path) as cluster:
        member = cluster[0]
        stop_and_damage(member, "bit of a value")
        names = ("snap/db.bak", "snap/before-upgrade.db", "wal/notes.txt")
        paths = [member.process.data_dir / "member" / name for name in names]
        for path in paths:
            path.write_text("mine")
        member.process.start()
        assert member.get(KEY, serializable=True) == VALUE
        assert [path.read_text() for path in paths] == ["mine"] * 3


def test_member_that_finds_damage_while_it_runs_repairs_itself(tmp_path: Path) -> None:
    with cluster_with_data(tmp_path) as cluster:
        member, process = cluster[0], cluster[0].process
        cluster.lead(member)
        member.maintenance.Defragment(rpc.DefragmentRequest(), timeout=SECONDS_MAX)  # flushes
        flip_bit(process.data_dir / "member/snap/db", VALUE)
        with pytest.raises(grpc.RpcError) as refusal:
            member.get_once(KEY, serializable=True)
        assert refusal.value.code() is grpc.StatusCode.UNAVAILABLE
        assert member.get(KEY, serializable=True) == VALUE
        assert repairs(member) == 1
        assert 'keydeck_last_repair_timestamp_seconds{part="database"}' in process.http_get(
            "/metrics"
        )
        open_files = [os.path.realpath(link) for link in Path(f"/proc/{process.pid}/fd").iterdir()]
        assert not [path for path in open_files if path.endswith(".damaged")]


def assert_alive_and_not_ready(process: ServerProcess) -> None:
    paths = ("/livez", "/health?serializable=true", "/health", "/readyz")
    assert [process.http_answer(path)[0] for path in paths] == [200, 200, 503, 503]
    assert "keydeck_repairing 1" in process.http_get("/metrics").splitlines()
    with process.channel() as channel, pytest.raises(grpc.RpcError) as refusal:
        services.KVStub(channel).Range(rpc.RangeRequest(key=KEY), timeout=SECONDS_MAX)
    assert "failed to connect" in refusal.value.details()


def test_damaged_member_with_tls_shows_its_state_and_accepts_no_grpc_connection(
    tmp_path: Path,
) -> None:
    authority = Authority()
    certificate, key = authority.issue("member", "127.0.0.1").write(tmp_path, "member")
    flags = [f"--cert-file={certificate}", f"--key-file={key}"]
    tls = {"tls_ca": authority.certificate}
    with running_cluster("keydeck", tmp_path, 3, flags, tls=tls) as (process, other, _):
        other.kill()
        process.kill()
        next(process.data_dir.rglob("*.wal")).unlink()
        process.spawn()
        wait_until(lambda: "waits for a healthy majority" in process.log(), SECONDS_MAX, "waiting")
        assert_alive_and_not_ready(process)
        with closing(process.client()) as client:
            (member,) = Observer(client).observe(SECONDS_MAX).members
        assert member.cause is Cause.DAMAGED


def test_damaged_member_changes_nothing_with_repair_off_or_without_a_majority(
    tmp_path: Path,
) -> None:
    with cluster_with_data(tmp_path) as cluster:
        member, process = cluster[0], cluster[0].process
        stop_and_damage(member, "bit in the WAL")
        flags, process.flags = process.flags, (*process.flags, "--self-repair=false")
        process.spawn()
        assert process.wait_exit(SECONDS_MAX) == 1
        assert "crc mismatch" in process.log()

        process.flags = flags
        cluster[1].process.kill()
        process.spawn()
        wait_until(lambda: "waits for a healthy majority" in process.log(), SECONDS_MAX, "waiting")
        assert_alive_and_not_ready(process)
        assert process.terminate() == STOPPED
        assert not list(process.data_dir.rglob("*.damaged"))

        cluster.start()
        assert member.get(KEY, serializable=True) == VALUE
        assert repairs(member) == 1


@pytest.mark.parametrize("peers", kinds())
def test_member_with_the_only_copy_is_not_repaired_from_a_cluster_that_was_founded_again(
    tmp_path: Path, peers: str
) -> None:
    with cluster_with_data(tmp_path, peers) as cluster:
        stop_and_damage(cluster[0], "bit in the WAL")
        process, kept = cluster[0].process, tmp_path / "kept"
        process.data_dir.rename(kept)
        for member in cluster.members[1:]:
            member.process.kill()
            shutil.rmtree(member.process.data_dir)
        cluster.start()
        for _ in range(60):
            cluster[1].put(b"newer", b"")
        process.kill()
        shutil.rmtree(process.data_dir)
        kept.rename(process.data_dir)
        process.spawn()
        assert process.wait_exit(SECONDS_MAX) == 1
        assert ("founded again" if peers == "keydeck" else "keys differ") in process.log()
        assert not list(process.data_dir.rglob("*.damaged"))


@pytest.mark.system("old-etcd")
def test_member_with_a_separate_wal_directory_is_repaired_from_etcd_3_5_over_tls(
    tmp_path: Path,
) -> None:
    commands = KEYDECK_COMMAND, *[program("etcd-3.5")] * 2
    flags, wal = ("--peer-auto-tls",), tmp_path / "wal"
    with cluster_of(tmp_path, *commands, flags=flags, scheme="https", starts=False) as cluster:
        member = cluster[0]
        member.process.flags = (*flags, f"--wal-dir={wal}")
        cluster.start()
        member.put(KEY, VALUE)
        member.process.kill()
        shutil.rmtree(wal)
        member.process.spawn()
        assert member.process.wait_exit(SECONDS_MAX) == 1
        assert "is its volume mounted?" in member.process.log()
        wal.mkdir()
        (wal / "lost.damaged").touch()
        member.process.start()
        assert member.get(KEY, serializable=True) == VALUE
        assert repairs(member) == 1
