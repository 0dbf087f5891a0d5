"""Continuous backups of real members, with the faults that they must survive."""

from __future__ import annotations

import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path
from unittest.mock import patch

import pytest

from kvserver.auth.passwords import password_matches
from kvserver.backup import (
    ForeignBackup,
    Moment,
    NotRestorable,
    Retention,
    Runner,
    Source,
    TargetError,
    apply_retention,
    find_problems,
    format,
    iterate_keys,
    open_target,
    read_catalog,
    read_keys,
    save_snapshot,
    snapshot_file,
    store_snapshot,
    verify,
    write_snapshot,
)
from kvserver.backup.restore import UNKNOWN_TTL_SECONDS
from kvserver.client import CallFailed, Client, Delete, Denied, Put
from kvserver.client.key_ranges import prefix_range
from kvserver.errors import BackupError
from kvserver.proto import auth_pb2, rpc_pb2
from kvserver.storage.bbolt.restore import NewCluster
from kvserver.tools.kvutl.database import open_database
from kvserver.tools.kvutl.main import run as kvutl
from kvserver.tools.kvutl.maintenance import hash_history
from tests.backup.helpers import (
    QUICK,
    SECONDS_MAX,
    Unreliable,
    UnreliableSource,
    backing_up,
    client_of,
    files_in,
    newest_in,
    restored_ttls,
    restored_users,
    run_briefly,
    wait_restorable,
)
from tests.support.members.clusters import cluster_of, running_cluster
from tests.support.members.servers import (
    ETCD,
    KEYDECK,
    ServerProcess,
    keydeck_server,
    kinds,
    program,
    running,
    wait_until,
)
from tests.support.programs.etcd_binaries import etcd_release
from tests.support.storage.snapshots import etcdutl, run_tool

pytestmark = pytest.mark.integration

ALL = prefix_range(b"")


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ServerProcess]:
    with running_cluster(KEYDECK, tmp_path_factory.mktemp("member")) as [one]:
        yield one


@pytest.fixture
def client(server: ServerProcess) -> Iterator[Client]:
    with client_of(server) as client:
        client.delete(b"", prefix=True)
        client.compact(client.put("first", "1").header.revision, physical=True)
        yield client


@pytest.fixture
def target(tmp_path: Path) -> Unreliable:
    return Unreliable(tmp_path / "backup")


def hash_of(moment: Moment) -> int:
    with snapshot_file(moment) as (path, _), open_database(path) as database:
        return hash_history(database, 0).hash


def assert_equal(client: Client, moment: Moment) -> None:
    expected = list(client.iterate(revision=moment.revision, page_keys=10))
    assert read_keys(moment, ALL) == expected
    assert sorted(iterate_keys(moment, ALL), key=lambda kv: kv.key) == expected
    assert hash_of(moment) == client.hash_kv(moment.revision).hash


def write_history(client: Client) -> None:
    """Write revisions of every kind, including one that a watch sends in fragments."""
    lease = client.grant_lease(3000).ID
    client.txn(then=[Put("z", "1"), Put("a", ""), Delete("old/", prefix=True), Put(b"\xff", b"\0")])
    client.txn(then=[Put(f"leased/{number}", "x", lease) for number in (3, 1, 2)])
    client.revoke_lease(lease)
    for part in range(4):
        client.txn(then=[Put(f"long/{part}/{n}/" + "k" * 5000, "") for n in range(128)])
    client.delete("long/", prefix=True)
    client.put("z", "2")
    client.delete("a")


def restore_over(
    member: ServerProcess, moment: Moment, tool: Path | None = None, *, bump: int = 0
) -> None:
    """Replace a stopped member's data. As with etcdutl's defaults, the cluster keeps its ID and its
    revisions, so only the backup's own comparison can notice the restore."""
    shutil.rmtree(member.data_dir, ignore_errors=True)
    member.allocate_ports()
    with tempfile.NamedTemporaryFile() as file:
        write_snapshot(moment, file)
        words = ["snapshot", "restore", file.name, f"--data-dir={member.data_dir}"]
        words += [f"--name={member.name}", f"--initial-cluster={member.name}={member.peer_url}"]
        words += [f"--initial-advertise-peer-urls={member.peer_url}"]
        if tool:
            assert run_tool([tool, *words]).returncode == 0
            return
        words += [f"--bump-revision={bump}", "--mark-compacted"] if bump else ["--keep-revisions"]
        same_id = partial(NewCluster, lone_cluster_id=moment.period.cluster_id)
        with patch("kvserver.tools.kvutl.snapshot.NewCluster", same_id):
            assert kvutl(words) == 0


