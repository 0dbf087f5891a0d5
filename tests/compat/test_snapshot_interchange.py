"""Backups can be moved between Keydeck and etcd in both directions (spec/bbolt.md §6).

A restored member has the same keys, revisions, leases with their keys, users, roles, alarms and
HashKV as the saved one, and accepts writes.
"""

from __future__ import annotations

import json
from pathlib import Path

import grpc
import pytest

from kvserver.proto import rpc_pb2 as rpc
from kvserver.raft.codec import decode_conf_change
from kvserver.storage.filesystem import RealFileSystem
from kvserver.storage.snap.snapshotter import Snapshotter
from kvserver.storage.wal.payload import decode_metadata
from kvserver.storage.wal.wal import Wal
from kvserver.testing.ports import free_port
from tests.compat.members import StartMember
from tests.support import grpc_stubs as services
from tests.support.members.servers import (
    ServerProcess,
    etcd_server,
    keydeck_server,
    running,
    wait_until,
)
from tests.support.programs.advice import without_advice
from tests.support.programs.etcd_binaries import EtcdRelease, etcd_release, releases
from tests.support.storage.snapshots import (
    change,
    describe,
    etcdutl,
    fill,
    kvutl,
    restore_arguments,
    run_tool,
    save,
)

EVERY_FORMAT = pytest.mark.parametrize("release", releases("3.4", "3.5", "3.7"), indirect=True)
"""Runs a test with each release whose backups have different tables."""


def restore_real(release: EtcdRelease, snapshot: Path, data: Path) -> ServerProcess:
    data.parent.mkdir(parents=True)
    done = run_tool([etcdutl(release), *restore_arguments(snapshot, data)])
    assert done.returncode == 0, done.stderr
    return etcd_server(release, data)


def restore_keydeck(snapshot: Path, data: Path) -> ServerProcess:
    data.parent.mkdir(parents=True)
    done = kvutl(*restore_arguments(snapshot, data), "--keep-revisions")
    assert done.returncode == 0, done.stderr
    return keydeck_server(data)


def raft_term(server: ServerProcess) -> int:
    with grpc.insecure_channel(server.endpoint) as channel:
        status = services.MaintenanceStub(channel).Status(rpc.StatusRequest(), timeout=60)
    return int(status.raftTerm)


def snapshot_status(tool: Path | None, snapshot: Path) -> dict[str, object]:
    """Return the snapshot status that etcd's `tool`, or else kvutl, reports for a file."""
    arguments = ["snapshot", "status", snapshot, "-w", "json"]
    done = run_tool([tool, *arguments]) if tool else kvutl(*arguments)
    assert done.returncode == 0, done.stderr
    found: dict[str, object] = json.loads(done.stdout)
    return found


@EVERY_FORMAT
def test_backup_of_keydeck_restores_into_etcd(
    release: EtcdRelease, start_subject: StartMember, tmp_path: Path
) -> None:
    """etcdutl and kvutl report the same status for the file, and etcd can write to it (case 5)."""
    subject = start_subject()
    fill(subject)
    snapshot = tmp_path / "keydeck.db"
    messages = save(subject, snapshot)
    saved = describe(subject)
    assert {message.version for message in messages} == {"3.7.0"}  # N2
    assert snapshot.stat().st_size % 512 == 32  # N4, case 22
    assert snapshot_status(None, snapshot) == snapshot_status(etcdutl(etcd_release()), snapshot)
    with running(restore_real(release, snapshot, tmp_path / "restored" / "data")) as restored:
        assert describe(restored) == saved
        change(restored)
        change_again = describe(restored)
        assert change_again["revision"] > saved["revision"]


