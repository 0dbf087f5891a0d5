"""The console saves a snapshot only in the right directory, and only if its data is current."""

from __future__ import annotations

from pathlib import Path

import pytest
from django.core.files.uploadedfile import SimpleUploadedFile
from django.urls import reverse

from console.cluster_api.snapshots import SnapshotStream
from console.jobs import runner
from console.jobs.scheduler import start_due_snapshots
from console.models import AuditRow, Cluster, ContinuousBackup, Job, Snapshot
from tests.console.support.pages import errors, select, states, text_of
from tests.support.members.clusters import running_cluster
from tests.support.members.servers import KEYDECK

pytestmark = pytest.mark.integration

SETTINGS = {"days": "7", "every": "6", "unit": "hours", "keep_count": "4"}
SCHEDULE = SETTINGS | {"is_on": "on"}


@pytest.fixture(autouse=True)
def directory(settings, tmp_path: Path, monkeypatch) -> Path:
    monkeypatch.setattr(runner, "launch", lambda job: runner.execute(job.pk))
    settings.SNAPSHOT_DIR = tmp_path / "mounted"
    return settings.SNAPSHOT_DIR


def url(name: str, slug: str = "one") -> str:
    return reverse(name, args=[slug])


def save(browser, slug: str = "one") -> Job:
    browser.post(url("save_snapshot", slug))
    return Job.objects.latest("pk")


def unmount(directory: Path) -> None:
    directory.rename(directory.with_name("disk"))
    directory.mkdir()


def test_nothing_is_written_to_the_mount_point_of_a_missing_disk(
    cluster, as_admin, directory
) -> None:
    assert "directory-missing" not in states(as_admin.get(url("snapshots")))
    assert save(as_admin).state == "done"
    Cluster.objects.create(slug="new", name="new", endpoints=cluster.endpoints)
    unmount(directory)
    for slug in ("one", "new"):
        assert "directory-missing" in states(as_admin.get(url("snapshots", slug)))
        assert "mount their disk" in save(as_admin, slug).detail
    assert errors(as_admin.post(url("backup_settings"), SCHEDULE)) == {"is_on"}
    turned_on = as_admin.post(url("backup_settings"), SETTINGS | {"is_continuous": "on"})
    assert errors(turned_on) == {"is_continuous"} and not ContinuousBackup.objects.exists()
    upload = as_admin.post(url("upload_snapshot"), {"file": SimpleUploadedFile("x.db", b"x")})
    assert upload.status_code == 507 and "mount their disk" in upload.text
    directory.rmdir()  # fails unless the directory is empty
    directory.with_name("disk").rename(directory)
    assert save(as_admin).state == save(as_admin, "new").state == "done"


def test_schedule_without_its_disk_fails_until_a_new_directory_is_started(
    cluster, as_admin, directory
) -> None:
    as_admin.post(url("backup_settings"), SCHEDULE)
    unmount(directory)
    assert as_admin.post(url("backup_settings"), SCHEDULE | {"every": "7"}).status_code == 302
    start_due_snapshots()
    assert Snapshot.objects.get().state == "failed" and not any(directory.iterdir())
    page = as_admin.post(url("new_snapshot_directory"), follow=True)
    assert "directory-missing" not in states(page)
    assert AuditRow.objects.filter(action="start new snapshot directory").exists()
    assert save(as_admin).state == "done"


def test_disk_unmounted_during_a_download_fails_the_snapshot(
    cluster, as_admin, directory, monkeypatch
) -> None:
    monkeypatch.setattr(SnapshotStream, "cancel", lambda stream: unmount(directory))
    assert "mount their disk" in save(as_admin).detail
    assert not any(directory.iterdir())


def test_member_without_a_quorum_gives_its_data_only_on_request(
    cluster, as_admin, tmp_path, monkeypatch
) -> None:
    with running_cluster(KEYDECK, tmp_path, 2) as [survivor, other]:
        Cluster.objects.create(slug="two", name="two", endpoints=survivor.client_url)
        assert save(as_admin, "two").state == "done"
        other.kill()
        monkeypatch.setattr("console.cluster_api.snapshots.QUORUM_SECONDS_MAX", 0.5)
        assert "Allow outdated data" in save(as_admin, "two").detail
        assert Snapshot.objects.first().state == "failed"
        [option] = select(as_admin.get(url("snapshots", "two")), "#member [selected]")
        form = {"member": option["value"]}
        refused = as_admin.post(url("download_snapshot", "two"), form)
        assert errors(refused) == {"allows_outdated"}
        assert text_of(refused, "#member [selected]") == survivor.name
        allowed = as_admin.post(url("download_snapshot", "two"), form | {"allows_outdated": "on"})
        assert allowed.status_code == 200
        assert int(allowed["Content-Length"]) % 512 == 32
        allowed.close()