@pytest.mark.parametrize("kind", kinds("3.5"))
def test_restored_cluster_equals_the_original(kind: str, target, tmp_path: Path) -> None:
    with running_cluster(kind, tmp_path) as [original], client_of(original) as client:
        for number in range(6):
            client.put(f"old/{number % 3}", str(number))
        client.compact(4, physical=True)
        with backing_up(client, target) as runner:
            write_history(client)
            lease = client.grant_lease(1234, lease=2**62).ID
            revision = client.put("session", "x", lease=lease).header.revision
            chosen = wait_restorable(runner)
            client.delete(b"", prefix=True)
        catalog = read_catalog(target)
        assert (runner.progress.error, len(catalog.snapshots)) == ("", 1)
        for number in (5, 7, 8, 10, revision - 3, revision + 1):
            assert_equal(client, catalog.find(revision=number))
        expected = list(client.iterate(revision=revision)), client.hash_kv(revision).hash
        client.compact(revision - 2, physical=True)
        compacted_hash = client.hash_kv(revision).hash
    moment = catalog.find(time=chosen)
    for new_kind, tool in ((KEYDECK, None), (ETCD, etcdutl(etcd_release()))):
        member = ServerProcess(program(new_kind), tmp_path / new_kind / "data")
        restore_over(member, moment, tool)
        with running(member), client_of(member) as client:
            assert client.revision() == revision
            assert (list(client.iterate()), client.hash_kv(revision).hash) == expected
            found = client.get_lease(lease, keys=True)
            assert (found.grantedTTL, list(found.keys)) == (1234, [b"session"])
            client.compact(revision - 2, physical=True)
            assert client.hash_kv(revision).hash == compacted_hash


def test_idle_cluster_stays_restorable_without_new_objects(client: Client, target, tmp_path):
    with backing_up(client, target) as runner:
        names = set(files_in(tmp_path))
        later = wait_restorable(runner)
    assert {name for name in names if "partial" not in name} == set(files_in(tmp_path))
    assert_equal(client, read_catalog(target).find(time=later))


def test_restarted_runner_continues_without_a_gap(client, target) -> None:
    with backing_up(client, target):
        pass
    lease = client.grant_lease(3000).ID
    revision = client.put("unseen", "1", lease=lease).header.revision
    unseen = time.time()
    client.revoke_lease(lease)
    for _ in range(2):
        with backing_up(client, target):
            pass
    catalog = read_catalog(target)
    assert (len(catalog.periods), len(catalog.snapshots)) == (1, 1)
    before = catalog.find(time=unseen)
    assert before.revision == revision - 1 and "wasn't observed" in before.notes[0]
    assert_equal(client, catalog.find())
    assert_equal(client, catalog.find(revision=revision))
    assert list(find_problems(catalog)) == []


@pytest.mark.parametrize("kind", kinds("3.5"))
def test_restarted_runner_downloads_only_the_passwords(kind: str, target, tmp_path):
    with (
        running_cluster(kind, tmp_path, flags=["--bcrypt-cost=4"]) as [member],
        client_of(member, user="root", password="secret") as client,
    ):
        for name in ("root", "reader"):
            client.add_user(name, "secret")
            client.add_role(name)
            client.grant_role(name, name)
        client.grant_permission("reader", "read", "k")
        client.enable_auth()
        client.put("first", "1")
        for number in range(3):
            with backing_up(client, target) as runner:
                client.txn(then=[Put(key, str(number)) for key in ("k", "old", "deleted")])
                compacted = client.delete("deleted").header.revision
                client.put("k", "stored")
            client.compact(compacted, physical=True)
            client.put("k", "unseen")
    assert runner.source.downloads == 1 and len(read_catalog(target).snapshots) == 1
    assert "Users" not in restored_users(newest_in(target))[2]


@pytest.mark.parametrize("folder", ["changes", "snapshots"])
@pytest.mark.parametrize("deletes", [False, True])
def test_damaged_backup_is_followed_by_a_complete_one(client: Client, target, folder, deletes):
    with backing_up(client, target):
        client.put("k", "v")
        if deletes:
            client.delete("k")
    shutil.rmtree(Path(target.url, folder))
    client.put("later", "v")
    with backing_up(client, target):
        pass
    assert_equal(client, read_catalog(target).find())


@pytest.mark.parametrize("has_old_key", [True, False])
def test_compaction_while_the_runner_is_stopped_keeps_the_timeline_if_the_keys_remain(
    client: Client, target, has_old_key: bool
) -> None:
    with backing_up(client, target):
        pass
    client.delete("none" if has_old_key else "first")
    client.compact(client.put("k", "v").header.revision)
    with backing_up(client, target):
        pass
    timelines = [period.timeline for period in read_catalog(target).periods]
    assert timelines == ([1, 1] if has_old_key else [1, 2])