@EVERY_FORMAT
def test_backup_of_etcd_restores_into_keydeck(
    release: EtcdRelease, start_etcd: StartMember, tmp_path: Path
) -> None:
    """A backup of the restored Keydeck member can be restored into etcd again (case 6)."""
    source = start_etcd(release)
    fill(source)
    snapshot = tmp_path / "etcd.db"
    save(source, snapshot)
    saved = describe(source)
    assert snapshot_status(None, snapshot) == snapshot_status(etcdutl(etcd_release()), snapshot)
    with running(restore_keydeck(snapshot, tmp_path / "keydeck" / "data")) as restored:
        assert describe(restored) == saved
        back = tmp_path / "back.db"
        save(restored, back)
    with running(restore_real(release, back, tmp_path / "again" / "data")) as again:
        assert describe(again) == saved


@pytest.mark.parametrize("has_run", [False, True])
def test_keydeck_starts_on_a_data_directory_restored_by_etcdutl(
    release: EtcdRelease, start_etcd: StartMember, tmp_path: Path, has_run: bool
) -> None:
    """The restored database still names the voters of the saved cluster."""
    source = start_etcd(release)
    fill(source)
    snapshot, data = tmp_path / "etcd.db", tmp_path / "restored" / "data"
    save(source, snapshot)
    etcd = restore_real(release, snapshot, data)
    if has_run:
        with running(etcd):
            describe(etcd)
    with running(keydeck_server(data, flags=() if has_run else ["--keep-revisions"])) as restored:
        assert describe(restored) == describe(source)
        change(restored)


@EVERY_FORMAT
def test_keydeck_raises_the_revision_of_a_data_directory_restored_by_etcdutl(
    release: EtcdRelease, start_etcd: StartMember, tmp_path: Path
) -> None:
    """The result equals that of etcdutl's own --bump-revision, even during an alarm."""
    source = start_etcd(release)
    fill(source)
    snapshot, data = tmp_path / "etcd.db", tmp_path / "restored" / "data"
    save(source, snapshot)
    restore_real(release, snapshot, data)
    with running(keydeck_server(data)) as restored:
        raised = describe(restored)
    bump = raised["revision"] - describe(source)["revision"]
    assert bump > 10**9
    reference = etcd_release()
    arguments = [*restore_arguments(snapshot, tmp_path / "bumped"), f"--bump-revision={bump}"]
    assert run_tool([etcdutl(reference), *arguments, "--mark-compacted"]).returncode == 0
    with running(etcd_server(reference, tmp_path / "bumped")) as bumped:
        assert describe(bumped) == raised


def test_restored_keydeck_behaves_like_restored_etcd(
    release: EtcdRelease, start_etcd: StartMember, tmp_path: Path
) -> None:
    """The restored member starts in term 2 and accepts writes, compactions and restarts. The same
    steps on etcd give the same hash (spec/storage.md §8 case 21)."""
    source = start_etcd(release)
    fill(source)
    snapshot = tmp_path / "etcd.db"
    save(source, snapshot)
    with running(restore_keydeck(snapshot, tmp_path / "keydeck" / "data")) as restored:
        assert raft_term(restored) == 2
        change(restored)
        after = describe(restored)
        restored.kill()
        restored.start()
        assert describe(restored) == after
    with running(restore_real(release, snapshot, tmp_path / "etcd" / "data")) as reference:
        change(reference)
        assert describe(reference) == after


@EVERY_FORMAT
def test_database_file_of_a_stopped_etcd_can_be_restored(
    release: EtcdRelease, start_etcd: StartMember, tmp_path: Path
) -> None:
    """The file has no digest, has unused pages, and is longer than its contents (spec/bbolt.md F7,
    F17). While the member runs, the file is rejected."""
    source = start_etcd(release)
    fill(source)
    saved = describe(source)
    database = source.data_dir / "member" / "snap" / "db"
    refused = kvutl("snapshot", "status", database)
    assert refused.returncode == 1 and "in use by a running member" in refused.stderr
    source.terminate()
    arguments = restore_arguments(database, tmp_path / "data")
    refused = kvutl(*arguments)
    assert (refused.returncode, without_advice(refused.stderr)) == (
        1,
        "Error: snapshot missing hash but --skip-hash-check=false\n",
    )
    done = kvutl(*arguments, "--skip-hash-check", "--keep-revisions")
    assert done.returncode == 0, done.stderr
    with running(keydeck_server(tmp_path / "data")) as restored:
        assert describe(restored) == saved


