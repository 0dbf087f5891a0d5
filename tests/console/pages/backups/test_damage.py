"""Backups, Recovery, Clusters and the alerts agree about damaged, missing and unreadable files."""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta
from pathlib import Path

import pytest
from django.urls import reverse
from django.utils.timezone import now

from console.backups import saved_snapshots, snapshot_directory
from console.backups.continuous_backup import directory_of
from console.domain.alerts import CHECKS_MIN
from console.jobs import runner, scheduler
from console.models import LOCAL, Alert, AuditRow, ContinuousBackup, Snapshot, SnapshotSchedule
from console.monitoring.alerts import check_backups
from console.monitoring.continuous_backup import backup_state
from kvserver.backup import coverage_of, delete_timeline, open_target, read_catalog
from kvserver.backup.format import write_head
from tests.backup.helpers import files_in, write_series
from tests.console.support.clock import clock_ahead
from tests.console.support.pages import cell, fact, select, states, text_of
from tests.console.support.previews import problem
from tests.console.support.snapshots import damage

pytestmark = pytest.mark.integration

PAGE, SAVE, SETTINGS, RESTORE, RECOVERY = (
    reverse(name, args=["one"])
    for name in ("snapshots", "save_snapshot", "backup_settings", "restore_keys", "recovery")
)
NOW = {"source": "continuous", "revision": "now"}