def test_restore_repeats_the_compactions(client: Client, target) -> None:
    with backing_up(client, target) as runner:
        for _ in range(5):
            client.put("large", b"x" * 500_000)
            client.put("deleted", "")
            client.compact(client.delete("deleted").header.revision, physical=True)
        client.put("large", b"y" * 500_000)
        wait_restorable(runner)
    moment = newest_in(target)
    assert_equal(client, moment)
    assert 1_000_000 < verify(moment).size_bytes < 1_400_000
    with snapshot_file(moment, drops_history=True) as (_, restored):
        assert (restored.keys, restored.size_bytes < 600_000) == (2, True)


def test_compaction_counts_from_its_time_and_not_from_the_next_write(client, target) -> None:
    with backing_up(client, target) as runner:
        revision = client.put("first", "2").header.revision
        before = wait_restorable(runner)
        wait_restorable(runner)
        client.compact(revision)
        after = wait_restorable(runner)
        client.compact(client.put("first", "3").header.revision)
    found = [read_catalog(target).find(time=time).compact_revision() for time in (before, after)]
    assert found == [revision - 1, revision]


def test_reused_lease_id_gets_its_longest_ttl(client: Client, target) -> None:
    client.put("k", "first", lease=client.grant_lease(9000, lease=-7).ID)
    with backing_up(client, target):
        pass
    revision = client.put("k", "second", lease=-7).header.revision
    client.revoke_lease(-7)
    client.grant_lease(3000, lease=-7)
    with backing_up(client, target):
        pass
    ttls, notes = restored_ttls(read_catalog(target).find(revision=revision))
    assert ttls[-7] == 9000 and "several TTLs" in notes


@pytest.mark.parametrize("is_in_snapshot", [True, False])
def test_lease_id_granted_again_for_longer_gets_the_new_ttl(client, target, is_in_snapshot: bool):
    lease = client.grant_lease(3000).ID
    if not is_in_snapshot:
        client.revoke_lease(lease)
    with backing_up(client, target):
        if not is_in_snapshot:
            client.grant_lease(3000, lease=lease)
        client.put("k", "first", lease=lease)
    client.revoke_lease(lease)
    with backing_up(client, target):
        client.put("k", "second", lease=client.grant_lease(9000, lease=lease).ID)
    ttls, notes = restored_ttls(newest_in(target))
    assert ttls[lease] == 9000
    assert "several TTLs" in notes


def test_empty_lease_is_restored_without_a_warning(client: Client, target) -> None:
    lease = client.grant_lease(3000).ID
    with backing_up(client, target):
        client.put("k", "v")
    ttls, notes = restored_ttls(newest_in(target))
    assert ttls[lease] == 3000 and "Leases" not in notes and "last checked" not in notes


def test_ttls_that_are_unreadable_keep_their_keys_and_are_stored_later(client, target):
    with backing_up(client, target) as runner:
        leases = [client.grant_lease(3000 + number).ID for number in range(100)]
        runner.source.fails_leases = True
        client.txn(then=[Put(f"leased/{lease}", "", lease) for lease in leases])
        wait_restorable(runner)
        ttls, notes = restored_ttls(newest_in(target))
        assert {ttls[lease] for lease in leases} == {UNKNOWN_TTL_SECONDS}
        assert f"{min(leases):x} of 'leased/{min(leases)}'" in notes and "and 90 more" in notes
        runner.source.fails_leases = False
    ttls, notes = restored_ttls(newest_in(target))
    assert [ttls[lease] for lease in leases] == list(range(3000, 3100)) and "TTL" not in notes


def test_ttl_that_is_stored_later_keeps_the_other_ttls_of_its_file(client: Client, target) -> None:
    """The first runner can read one TTL of a revision, so the next asks only for the other."""
    with backing_up(client, target, stop_seconds=0.1) as runner:
        known, unread = (client.grant_lease(seconds).ID for seconds in (3000, 4000))
        runner.source.unanswered_lease = unread
        client.txn(then=[Put(f"leased/{lease}", "", lease) for lease in (known, unread)])
        wait_restorable(runner)
    series = read_catalog(target).newest().series[0].name
    with backing_up(client, target):
        client.put("k", "v")
    files = format.list_changes(target, series)
    stored = [dict(format.read_changes(target, file).ttl_seconds) for file in files]
    assert [ttls for ttls in stored if unread in ttls] == [{known: 3000, unread: 4000}]