def test_three_members_restored_from_one_backup_form_a_cluster(
    release: EtcdRelease, start_subject: StartMember, tmp_path: Path
) -> None:
    """The members form one cluster, as etcd members do (spec/bbolt.md R6)."""
    subject = start_subject()
    fill(subject)
    snapshot = tmp_path / "keydeck.db"
    save(subject, snapshot)
    saved = describe(subject)
    names = ("n1", "n2", "n3")
    peers = {name: free_port() for name in names}
    cluster = ",".join(f"{name}=http://127.0.0.1:{port}" for name, port in peers.items())
    members = []
    try:
        for name, port in peers.items():
            data = tmp_path / name
            words = ["snapshot", "restore", snapshot, "--name", name, "--data-dir", data]
            words += ["--initial-cluster", cluster]
            words += ["--initial-advertise-peer-urls", f"http://127.0.0.1:{port}"]
            done = run_tool([etcdutl(release), *words])
            assert done.returncode == 0, done.stderr
            member = etcd_server(release, data, name=name, peer_port=port, initial_cluster=cluster)
            members.append(member)
            member.spawn()
        for member in members:
            member.wait_ready()
            assert describe(member) == saved
    finally:
        for member in members:
            member.terminate()


def test_backup_with_a_changed_byte_is_rejected(
    release: EtcdRelease, start_subject: StartMember, tmp_path: Path
) -> None:
    """The restore verifies the backup's digest (spec/storage.md §8 case 20)."""
    subject = start_subject()
    fill(subject)
    snapshot = tmp_path / "keydeck.db"
    save(subject, snapshot)
    content = bytearray(snapshot.read_bytes())
    content[-5000] ^= 1
    snapshot.write_bytes(content)
    theirs = run_tool([etcdutl(release), *restore_arguments(snapshot, tmp_path / "a")])
    ours = kvutl(*restore_arguments(snapshot, tmp_path / "b"))
    assert (theirs.returncode, ours.returncode) == (1, 1)
    assert (
        without_advice(ours.stderr)
        == theirs.stderr[theirs.stderr.index("Error: expected sha256") :]
    )
    assert not (tmp_path / "b").exists()


def test_snapshot_restore_writes_the_same_wal_as_etcd(
    release: EtcdRelease, start_subject: StartMember, tmp_path: Path
) -> None:
    """For three members, the log has the same conf changes, order and member IDs. Only the cluster
    ID differs (spec/bbolt.md R4)."""
    subject = start_subject()
    snapshot = tmp_path / "keydeck.db"
    save(subject, snapshot)
    arguments = ["snapshot", "restore", snapshot, "--name", "n2", "--initial-cluster-token", "t"]
    urls = (
        "n1=http://127.0.0.1:1,n2=http://127.0.0.1:2,n2=http://127.0.0.1:22,n3=http://127.0.0.1:3"
    )
    arguments += ["--initial-cluster", urls]
    arguments += ["--initial-advertise-peer-urls", "http://127.0.0.1:2,http://127.0.0.1:22"]
    for tool, place in ((etcdutl(release), "theirs"), (None, "ours")):
        words = [*arguments, "--data-dir", tmp_path / place, "--wal-dir", tmp_path / f"{place}.wal"]
        done = run_tool([tool, *words]) if tool else kvutl(*words)
        assert done.returncode == 0, done.stderr
    theirs, ours = (read_log(tmp_path / place) for place in ("theirs", "ours"))
    assert theirs == ours


