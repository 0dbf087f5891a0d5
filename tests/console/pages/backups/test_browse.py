"""Browsing snapshots of Keydeck and etcd, and restoring single keys from them."""

from __future__ import annotations

from pathlib import Path

import pytest
from django.urls import reverse

from console.backups.saved_snapshots import file_of
from console.cluster_api import Reader, snapshots
from console.cluster_api.snapshots import SnapshotStream
from console.domain.backups import backup_index
from console.domain.backups.archive import ArchiveError
from console.domain.backups.backup_index import IndexedKey, build, index_path
from console.domain.roles import Role
from console.jobs import runner as work
from console.jobs import worker as jobs
from console.jobs.backups import open_backup as open_job
from console.models import AuditRow, Job
from kvserver.admin.snapshot_files import backup_record, backup_records
from kvserver.client.key_ranges import prefix_range
from kvserver.errors import BackupError
from kvserver.proto import rpc_pb2
from tests.console.support.accounts import browser_of, make_account
from tests.console.support.health import clear_sampler_cache
from tests.console.support.html_forms import error_with_focus
from tests.console.support.pages import numbers, plain, select, states, text_of
from tests.console.support.small_disk import MIB, SmallDisk
from tests.console.support.store import CALL_SECONDS_MAX, Store

pytestmark = pytest.mark.integration


@pytest.fixture(autouse=True)
def directory(settings, tmp_path, monkeypatch):
    clear_sampler_cache()
    monkeypatch.setattr(work, "launch", lambda job: work.execute(job.pk))
    settings.SNAPSHOT_DIR = tmp_path / "kept"
    (settings.SNAPSHOT_DIR / "one").mkdir(parents=True)
    return settings.SNAPSHOT_DIR / "one"


@pytest.fixture
def olga(cluster):
    return make_account("olga", cluster, Role.OPERATOR)


def save_snapshot(cluster, directory: Path, name: str = "x.db") -> Path:
    """Save a snapshot of the cluster to its directory, and return the path."""
    member = Reader(cluster).health().rows[0].member
    path = directory / name
    path.write_bytes(b"".join(SnapshotStream(Reader(cluster), member)))
    return path


def listing(store: Store) -> dict[bytes, bytes]:
    request = rpc_pb2.RangeRequest(key=b"\0", range_end=b"\0")
    response = store.client.read(lambda s: s.kv.Range, request, CALL_SECONDS_MAX)
    return {kv.key: kv.value for kv in response.kvs}


@pytest.mark.also_on_etcd
def test_reading_a_backup_returns_the_key_versions_that_were_written(
    cluster, store, prefix, directory
) -> None:
    """Uses enough keys for branch pages, and keys that were overwritten, deleted and recreated."""
    for i in range(300):
        store.put(prefix + b"%03d" % (i % 200), b"v%d" % i * 40)
    for i in range(0, 200, 7):
        store.delete(prefix + b"%03d" % i)
    store.put(prefix + b"000", b"again")
    store.put(prefix + b"empty", b"")
    expected = listing(store)
    path = str(save_snapshot(cluster, directory))
    revision_keys: dict[bytes, bytes] = {}
    last = 0
    for page in backup_records(path):
        for record in page:
            assert record.revision >= last
            last = record.revision
            if record.is_tombstone:
                revision_keys.pop(record.kv.key, None)
            else:
                revision_keys[record.kv.key] = record.revision_key
    assert revision_keys.keys() == expected.keys()
    for key, revision_key in revision_keys.items():
        found = backup_record(path, revision_key)
        assert found is not None and found.kv.value == expected[key]
    assert backup_record(path, b"\0" * 17) is None
    assert backup_record(path, b"\xff" * 17) is None
    assert last == store.revision()


def test_reading_an_invalid_backup_file_reports_an_error(directory) -> None:
    path = directory / "text.db"
    path.write_bytes(b"x" * 4096)
    with pytest.raises(BackupError):
        list(snapshots.read(str(path)))


def entry(key: bytes, revision: int) -> IndexedKey:
    return IndexedKey(key, b"%017d" % revision, revision, revision, 1, 0, 5)