def test_lock_with_an_unknown_ttl_lasts_a_minute(client, target) -> None:
    with backing_up(client, target) as runner:
        runner.source.finds_leases = False
        lock, session, data = (client.grant_lease(3000).ID for _ in range(3))
        client.put(f"lock/{lock:x}", "", lease=lock)
        client.put(f"lock/{session:x}", "", lease=session)
        client.put("worker", "", lease=session)
        client.put(f"data/{lock:x}", "", lease=data)
    ttls, notes = restored_ttls(newest_in(target))
    assert [ttls[lock], ttls[session], ttls[data]] == [60, 60, UNKNOWN_TTL_SECONDS]
    assert f"last a minute unless they are renewed: {lock:x} of" in notes


def test_unknown_ttl_is_not_taken_from_an_earlier_lease_of_the_key(client, target):
    client.put("job", "claimed", lease=client.grant_lease(300).ID)
    with backing_up(client, target) as runner:
        runner.source.finds_leases = False
        client.delete("job")
        client.put("job", "result", lease=(lease := client.grant_lease(86400).ID))
    ttls, notes = restored_ttls(newest_in(target))
    assert ttls[lease] == UNKNOWN_TTL_SECONDS
    assert f"unless you revoke them: {lease:x} of 'job'." in notes


def test_compaction_that_overtakes_the_watch_is_a_gap(client: Client, target) -> None:
    with backing_up(client, target, pending_bytes_max=1) as runner:
        first = client.put("k", "stored").header.revision
        wait_restorable(runner)
        target.is_down = True
        for _ in range(40):  # more than the buffers of the member and of gRPC take
            client.put("k", b"x" * 1_000_000)
        lost = client.put("k", "lost").header.revision
        client.put("k", "kept")
        client.compact(lost + 1, physical=True)
        target.is_down = False
        wait_until(lambda: len(read_catalog(target).periods) == 2, SECONDS_MAX, "a new period")
        client.put("k", "after")
    catalog = read_catalog(target)
    assert runner.progress.gaps == 1
    assert read_keys(catalog.find(revision=first), ALL)[-1].value == b"stored"
    with pytest.raises(NotRestorable, match="has a gap between revisions"):
        catalog.find(revision=lost)
    assert_equal(client, catalog.find())


def test_snapshots_are_repeated_and_old_ones_deleted(client: Client, target) -> None:
    with backing_up(client, target, snapshot_seconds=0.1, retention=Retention(snapshots=2)):
        first = read_catalog(target).snapshots[0]
        wait_until(
            lambda: client.put("k", "v") and read_catalog(target).snapshots[0].index > 1,
            SECONDS_MAX,
            "more snapshots",
            0.05,
        )
    catalog = read_catalog(target)
    assert len(catalog.periods) == 1 and first not in catalog.snapshots
    assert list(find_problems(catalog)) == []
    assert_equal(client, catalog.find(revision=client.revision()))


def test_full_target_is_freed_by_retention(client: Client, target: Unreliable) -> None:
    for _ in range(2):
        client.put("k", "v")
        newest = save_snapshot(client, target)
    target.is_full = True
    with pytest.raises(TargetError, match="full"):
        run_briefly(
            Runner(Source(client), target, replace(QUICK, retention=Retention(snapshots=1)))
        )
    assert read_catalog(target).snapshots == [newest]


def test_backup_of_another_cluster_is_left_alone(client: Client, target, tmp_path: Path) -> None:
    ours = save_snapshot(client, open_target(str(tmp_path / "ours")))
    with (tmp_path / "ours" / ours.name).open("rb") as file:
        store_snapshot(target, file, cluster_id=0xABC, time=time.time())
    before = files_in(tmp_path)
    for attempt in (Runner(Source(client), target).run, lambda: save_snapshot(client, target)):
        with pytest.raises(ForeignBackup, match="has backups of the cluster abc, but this is"):
            attempt()
    assert files_in(tmp_path) == before


def test_restored_cluster_continues_the_backup_of_its_predecessor(
    client: Client, target, tmp_path: Path
) -> None:
    old = save_snapshot(client, open_target(str(tmp_path / "old")))
    old_time = int(time.time()) - 60
    with (tmp_path / "old" / old.name).open("rb") as file:
        store_snapshot(target, file, cluster_id=0xABC, time=old_time)
    with pytest.raises(ForeignBackup):
        Runner(Source(client), target, replace(QUICK, restored_from=0xDEF)).run()

    with pytest.raises(ForeignBackup, match="may have started empty"):
        Runner(Source(client), target, replace(QUICK, restored_from=0xABC)).run()

    member = keydeck_server(tmp_path / "restored")
    peers = f"{member.name}={member.peer_url}"
    command = [sys.executable, "-m", "kvserver.tools.kvutl", "snapshot", "restore"]
    command += [f"--name={member.name}", f"--data-dir={member.data_dir}"]
    command += [f"--initial-cluster={peers}", f"--initial-advertise-peer-urls={member.peer_url}"]
    subprocess.run([*command, tmp_path / "old" / old.name], check=True)
    with running(member), Client(member.client_url, timeout_seconds=60) as restored:
        revision = restored.put("after", "the restore").header.revision
        for _ in range(2):  # the setting stays when the backup restarts
            with backing_up(restored, target, restored_from=0xABC):
                pass

    catalog = read_catalog(target)
    assert len({period.timeline for period in catalog.periods}) == 2
    assert catalog.find().revision == revision
    assert catalog.find(time=old_time).revision == old.revision
    with (tmp_path / "old" / old.name).open("rb") as file, pytest.raises(ForeignBackup):
        store_snapshot(target, file, cluster_id=0xABC, time=time.time())