@pytest.fixture(autouse=True)
def directory(cluster, settings, tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(runner, "launch", lambda job: runner.execute(job.pk))
    settings.SNAPSHOT_DIR = tmp_path / "snapshots"
    snapshot_directory.prepare(cluster)


def record(root: Path, snapshots: list[int]) -> Path:
    """Write a backup of the revisions 2 to 8 that ends now."""
    write_series(open_target(str(root)), int(now().timestamp()) - 66, range(2, 9), snapshots)
    return root


def turn_on(cluster) -> Path:
    """Turn the backup on without running it, and return its target."""
    ContinuousBackup.objects.create(cluster=cluster, is_on=True)
    ContinuousBackup.objects.update(changed_at=now() - timedelta(days=1))
    return directory_of(cluster) / "1"


def overwrite(path: Path) -> None:
    path.write_bytes(path.read_bytes()[:-8] + b"damaged!")


def firing() -> list[str]:
    for _ in range(CHECKS_MIN):
        check_backups()
    return sorted(alert.title for alert in Alert.objects.firing())


def backup_column(browser) -> str:
    return cell(browser.get(reverse("clusters")).text, "Backup")[0]


def test_backup_that_was_just_turned_off_is_not_called_continuous(cluster, as_admin) -> None:
    record(turn_on(cluster), snapshots=[2])
    assert not firing() and backup_column(as_admin) == "Continuous"
    as_admin.post(SETTINGS, {"days": "7", "every": "2", "unit": "hours", "keep_count": "3"})
    assert not ContinuousBackup.of(cluster).is_on and backup_column(as_admin) != "Continuous"


def test_damage_that_a_restore_meets_is_shown_at_once_and_alerts(cluster, as_admin) -> None:
    root = record(turn_on(cluster), snapshots=[2])
    assert not firing() and backup_column(as_admin) == "Continuous"
    overwrite(max(root.glob("changes/*/*")))
    before = files_in(root)
    assert "Backups shows the times" in problem(as_admin.post(RESTORE, NOW, follow=True))
    assert files_in(root) == before
    page = as_admin.get(PAGE)
    assert "continuous-damaged" in states(page)
    assert cell(page.text, "Period") == ["Damaged", "Recorded"]
    assert cell(page.text, "Revisions")[1] == "2 to 6"
    assert "--timeline 1 --rev 6" in as_admin.get(RECOVERY, {"restore": ""}).text
    assert firing() == ["Backup failed: continuous backup damaged"]
    assert backup_column(as_admin) != "Continuous"
    assert coverage_of(
        read_catalog(open_target(str(root)))
    ).damage  # as kvctl and the runner see it


def test_damage_in_a_services_backup_is_remembered_without_writing_to_it(
    cluster, as_admin, settings, tmp_path
) -> None:
    root = record(tmp_path / "service", snapshots=[2])
    settings.BACKUP_URL = str(root)
    cluster.slug = LOCAL
    cluster.save()
    overwrite(max(root.glob("changes/*/*")))
    before = files_in(root)
    as_admin.post(reverse("restore_keys", args=[LOCAL]), NOW)
    assert firing() == ["Backup failed: continuous backup damaged"] and files_in(root) == before
    root.rename(tmp_path / "unmounted")
    assert "continuous-unknown" in states(as_admin.get(reverse("snapshots", args=[LOCAL])))
    firing()
    assert not Alert.objects.exclude(resolved_at=None) and backup_column(as_admin) == "Unknown"


def test_snapshot_that_a_restore_works_around_is_reported_for_a_day(cluster, as_admin) -> None:
    root = record(turn_on(cluster), snapshots=[2, 6])
    damage(max(root.glob("snapshots/*")))
    assert "Restore all keys" in text_of(as_admin.post(RESTORE, NOW, follow=True), "h1")
    page = as_admin.get(PAGE)
    assert "continuous-on" in states(page) and cell(page.text, "Period") == ["Recorded"]
    report = fact(page, "continuous-failure")
    assert "is damaged" in report and "restored" not in report
    with clock_ahead(timedelta(hours=25)):
        assert not backup_state(cluster).damage_report


def test_backup_that_is_off_and_has_no_intact_snapshot_restores_nothing(cluster, as_admin) -> None:
    root = record(directory_of(cluster) / "1", snapshots=[2])
    check_backups()
    damage(max(root.glob("snapshots/*")))
    check_backups()
    page = as_admin.get(PAGE)
    assert text_of(page, "#continuous .lead") == "Nothing can be restored"
    assert cell(page.text, "Period") == ["Damaged"] and not select(page, "#restore")
    assert "no verified backup" in as_admin.get(RECOVERY, {"restore": ""}).text
    assert backup_column(as_admin) == "None"


def test_missing_snapshot_is_not_offered(cluster, as_admin, settings) -> None:
    as_admin.post(SAVE)
    assert "newest verified backup" in as_admin.get(RECOVERY, {"restore": ""}).text
    assert backup_column(as_admin) != "None"
    (settings.SNAPSHOT_DIR / Snapshot.objects.get().file).unlink()
    check_backups()
    assert "no verified backup" in as_admin.get(RECOVERY, {"restore": ""}).text
    assert backup_column(as_admin) == "None"
    record(directory_of(cluster) / "1", snapshots=[2])
    assert "continuous" in states(as_admin.get(RECOVERY, {"restore": ""}))


def test_alert_about_a_timeline_stays_while_the_disk_is_away(cluster, settings, tmp_path) -> None:
    target = open_target(str(turn_on(cluster)))
    write_series(target, int(now().timestamp()) - 3600, range(7, 8), [7])
    write_series(target, int(now().timestamp()) - 30, range(2, 3), [2], timeline=2)
    assert firing() == ["New timeline: data may be lost"]
    settings.SNAPSHOT_DIR.rename(tmp_path / "away")
    assert "New timeline: data may be lost" in firing()
    (tmp_path / "away").rename(settings.SNAPSHOT_DIR)
    assert firing() == ["New timeline: data may be lost"]
    assert Alert.objects.filter(kind="new-timeline").count() == 1


@pytest.mark.parametrize("has_snapshot", [True, False])
def test_present_that_needs_a_choice_is_not_called_restorable(cluster, as_admin, has_snapshot):
    root = turn_on(cluster)
    target = open_target(str(root))
    write_series(target, int(now().timestamp()) - 3600, range(2, 8), [2])
    [series] = read_catalog(target).series.values()
    write_head(target, series.origin, replace(series.head, has_snapshot=True))
    if not has_snapshot:
        target.delete(series.snapshots[0].name)
    write_series(target, int(now().timestamp()) - 30, range(2, 3), [2], timeline=2)
    assert "New timeline: data may be lost" in firing()
    lead = text_of(as_admin.get(PAGE), "#continuous .lead")
    assert lead.startswith("Recorded until ")
    assert "several timelines" in problem(as_admin.post(RESTORE, NOW, follow=True))
    chosen = NOW | {"revision": lead.removeprefix("Recorded until ")}
    assert "Restore all keys" in text_of(as_admin.post(RESTORE, chosen, follow=True), "h1")
    warning = "earlier-cluster" if has_snapshot else "timeline-lost"
    assert warning in states(as_admin.get(RECOVERY, {"restore": ""}))

    delete_timeline(target, 1, now().timestamp())
    assert text_of(as_admin.get(PAGE), "#continuous .lead").startswith("Restorable until ")
    assert "Restore all keys" in text_of(as_admin.post(RESTORE, NOW, follow=True), "h1")


def test_clusters_says_none_only_after_a_check_has_found_no_backup(as_admin) -> None:
    assert backup_column(as_admin) == "Unknown"
    check_backups()
    assert backup_column(as_admin) == "None"
    form = {"is_continuous": "on", "days": "7", "every": "2", "unit": "hours", "keep_count": "3"}
    as_admin.post(SETTINGS, form)
    assert backup_column(as_admin) == "Unknown"


def test_cause_that_follows_another_gets_its_own_alert(cluster, as_admin, settings) -> None:
    record(turn_on(cluster), snapshots=[2])
    SnapshotSchedule.objects.create(cluster=cluster, is_on=True, next_at=now())
    scheduler.start_due_snapshots()
    damage(settings.SNAPSHOT_DIR / Snapshot.objects.get().file)
    assert firing() == ["Backup failed: snapshot damaged"]
    as_admin.post(SAVE)
    ContinuousBackup.objects.update(error="the cluster is down")
    assert firing() == ["Backup failed: continuous backup failing"]
    earlier, later = Alert.objects.order_by("pk")
    assert earlier.title.endswith("snapshot damaged") and earlier.resolved_at <= later.started_at


def test_older_snapshot_is_verified_when_it_changes_and_weekly(as_admin, settings, monkeypatch):
    for _ in range(2):
        as_admin.post(SAVE)
    check_backups()
    older = settings.SNAPSHOT_DIR / Snapshot.objects.last().file
    older.write_bytes(older.read_bytes()[:100])
    check_backups()
    assert cell(as_admin.get(PAGE).text, "State") == ["Verified", "Damaged"]
    reads = []
    monkeypatch.setattr(saved_snapshots, "_damage_of", lambda path: reads.append(path) or "")
    for days, count in (0, 0), (2, 1), (7, 3):
        with clock_ahead(timedelta(days=days)):
            check_backups()
        assert len(reads) == count


def test_unreadable_snapshot_is_not_called_damaged(as_admin, monkeypatch) -> None:
    def refuse(path: Path) -> str:
        raise PermissionError

    as_admin.post(SAVE)
    monkeypatch.setattr(saved_snapshots, "_damage_of", refuse)
    check_backups()
    assert Snapshot.objects.get().state == Snapshot.State.VERIFIED


def test_revisions_before_a_gap_end_with_the_gap(cluster, as_admin) -> None:
    target = open_target(str(directory_of(cluster) / "1"))
    start = int(now().timestamp()) - 3600
    write_series(target, start, range(2, 5), [2])
    write_series(target, start + 600, range(5, 8), [], continues=True)
    assert cell(as_admin.get(PAGE).text, "Revisions") == ["5 to 7", "–", "2 to 4"]


def test_changing_only_the_days_is_not_logged_as_a_stop(as_admin) -> None:
    form = {"days": "3", "every": "1", "unit": "days", "keep_count": "7"}
    assert "Days to keep is now 3" in as_admin.post(SETTINGS, form, follow=True).text
    assert [row.action for row in AuditRow.objects.all()] == ["change backup retention"]


def test_schedule_whose_snapshots_were_all_removed_warns(cluster, as_admin) -> None:
    SnapshotSchedule.objects.create(cluster=cluster, is_on=True, next_at=now())
    scheduler.start_due_snapshots()
    Snapshot.objects.update(state=Snapshot.State.REMOVED)
    assert "All snapshots have been removed" in fact(as_admin.get(PAGE), "schedule-failure")
    as_admin.post(SAVE)
    assert "schedule-on" in states(as_admin.get(PAGE))


def test_damaged_snapshot_does_not_raise_the_number_that_is_kept(cluster, as_admin, settings):
    SnapshotSchedule.objects.create(cluster=cluster, is_on=True, keep_count=2)
    for number in range(5):
        as_admin.post(SAVE)
        if number == 1:
            damage(settings.SNAPSHOT_DIR / Snapshot.objects.first().file)
    assert cell(as_admin.get(PAGE).text, "State") == ["Verified", "Verified"]
