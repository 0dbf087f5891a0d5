"""Deleting saved snapshots, and a continuous backup that is turned off."""

from __future__ import annotations

import pytest
from django.urls import reverse

from console.backups import continuous_backup, snapshot_directory
from console.jobs import runner
from console.models import AuditRow, Cluster, ContinuousBackup, Snapshot, SnapshotSchedule
from kvserver.backup import open_target
from tests.backup.helpers import write_series
from tests.console.support.pages import cell, errors, select, states, text_of

pytestmark = pytest.mark.integration

PAGE, SAVE, REMOVE = (
    reverse(name, args=["one"]) for name in ("snapshots", "save_snapshot", "remove_backup")
)


@pytest.fixture(autouse=True)
def directory(cluster, settings, tmp_path, monkeypatch):
    monkeypatch.setattr(runner, "launch", lambda job: runner.execute(job.pk))
    settings.SNAPSHOT_DIR = tmp_path / "snapshots"
    snapshot_directory.prepare(cluster)
    return settings.SNAPSHOT_DIR


def test_only_the_chosen_snapshot_is_deleted_with_its_index(cluster, as_admin, directory) -> None:
    SnapshotSchedule.objects.create(cluster=cluster, is_on=True)
    for _ in range(2):
        as_admin.post(SAVE)
    newer, older = Snapshot.objects.all()
    as_admin.post(reverse("browse_snapshot", args=["one"]), {"file": newer.name})
    link = select(as_admin.get(PAGE), f"#snapshot-{newer.pk} a")[-1]["href"]
    assert "permanently" in as_admin.get(link).text and (directory / newer.file).exists()
    assert "last" not in states(as_admin.get(link))
    page = as_admin.post(link, follow=True)
    assert "last" in states(as_admin.get(REMOVE, {"file": older.name}))
    assert [path for path in directory.rglob("*") if path.is_file()] == [directory / older.file]
    assert "schedule-on" in states(page) and cell(page.text, "State") == ["Verified"]
    assert "already be removed" in text_of(as_admin.post(link, follow=True), ".toasts")
    assert AuditRow.objects.get(action="remove snapshot").target == newer.name


def test_snapshot_of_production_is_deleted_only_with_the_typed_name(
    cluster, as_admin, directory
) -> None:
    as_admin.post(SAVE)
    row = Snapshot.objects.get()
    Cluster.objects.update(environment=Cluster.Environment.PRODUCTION)
    assert errors(as_admin.post(REMOVE, {"file": row.name, "confirm": "other"})) == {"confirm"}
    assert (directory / row.file).exists()
    as_admin.post(REMOVE, {"file": row.name, "confirm": cluster.name})
    assert not (directory / row.file).exists()


def test_snapshot_on_an_unmounted_disk_is_not_reported_as_deleted(as_admin, directory) -> None:
    as_admin.post(SAVE)
    directory.rename(directory.with_name("unmounted"))
    assert as_admin.post(REMOVE, {"file": Snapshot.objects.get().name}).status_code == 409
    assert Snapshot.objects.get().state == "verified"


def test_continuous_backup_is_deleted_only_while_it_is_off(cluster, as_admin, directory) -> None:
    as_admin.post(SAVE)
    folder = continuous_backup.directory_of(cluster)
    write_series(open_target(str(folder / "1")), 1000, range(2, 5), [2])
    [link] = select(as_admin.get(PAGE), "#remove-continuous")
    setting = ContinuousBackup.objects.create(cluster=cluster, is_on=True)
    assert not select(as_admin.get(PAGE), "#remove-continuous")
    assert as_admin.post(link["href"]).status_code == 409 and folder.exists()
    setting.delete()
    page = as_admin.post(link["href"], follow=True)
    assert not folder.exists() and not select(page, "#remove-continuous, #periods")
    assert (directory / Snapshot.objects.get().file).exists()
    assert AuditRow.objects.filter(action="remove continuous backup").exists()