@pytest.mark.parametrize(("who", "writes"), [("", 0), ("staging", 2), ("prod", 5)])
def test_other_cluster_with_the_same_id_begins_a_timeline(target, tmp_path, who, writes):
    """Its last revision, or its first key, may even be equal. An emptied etcd keeps its ID."""
    with running_cluster(ETCD, tmp_path) as [member], client_of(member) as client:
        client.put("who", "prod")
        client.put("last", "0" if who == "prod" else "1")
        with backing_up(client, target):
            pass
        before = list(client.iterate())
        member.kill()
        shutil.rmtree(member.data_dir)
        member.start()
        client.grant_lease(3000)  # the member's own first entries may not all be there yet
        for number in range(writes):
            client.put(*(("last", "1") if number else ("who", who)))
        with backing_up(client, target):
            pass
        apply_retention(target, Retention(snapshots=1), time.time())
        catalog = read_catalog(target)
        with pytest.raises(NotRestorable, match="timeline 1 ends with revision 3"):
            catalog.find()
        assert read_keys(catalog.of_timeline(1).find(), ALL) == before
        assert read_keys(catalog.of_timeline(2).find(), ALL) == list(client.iterate())


def test_cluster_that_was_backed_up_from_its_start_is_recognized_after_a_restore(target, tmp_path):
    with running_cluster(KEYDECK, tmp_path) as [member], client_of(member) as client:
        with backing_up(client, target):
            for number in range(8):
                client.put(f"k{number}", "v")
        member.kill()
        restore_over(member, read_catalog(target).find(revision=8))
        member.start()
        wait_until(lambda: _answers(client), SECONDS_MAX, "the member is back", 0.1)
        for _ in range(12):
            client.grant_lease(3000)
        for _ in range(2):
            save_snapshot(client, target)
    apply_retention(target, Retention(snapshots=1), time.time())
    assert [period.timeline for period in read_catalog(target).periods] == [1, 2]


def test_forced_start_begins_a_timeline_and_keeps_the_lost_write(target, tmp_path: Path) -> None:
    with cluster_of(tmp_path, *[program(KEYDECK)] * 3) as cluster:
        leader, [follower, survivor] = cluster.roles()
        cluster.wait_equal(leader.put(b"k", b"kept"))
        survivor.process.terminate()
        with client_of(leader.process) as client, backing_up(client, target) as runner:
            leader.put(b"k", b"lost")
            wait_restorable(runner)
        for member in (leader, follower):
            member.process.kill()
        survivor.process.flags = ("--force-new-cluster",)
        survivor.process.start()
        with client_of(survivor.process) as client, backing_up(client, target):
            pass
    apply_retention(target, Retention(snapshots=1), time.time())
    catalog = read_catalog(target)
    states = [catalog.of_timeline(period.timeline).find() for period in catalog.candidates]
    assert [read_keys(state, ALL)[0].value for state in states] == [b"lost", b"kept"]


def test_failover_leaves_no_gap(target, tmp_path: Path) -> None:
    with cluster_of(tmp_path, *[program(KEYDECK)] * 3) as cluster:
        leader, followers = cluster.roles()
        with (
            client_of(*(member.process for member in (leader, *followers))) as client,
            backing_up(client, target) as runner,
        ):
            before = leader.put(b"k", b"before")
            leader.process.kill()
            after = followers[0].put(b"k", b"after")
            wait_restorable(runner)
            catalog = read_catalog(target)
            assert (runner.progress.gaps, len(catalog.snapshots)) == (0, 1)
            cluster.wait_equal(after)
            for revision in (before, after):
                assert_equal(client, catalog.find(revision=revision))