def test_index_of_a_backup_omits_deleted_keys(tmp_path) -> None:
    snapshot = tmp_path / "a.db"
    snapshot.write_bytes(b"x")
    progress: list[int] = []
    pages = [
        [(2, entry(b"/a", 2), b"/a"), (3, entry(b"/b", 3), b"/b"), (4, entry(b"\0", 4), b"\0")],
        [(5, None, b"/a"), (6, entry(b"/b", 6), b"/b"), (7, entry(b"\xff", 7), b"\xff")],
    ]
    path = index_path(snapshot)
    build(path, pages, progress.append)
    assert progress == [3, 6]
    found = backup_index.facts(path)
    assert (found.revision, found.records, found.keys) == (7, 6, 3)
    rows, count = backup_index.page_of(path, prefix_range(b""), None, 2)
    assert ([row.key for row in rows], count) == ([b"\0", b"/b"], 3)
    rows, _ = backup_index.page_of(path, prefix_range(b""), b"/b", 2)
    assert [row.key for row in rows] == [b"\xff"]
    assert backup_index.page_of(path, prefix_range(b"/"), None, 9)[1] == 1
    assert backup_index.entry_of(path, b"/b") == entry(b"/b", 6)
    assert backup_index.entry_of(path, b"/a") is None
    snapshot.write_bytes(b"xy")  # a changed file needs a new index
    assert not index_path(snapshot).exists()
    build(index_path(snapshot), pages, progress.append)
    assert [file.name for file in path.parent.iterdir()] == [index_path(snapshot).name]


def test_interrupted_backup_indexing_leaves_no_index_file(tmp_path) -> None:
    snapshot = tmp_path / "a.db"
    snapshot.write_bytes(b"x")

    def stop(records: int) -> None:
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        build(index_path(snapshot), [[(2, entry(b"/a", 2), b"/a")]], stop)
    assert list(index_path(snapshot).parent.iterdir()) == []


@pytest.mark.parametrize(
    "name", ["", "../x.db", "one/x.db", "/etc/passwd", ".index", "gone.db", "a\0", "a" * 300]
)
def test_snapshot_file_name_cannot_escape_the_snapshot_directory(cluster, olga, name: str) -> None:
    with pytest.raises(ArchiveError):
        file_of(cluster, name)
    url = reverse("browse_snapshot", args=["one"])
    browser = browser_of(olga)
    assert browser.get(url, {"file": name}).status_code == 404
    assert browser.post(url, {"file": name}).status_code == 404


@pytest.mark.also_on_etcd
def test_key_is_restored_from_a_backup_file(cluster, olga, store, prefix, directory) -> None:
    changed, deleted, same = prefix + b"changed", prefix + b"deleted", prefix + b"same"
    for key in (changed, deleted, same):
        store.put(key, b"then <b>\n")
    save_snapshot(cluster, directory)
    mod = store.put(changed, b"now\n")
    store.delete(deleted)
    browser = browser_of(olga)
    assert "x.db" in browser.get(reverse("snapshots", args=["one"])).text
    url = reverse("browse_snapshot", args=["one"])
    assert "not-opened" in states(browser.get(url, {"file": "x.db"}))
    browser.post(url, {"file": "x.db"})
    job = Job.objects.get()
    assert (job.state, job.detail) == ("done", "")
    assert AuditRow.objects.get().action == "open snapshot"
    text = browser.get(url, {"file": "x.db", "prefix": prefix.decode()}).text
    assert numbers(text_of(text, ".pager")) == [1, 3, 3]
    mistaken = browser.get(url, {"file": "x.db", "prefix": "a\\"})
    assert error_with_focus(mistaken) == "prefix" and not select(mistaken, "#kept")
    assert select(mistaken, "#prefix")[0]["value"] == "a\\"
    base_url = reverse("snapshot_key", args=["one"])
    key_url = f"{base_url}?file=x.db&key={changed.decode()}"
    text = browser.get(key_url).text
    assert "then &lt;b&gt;" in text and "now" in text
    response = browser.post(key_url, {"base": mod - 1})
    assert response.status_code == 409
    assert "conflict" in states(response)
    assert store.get(changed).value == b"now\n"
    assert browser.post(key_url, {"base": mod}).status_code == 302
    assert store.get(changed).value == b"then <b>\n"
    row = AuditRow.objects.first()
    assert (row.action, row.outcome) == ("restore key from snapshot", "done")
    assert "txn" in row.command
    assert (
        browser.post(f"{base_url}?file=x.db&key={deleted.decode()}", {"base": 0}).status_code == 302
    )
    assert store.get(deleted).value == b"then <b>\n"
    assert "unchanged" in states(browser.get(f"{base_url}?file=x.db&key={same.decode()}"))
    assert browser.get(f"{base_url}?file=x.db&key=/no/such").status_code == 404