def read_log(data: Path) -> tuple[object, ...]:
    fs = RealFileSystem()
    wal = Wal.open(fs, str(data) + ".wal", (0, 0))
    contents = wal.read_all()
    wal.close()
    (snapshot,) = Snapshotter(fs, str(data / "member" / "snap")).newest_first()
    return (
        decode_metadata(contents.metadata).node_id,
        contents.hard_state,
        [(entry.index, entry.term, decode_conf_change(entry)) for entry in contents.entries],
        contents.snapshots,
        (snapshot.index, snapshot.term, snapshot.conf_state),
    )


def test_restore_with_bump_revision_raises_the_revision_and_keeps_all_keys(
    release: EtcdRelease, start_subject: StartMember, tmp_path: Path
) -> None:
    """Revisions continue a million later and all earlier ones are compacted. A real etcd restored
    from a backup of that has the same data (spec/tools.md case 17)."""
    subject = start_subject()
    fill(subject)
    snapshot, bumped = tmp_path / "keydeck.db", tmp_path / "bumped.db"
    save(subject, snapshot)
    saved = describe(subject)
    data = tmp_path / "bumped" / "data"
    data.parent.mkdir()
    words = [*restore_arguments(snapshot, data), "--bump-revision", "1000000"]
    assert kvutl(*words).returncode == 1
    assert kvutl(*words, "--mark-compacted").returncode == 0
    with running(keydeck_server(data)) as restored:
        found = describe(restored)
        assert found["revision"] == found["compacted"] == saved["revision"] + 1_000_000
        assert found["keys"] == saved["keys"]
        save(restored, bumped)
    with running(restore_real(release, bumped, tmp_path / "etcd" / "data")) as real:
        assert describe(real) == found


def ctl(release: EtcdRelease, server: ServerProcess, *words: object) -> tuple[int, str]:
    done = run_tool([release.etcdctl, f"--endpoints={server.endpoint}", *words])
    return done.returncode, done.stdout + done.stderr


@pytest.mark.parametrize("source", ["keydeck", "etcd"])
def test_backup_includes_users_and_permissions(
    release: EtcdRelease,
    start_subject: StartMember,
    start_etcd: StartMember,
    tmp_path: Path,
    source: str,
) -> None:
    """With auth enabled only an admin may save a backup (spec/maintenance.md P1), and all users can
    log in after the restore as before."""
    server = start_subject() if source == "keydeck" else start_etcd(release)
    for line in (
        "user add root:top",
        "user grant-role root root",
        "role add reader",
        "role grant-permission reader read --prefix pub/",
        "user add rita:secret",
        "user grant-role rita reader",
        "put pub/a 1",
        "auth enable",
    ):
        code, output = ctl(release, server, *line.split())
        assert code == 0, (line, output)
    snapshot = tmp_path / "auth.db"
    code, output = ctl(release, server, "--user=rita:secret", "snapshot", "save", snapshot)
    assert code != 0 and "permission denied" in output
    code, output = ctl(release, server, "--user=root:top", "snapshot", "save", snapshot)
    assert code == 0, output
    data = tmp_path / "restored" / "data"
    if source == "keydeck":
        restored = restore_real(release, snapshot, data)
    else:
        restored = restore_keydeck(snapshot, data)
    restored.spawn()
    try:
        wait_until(lambda: "is healthy" in health(release, restored), 180, "it signs root in")
        assert ctl(release, restored, "--user=rita:secret", "get", "pub/a")[1] == "pub/a\n1\n"
        for user, words in (("rita:wrong", "get pub/a"), ("rita:secret", "get other")):
            assert ctl(release, restored, f"--user={user}", *words.split())[0] != 0
        assert ctl(release, restored, "get", "pub/a")[0] != 0
    finally:
        restored.terminate()


def health(release: EtcdRelease, server: ServerProcess) -> str:
    return ctl(release, server, "--user=root:top", "endpoint", "health")[1]