def test_watch_asks_for_fragments_only_after_a_response_was_too_large(
    client: Client, target
) -> None:
    """etcd takes minutes to split the events of a large deletion."""
    source = UnreliableSource(client, watch_bytes_max=2_200_000)
    asked = source.fragments
    with backing_up(source, target) as runner:
        write_history(client)
        wait_restorable(runner)
        wait_until(lambda: len(asked) > 2 and not asked[-1], SECONDS_MAX, "a watch without them")
        assert (asked[:2], runner.progress.gaps) == ([False, True], 0)
    assert_equal(client, newest_in(target))


def test_cluster_restored_under_the_runner_begins_a_new_timeline(target, tmp_path: Path) -> None:
    with (
        running_cluster(KEYDECK, tmp_path) as [member],
        client_of(member) as client,
        backing_up(client, target) as runner,
    ):
        client.put("unchanged", "1")
        for _ in range(20):  # the restored cluster has fewer Raft entries than revisions
            client.put("k", "old")
        kept = client.put("k", "kept").header.revision
        client.put("k", "undone")
        before = wait_restorable(runner)
        member.kill()
        restore_over(member, read_catalog(target).find(revision=kept))
        port, member.client_port = member.client_port, 0
        with running(member), client_of(member) as unseen:  # it passes the old revision
            unseen.put("k", "new")
            unseen.put("other", "new")
        member.client_port = port
        member.start()
        wait_until(lambda: len(read_catalog(target).periods) == 2, SECONDS_MAX, "a new period")
        catalog = read_catalog(target)
        assert_equal(client, catalog.find(revision=kept + 2))
        assert read_keys(catalog.find(time=before), ALL)[0].value == b"undone"
        assert (catalog.periods[0].timeline, catalog.periods[0].last_revision) == (1, kept + 1)
        assert catalog.periods[1].timeline > 1


def test_restored_cluster_is_told_apart_although_its_counters_are_equal(target, tmp_path) -> None:
    def restore(moment: Moment) -> None:
        member.kill()
        restore_over(member, moment)
        member.start()
        wait_until(lambda: _answers(client), SECONDS_MAX, "the member is back", 0.1)

    with (
        running_cluster(KEYDECK, tmp_path, flags=["--bcrypt-cost=4"]) as [member],
        client_of(member) as client,
    ):
        for name in ("alice", "bob"):
            client.add_user(name, "password")
        client.put("config", "first")
        with backing_up(client, target) as runner:
            before = wait_restorable(runner)
            wait_restorable(runner)
            early = read_catalog(target).find(time=before)
            client.delete_user("alice")
            wait_restorable(runner)
        restore(early)
        client.delete_user("bob")
        with backing_up(client, target):
            client.put("config", "bad")
            client.compact(client.put("deployed", "2").header.revision)
        assert list(restored_users(newest_in(target))[1]) == ["alice"]
        with backing_up(client, target, snapshot_seconds=0.1):
            wait_until(lambda: read_catalog(target).snapshots[1:], SECONDS_MAX, "a snapshot")
        restore(early)  # the newest snapshot has none of its records
        with backing_up(client, target):
            client.put("config", "bad")
            client.put("deployed", "2")
        restore(early)
        client.put("config", "good")
        client.put("deployed", "2")
        with backing_up(client, target):
            pass
        assert len({period.timeline for period in read_catalog(target).periods}) == 3
        assert_equal(client, newest_in(target))


def test_restored_cluster_whose_keys_were_all_rewritten_begins_a_timeline(target, tmp_path) -> None:
    with running_cluster(KEYDECK, tmp_path) as [member], client_of(member) as client:
        for _ in range(2):
            for _ in range(20):
                client.put("k", "old")
            save_snapshot(client, target)
        member.kill()
        restore_over(member, read_catalog(target).find(revision=21))
        member.start()
        wait_until(lambda: _answers(client), SECONDS_MAX, "the member is back", 0.1)
        client.compact(client.put("k", "new").header.revision, physical=True)
        save_snapshot(client, target)
    assert [period.timeline for period in read_catalog(target).periods] == [1, 1, 3]


@pytest.mark.parametrize("bump", [0, 10**9])
def test_last_snapshot_before_a_restore_is_kept_if_lost_keys_look_deleted(target, tmp_path, bump):
    def save_after_compaction() -> int:
        for _ in range(20):
            client.put("heartbeat", "v")
        client.compact(client.revision(), physical=True)
        return save_snapshot(client, target).revision

    with running_cluster(KEYDECK, tmp_path) as [member], client_of(member) as client:
        early = save_after_compaction()
        client.put("order", "v")
        last = save_snapshot(client, target).revision
        member.kill()
        restore_over(member, read_catalog(target).find(revision=early), bump=bump)
        member.start()
        wait_until(lambda: _answers(client), SECONDS_MAX, "the member is back", 0.1)
        save_after_compaction()
        newest = save_after_compaction()
    apply_retention(target, Retention(snapshots=1), time.time())
    assert [snapshot.revision for snapshot in read_catalog(target).snapshots] == [last, newest]