def test_restored_key_keeps_a_later_lease_only_on_request(
    cluster, olga, store, prefix, directory
) -> None:
    store.put(prefix, b"then")
    save_snapshot(cluster, directory)
    lease = store.grant_lease(6000)
    mod = store.put(prefix, b"now", lease)
    browser = browser_of(olga)
    browser.post(reverse("browse_snapshot", args=["one"]), {"file": "x.db"})
    key_url = reverse("snapshot_key", args=["one"]) + f"?file=x.db&key={prefix.decode()}"
    assert select(browser.get(key_url), "[name=lease][value=none][checked]")
    browser.post(key_url, {"base": mod, "lease": "keep"})
    assert (store.get(prefix).value, store.get(prefix).lease) == (b"then", lease)


def test_missing_key_with_a_lease_is_restored_only_on_request(
    cluster, olga, store, prefix, directory
):
    store.put(prefix, b"lock", store.grant_lease(6000))
    save_snapshot(cluster, directory)
    store.delete(prefix)
    browser = browser_of(olga)
    browser.post(reverse("browse_snapshot", args=["one"]), {"file": "x.db"})
    key_url = reverse("snapshot_key", args=["one"]) + f"?file=x.db&key={prefix.decode()}"
    assert select(browser.post(key_url, {"base": 0}), "[name=lease][required]")
    assert store.get(prefix) is None
    browser.post(key_url, {"base": 0, "lease": "none"})
    assert store.get(prefix).lease == 0


def test_next_page_of_a_backup_continues_after_the_last_key(
    cluster, olga, store, prefix, directory
) -> None:
    for i in range(130):
        store.put(prefix + b"%03d" % i, b"x")
    save_snapshot(cluster, directory)
    browser = browser_of(olga)
    url = reverse("browse_snapshot", args=["one"])
    browser.post(url, {"file": "x.db"})
    text = browser.get(url, {"file": "x.db", "prefix": prefix.decode()}).text
    assert "1–100 of 130" in plain(text)
    more = {"after": prefix.decode() + "099", "seen": "100"}
    text = browser.get(url, {"file": "x.db", "prefix": prefix.decode()} | more).text
    assert "101–130 of 130" in plain(text)
    assert (prefix + b"100").decode() in text and (prefix + b"099").decode() not in text


@pytest.mark.also_on_etcd
def test_damaged_backup_is_rejected(cluster, olga, store, prefix, directory) -> None:
    store.put(prefix, b"x" * 5000)
    path = save_snapshot(cluster, directory)
    data = bytearray(path.read_bytes())
    data[len(data) // 2] ^= 1
    path.write_bytes(data)
    browser = browser_of(olga)
    browser.post(reverse("browse_snapshot", args=["one"]), {"file": "x.db"})
    job = Job.objects.get()
    assert job.state == "stopped"
    assert "damaged (its checksum is wrong)" in job.detail
    assert not index_path(path).exists()


def test_job_that_opens_a_backup_ends_on_abort_or_console_restart(
    cluster, olga, store, prefix, directory, monkeypatch
) -> None:
    monkeypatch.setattr(jobs, "PROGRESS_SECONDS", 0.0)
    store.put(prefix, b"x")
    path = save_snapshot(cluster, directory)

    def read_and_abort(file: str, read=snapshots.read):
        for page in read(file):
            Job.objects.update(abort_asked=True)
            yield page

    job = jobs.create_for(cluster, olga, Job.Kind.OPEN, open_job.stages("x.db"))
    with monkeypatch.context() as patch:
        patch.setattr(snapshots, "read", read_and_abort)
        work.execute(job.pk)
    job.refresh_from_db()
    assert (job.state, job.detail) == ("aborted", "Stopped by request.")
    assert not index_path(path).exists()
    job = jobs.create_for(cluster, olga, Job.Kind.OPEN, open_job.stages("x.db"))
    job.steps[0]["state"] = "running"
    job.save()
    jobs.mark_interrupted()
    job.refresh_from_db()
    assert (job.state, job.steps[0]["state"]) == ("interrupted", "interrupted")


def test_opening_an_upload_without_disk_space_says_so_and_keeps_the_file(
    cluster, olga, directory, monkeypatch
) -> None:
    path = save_snapshot(cluster, directory, "upload-20260101T000000Z-x.db")
    SmallDisk(monkeypatch, directory, 63 * MIB)
    browser_of(olga).post(reverse("browse_snapshot", args=["one"]) + f"?file={path.name}")
    assert "too little space" in Job.objects.get(state="stopped").detail
    assert [file for file in directory.rglob("*") if file.is_file()] == [path]
