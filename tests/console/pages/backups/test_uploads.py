"""Uploaded backups: size limits, streaming, verification and deletion."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from django.core.files.uploadedfile import SimpleUploadedFile
from django.urls import reverse
from django.utils.timezone import now

from console.cluster_api.snapshots import SnapshotStream
from console.domain.backups import uploads
from console.domain.roles import Role
from console.jobs import runner as work
from console.jobs import scheduler
from console.models import AuditRow, Job
from console.monitoring.sampler import sampler
from tests.console.support.accounts import browser_of, make_account
from tests.console.support.health import clear_sampler_cache
from tests.console.support.store import Store

pytestmark = pytest.mark.integration


@pytest.fixture
def directory(tmp_path: Path, settings) -> Path:
    settings.SNAPSHOT_DIR = tmp_path / "snapshots"
    return settings.SNAPSHOT_DIR


@pytest.fixture
def olga(cluster):
    return browser_of(make_account("olga", cluster, Role.OPERATOR))


@pytest.fixture
def synchronous_jobs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(work, "launch", lambda job: work.execute(job.pk))


@pytest.fixture
def backup(cluster, store: Store, prefix: bytes) -> bytes:
    """The output of `snapshot save`."""
    store.put(prefix + b"kept", b"in the backup")
    clear_sampler_cache()
    [row] = sampler.poll(cluster).health.rows
    from console.cluster_api import Reader

    return b"".join(SnapshotStream(Reader(cluster), row.member))


def send(browser, data: bytes, name: str = "my backup.db"):
    file = SimpleUploadedFile(name, data)
    return browser.post(reverse("upload_snapshot", args=["one"]), {"file": file})


def stored_files(directory: Path) -> list[str]:
    return sorted(path.name for path in directory.glob("*/*") if path.is_file())


@pytest.mark.usefixtures("synchronous_jobs")
@pytest.mark.also_on_etcd
def test_uploaded_backup_is_opened_and_a_key_restored(
    olga, backup, store, prefix: bytes, directory: Path
) -> None:
    store.delete(prefix + b"kept")
    response = send(olga, backup)
    job = Job.objects.get()
    assert response.headers["Location"] == reverse("job", args=["one", job.pk])
    assert (job.kind, job.state) == ("open", "done")
    [name] = stored_files(directory)
    assert uploads.is_upload(name) and name.endswith("-my-backup.db")
    assert (directory / "one" / name).stat().st_mode & 0o777 == 0o600
    query = {"file": name, "prefix": prefix.decode()}
    listed = olga.get(reverse("browse_snapshot", args=["one"]), query)
    assert (prefix + b"kept").decode() in listed.text
    key = {"file": name, "key": (prefix + b"kept").decode()}
    shown = olga.get(reverse("snapshot_key", args=["one"]), key)
    assert "in the backup" in shown.text
    address = f"{reverse('snapshot_key', args=['one'])}?file={name}&key={key['key']}"
    assert olga.post(address, {"base": "0"}).status_code == 302
    assert store.get(prefix + b"kept").value == b"in the backup"
    row = AuditRow.objects.get(action="upload backup")
    assert row.target == name and f"{len(backup)} bytes" in row.detail


@pytest.mark.usefixtures("synchronous_jobs")
@pytest.mark.also_on_etcd
def test_invalid_backup_is_reported_and_deleted(olga, backup, directory: Path) -> None:
    corrupted = bytearray(backup)
    corrupted[len(corrupted) // 2] ^= 1
    for data in (bytes(corrupted), b"no backup at all" * 4096, backup[:-100]):
        send(olga, data)
        job = Job.objects.first()
        assert job.state == "stopped"
        assert stored_files(directory) == []


@pytest.mark.usefixtures("synchronous_jobs")
def test_empty_and_too_large_uploads_are_rejected(olga, directory: Path, settings) -> None:
    empty = olga.post(reverse("upload_snapshot", args=["one"]), {})
    assert empty.status_code == 422 and "Choose a file" in empty.text
    settings.UPLOAD_BYTES_MAX = 1000
    response = send(olga, bytes(1001))
    assert response.status_code == 413
    assert stored_files(directory) == [] and not Job.objects.exists()


@pytest.mark.usefixtures("synchronous_jobs")
def test_upload_to_a_full_disk_is_reported_and_leaves_no_file(
    olga, backup, directory, monkeypatch
) -> None:
    monkeypatch.setattr("console.domain.disk_space.RESERVE_BYTES", 10**18)
    response = send(olga, backup)
    assert response.status_code == 507 and "too little space" in response.text
    assert stored_files(directory) == []


def test_upload_is_stored_but_not_opened_while_another_backup_is_being_opened(
    olga, backup, directory, monkeypatch
) -> None:
    monkeypatch.setattr(work, "launch", lambda job: None)
    send(olga, backup, "first.db")
    second = send(olga, backup, "second.db")
    assert "/snapshots/browse?file=upload-" in second.headers["Location"]
    assert len(stored_files(directory)) == 2


@pytest.mark.usefixtures("synchronous_jobs")
def test_upload_is_deleted_manually_or_after_some_days(olga, backup, directory: Path) -> None:
    send(olga, backup)
    [name] = stored_files(directory)
    address = reverse("remove_backup", args=["one"])
    assert "Remove this backup" in olga.get(address, {"file": name}).text
    assert stored_files(directory) == [name]
    assert olga.post(address, {"file": name}).status_code == 302
    assert list(directory.rglob("*.sqlite3")) == [] and stored_files(directory) == []
    assert AuditRow.objects.filter(action="remove upload", target=name).exists()
    send(olga, backup)
    [name] = stored_files(directory)
    assert scheduler.remove_expired_uploads(now() + uploads.KEPT - timedelta(minutes=1)) == 0
    assert scheduler.remove_expired_uploads(now() + uploads.KEPT + timedelta(minutes=1)) == 1
    assert list(directory.rglob("*.sqlite3")) == [] and stored_files(directory) == []


def test_incomplete_upload_expires(db, directory: Path) -> None:
    partial = directory / "one" / ".keydeck-partial-1-x"
    partial.parent.mkdir(parents=True)
    partial.touch()
    assert scheduler.remove_expired_uploads() == 0
    assert scheduler.remove_expired_uploads(now() + 2 * uploads.KEPT) == 1


def test_files_that_were_copied_into_the_directory_are_never_deleted(olga, directory: Path) -> None:
    saved = directory / "one" / "one-20260101T000000Z-1.db"
    saved.parent.mkdir(parents=True)
    saved.write_bytes(b"x")
    address = reverse("remove_backup", args=["one"])
    for name in (saved.name, "../one/" + saved.name, "upload-20260101T000000Z-none.db", "", ".."):
        assert olga.post(address, {"file": name}).status_code == 302, name
    scheduler.remove_expired_uploads(now() + timedelta(days=400))
    assert saved.exists()


@pytest.mark.parametrize(
    "file_name",
    ["../../etc/passwd", "C:\\back up.db", "ключ.db", ".hidden", "", "a" * 300, "<script>.db"],
)
def test_file_name_of_an_upload_is_sanitized(file_name: str) -> None:
    name = uploads.name_for(file_name, datetime(2026, 11, 29, 13, 5, 0, tzinfo=UTC))
    assert uploads.is_upload(name)
    assert name.startswith("upload-20261129T130500Z-") and len(name) < 100
    assert uploads.ends_at(name) == datetime(2026, 12, 6, 13, 5, 0, tzinfo=UTC)