def test_last_snapshot_of_an_emptied_and_compacted_cluster_is_kept(target, tmp_path: Path) -> None:
    with running_cluster(ETCD, tmp_path) as [member], client_of(member) as client:
        client.put("config", "v")
        last = save_snapshot(client, target)
        member.kill()
        shutil.rmtree(member.data_dir)
        member.start()
        wait_until(lambda: _answers(client), SECONDS_MAX, "the member is back", 0.1)
        for _ in range(5):
            client.delete("absent")  # an entry without a revision, so the log doesn't look restored
            client.put("job", "running")
            client.delete("job")
        client.compact(client.revision(), physical=True)
        save_snapshot(client, target)
    assert apply_retention(target, Retention(snapshots=1), time.time()) == []
    assert last in read_catalog(target).snapshots


@pytest.mark.parametrize("is_truncated", [False, True])
def test_damaged_single_snapshot_begins_no_timeline_and_expires(client, target, is_truncated):
    _, intact, damaged = (save_snapshot(client, target) for _ in range(3))
    Path(target.url, damaged.name).write_bytes(bytes(100 if is_truncated else damaged.size_bytes))
    apply_retention(target, Retention(snapshots=1), time.time())
    assert intact in read_catalog(target).snapshots
    *_, last = (save_snapshot(client, target) for _ in range(2))
    apply_retention(target, Retention(snapshots=1), time.time())
    assert list(format.list_snapshots(target)) == [last]


def test_authentication_needs_root_and_survives_a_restart(target, tmp_path: Path) -> None:
    with running_cluster(KEYDECK, tmp_path, flags=["--bcrypt-cost=4"]) as [member]:
        with client_of(member) as client:
            client.add_role("reader")
            client.grant_permission("reader", "read", b"", prefix=True)
            for name in ("root", "reader"):
                client.add_user(name, "password")
                client.grant_role(name, name)
            client.enable_auth()
        with client_of(member, user="reader", password="password") as client:
            with pytest.raises(Denied):
                run_briefly(Runner(Source(client), target, QUICK))
            assert set(files_in(Path(target.url))) == {format.MARKER}
        with (
            client_of(member, user="root", password="password") as client,
            backing_up(client, target) as runner,
        ):
            member.kill()
            wait_until(
                lambda: "can't read the cluster" in runner.progress.error, SECONDS_MAX, "an error"
            )
            member.spawn()
            wait_until(lambda: _writes(client), SECONDS_MAX, "the member is back", 0.1)
            wait_restorable(runner)
            assert runner.progress.gaps == 0
            assert_equal(client, newest_in(target))


def test_corrupt_alarm_pauses_backups_until_it_is_disarmed(client: Client, target) -> None:
    alarm = rpc_pb2.AlarmRequest(action="ACTIVATE", alarm="CORRUPT")
    with backing_up(client, target) as runner:
        client.write(lambda stubs: stubs.maintenance.Alarm, alarm)
        try:
            with pytest.raises(BackupError, match="CORRUPT"):
                save_snapshot(client, target)
            wait_until(lambda: "CORRUPT" in runner.progress.error, SECONDS_MAX, "an error")
        finally:
            client.disarm_alarm(0, "CORRUPT")
        client.put("after", "1")
        wait_restorable(runner)
    assert_equal(client, newest_in(target))


@pytest.mark.parametrize("kind", kinds("3.5"))
def test_moment_denies_access_until_a_snapshot_has_its_users(kind, target, tmp_path):
    def newest() -> tuple[bool, dict[str, auth_pb2.User], str]:
        return restored_users(newest_in(target))

    with (
        running_cluster(kind, tmp_path, flags=["--bcrypt-cost=4"]) as [member],
        client_of(member, user="root", password="secret") as client,
    ):
        client.add_user("leaver", "old")
        with backing_up(client, target) as runner:
            before = wait_restorable(runner)
            wait_restorable(runner)
            runner.source.fails_snapshots = True
            client.add_user("root", "secret")
            client.add_role("root")
            client.grant_role("root", "root")
            client.delete_user("leaver")
            client.enable_auth()
            wait_restorable(runner)
            is_enabled, users, notes = newest()
            assert is_enabled and not users["leaver"].password and "have lost" in notes
            assert password_matches(notes.split()[-1], users["root"].password)
            runner.source.fails_snapshots = False
            wait_until(lambda: not newest()[2], SECONDS_MAX, "the passwords", 0.2)
    assert password_matches("secret", newest()[1]["root"].password)
    is_enabled, users, _ = restored_users(read_catalog(target).find(time=before))
    assert not is_enabled and password_matches("old", users["leaver"].password)
    for path in Path(target.url).glob("users/*/*"):
        path.write_bytes(b"")
    assert newest()[0] and "is damaged" in newest()[2] and not newest()[1]["leaver"].password


def test_password_is_recorded_although_roles_change_during_every_snapshot(target, tmp_path):
    class Changing(UnreliableSource):
        changes_roles = False

        def download(self, *arguments):
            snapshot = super().download(*arguments)
            if self.changes_roles:
                client.add_role(f"role{self.downloads}")
            return snapshot

    def wait_for_snapshots() -> None:
        count = runner.source.downloads + 3
        wait_until(lambda: runner.source.downloads >= count, SECONDS_MAX, "the snapshots")

    with (
        running_cluster(KEYDECK, tmp_path, flags=["--bcrypt-cost=4"]) as [member],
        client_of(member) as client,
    ):
        client.add_user("alice", "old")
        with backing_up(Changing(client), target) as runner:
            runner.source.changes_roles = True
            client.change_password("alice", "new")
            wait_for_snapshots()
            during = wait_restorable(runner)
            wait_for_snapshots()
            runner.source.changes_roles = False
    users = restored_users(read_catalog(target).find(time=during))[1]
    assert password_matches("new", users["alice"].password)


def test_unseen_change_of_users_survives_a_failed_start_and_is_named(target, tmp_path):
    class FailsAtHead(Unreliable):
        def write(self, name: str, file) -> None:
            self.is_down = self.is_down or name.startswith(format.HEADS)
            super().write(name, file)

    with (
        running_cluster(KEYDECK, tmp_path, flags=["--bcrypt-cost=4"]) as [member],
        client_of(member, user="root", password="secret") as client,
    ):
        for name in ("root", "leaver", "alice"):
            client.add_user(name, "secret")
        client.grant_role("root", "root")
        client.enable_auth()
        with backing_up(client, target):
            pass
        client.delete_user("leaver")
        client.add_user("intruder", "secret")
        client.change_password("alice", "new")
        between = client.put("k", "1").header.revision
        client.disable_auth()
        client.put("k", "2")
        with pytest.raises(TargetError):
            run_briefly(Runner(Source(client), FailsAtHead(Path(target.url)), QUICK))
        assert read_catalog(target).problems == []
        with backing_up(client, target):
            pass
    is_enabled, users, notes = restored_users(read_catalog(target).find(revision=between))
    assert is_enabled and "have changed" in notes and "until you set one: 'alice'." in notes
    assert list(users) == ["alice", "root"] and password_matches("secret", users["root"].password)


def test_runner_without_a_user_records_that_authentication_is_on(target, tmp_path: Path) -> None:
    with (
        running_cluster(KEYDECK, tmp_path, flags=["--bcrypt-cost=4"]) as [member],
        client_of(member) as client,
    ):
        client.add_user("alice", "secret")
        with backing_up(client, target) as runner:
            client.add_user("root", "secret")
            client.grant_role("root", "root")
            client.enable_auth()
            wait_until(lambda: runner.progress.error, SECONDS_MAX, "the error")
    is_enabled, users, _ = restored_users(newest_in(target))
    assert is_enabled and not users["alice"].password


def _writes(client: Client) -> bool:
    try:
        client.put("k", "v")
    except CallFailed:
        return False
    return True


def _answers(client: Client) -> bool:
    try:
        return bool(client.revision())
    except CallFailed:
        return False


def test_unusable_last_changes_begin_a_period(client: Client, target) -> None:
    for number in range(3):
        with backing_up(client, target):
            client.put("k", str(number))
    target.delete(format.list_origins(target)[1].name)
    with backing_up(client, target):
        assert [period.timeline for period in read_catalog(target).periods] == [1, 1]


@pytest.mark.parametrize("kind", kinds("3.4")[:1])
def test_etcd_that_hides_changes_of_users_is_refused(kind: str, target, tmp_path: Path) -> None:
    with (
        running_cluster(kind, tmp_path) as [member],
        client_of(member) as client,
        pytest.raises(BackupError, match=r"needs etcd 3\.5"),
    ):
        run_briefly(Runner(Source(client), target, QUICK))


def test_removal_of_a_member_with_equal_data_interrupts_nothing(client, target, caplog) -> None:
    caplog.set_level("INFO")
    client.put("k", "a revision after the compacted one")
    learner = client.add_member(["http://127.0.0.1:1"], is_learner=True).member
    with backing_up(client, target, check_seconds=0.1):
        client.remove_member(learner.ID)
        wait_until(lambda: "a member was removed" in caplog.text, SECONDS_MAX, "the comparison")
    assert "it equals the cluster" in caplog.text
