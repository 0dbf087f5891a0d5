"""Running a continuous backup in the console, and restoring keys from it."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta
from functools import partial
from io import BytesIO
from pathlib import Path

import pytest
from django.urls import reverse
from django.utils.timezone import now

from console.backups import snapshot_directory
from console.backups.continuous_backup import ConnectionRunner, directory_of
from console.cluster_api.client_pool import clients
from console.domain.alerts import CHECKS_MIN, LAG_MAX
from console.domain.byte_text import show
from console.domain.disk_space import reserve_on_disks_of
from console.jobs import runner
from console.jobs.backups import continuous
from console.models import Alert, AuditRow, Cluster, ContinuousBackup, Job
from console.monitoring.alerts import check_backups
from console.monitoring.background import Lease
from console.monitoring.continuous_backup import backup_state
from kvserver.backup import Policy, Retention, format, open_target, read_catalog, save_snapshot
from tests.backup.helpers import write_series
from tests.console.support.pages import cell, counts, errors, fact, numbers, select, states, text_of
from tests.console.support.previews import apply, effect, problem, values
from tests.console.support.small_disk import MIB, SmallDisk
from tests.support.members.clusters import running_cluster
from tests.support.members.servers import KEYDECK, wait_until

pytestmark = pytest.mark.integration

SECONDS_MAX = 120
PAGE, SETTINGS, RESTORE = (
    reverse(name, args=["one"]) for name in ("snapshots", "backup_settings", "restore_keys")
)


@pytest.fixture(autouse=True)
def lease(db, settings, tmp_path, monkeypatch) -> Lease:
    settings.CONSOLE_DIR, settings.SNAPSHOT_DIR = tmp_path, tmp_path / "snapshots"
    monkeypatch.setattr(runner, "launch", lambda job: runner.execute(job.pk))
    monkeypatch.setattr("console.monitoring.background.VALID_SECONDS", 3600.0)
    monkeypatch.setattr(continuous, "lease", Lease())
    continuous.lease.renew()
    return continuous.lease


@pytest.fixture
def backups(cluster) -> Iterator[continuous.ContinuousBackups]:
    snapshot_directory.prepare(cluster)
    ContinuousBackup.objects.create(cluster=cluster, is_on=True)
    backups = continuous.ContinuousBackups()
    yield backups
    backups.stop()


def run_until(backups, condition: Callable[[], object]) -> None:
    wait_until(lambda: backups.update() or condition(), SECONDS_MAX, "the state of the backup")


def restorable_time(backups, cluster: Cluster) -> datetime:
    """Return a restorable time between the writes before and after this call."""
    time = now() + timedelta(seconds=1)

    def is_covered() -> bool:
        nonlocal time
        spans = backup_state(cluster).spans
        time = max(time, spans[0].start) if spans else time
        # A snapshot's time is rounded up, so a new period can end in the future.
        return bool(spans) and time <= spans[0].end < now()

    run_until(backups, is_covered)
    return time


def restore(browser, prefix: bytes, when: object, **more: str):
    form = {"source": "continuous", "prefix": show(prefix), "revision": str(when), **more}
    return browser.post(RESTORE, form, follow=True)


def running() -> set[threading.Thread]:
    return {thread for thread in threading.enumerate() if thread.name == "backup"}


def firing() -> set[str]:
    for _ in range(CHECKS_MIN):
        check_backups()
    return {alert.kind for alert in Alert.objects.firing() if alert.kind.startswith("backup")}


@pytest.mark.also_on_etcd
def test_prefix_is_restored_as_of_a_time(
    backups, cluster, as_admin, as_editor, store, prefix
) -> None:
    store.put(prefix + b"changed", b"in the snapshot")
    restorable_time(backups, cluster)
    revision = store.put(prefix + b"changed", b"1")
    store.put(prefix + b"lost", b"1")
    store.put(prefix + b"lock", b"", store.grant_lease(6000))
    before = restorable_time(backups, cluster)
    store.delete(prefix + b"lost")
    store.delete(prefix + b"lock")
    store.put(prefix + b"changed", b"2")
    store.put(prefix + b"later", b"2")
    page = as_admin.get(PAGE)
    assert "continuous-on" in states(page) and fact(page, "lag")
    backups.stop()
    assert errors(restore(as_editor, prefix, before)) == {"source"}
    assert 'value="continuous"' not in as_editor.get(RESTORE).text
    assert "create" not in counts(restore(as_admin, prefix, revision))
    assert counts(restore(as_admin, prefix + b"later", before, deletes="on"))["delete"] == 1
    assert "no keys under" in problem(restore(as_admin, prefix + b"later", before))
    preview = restore(as_admin, prefix, before, deletes="on")
    assert effect(preview) == "Create 1, change 1 and delete 1 key"
    apply(as_admin, preview)
    assert values(prefix) == {b"lost": b"1", b"changed": b"1"}
    assert "backup of" in AuditRow.objects.filter(action="compare keys").first().target


def test_end_of_a_period_can_be_typed_back(backups, cluster, as_admin, store, prefix) -> None:
    store.put(prefix + b"key", b"1")
    restorable_time(backups, cluster)
    backups.stop()
    store.put(prefix + b"key", b"2")
    end = backup_state(cluster).spans[0].end
    wait_until(lambda: now() > end + timedelta(seconds=1), SECONDS_MAX, "the next second")
    [shown] = select(as_admin.get(PAGE), "td[data-label=To]")
    preview = restore(as_admin, prefix, shown.get_text())
    assert effect(preview) == "Change 1 key"
    assert "after the changes made in that second" in preview.text


def test_invalid_time_and_damaged_backup_change_nothing(
    backups, cluster, as_admin, store, prefix
) -> None:
    def refusal(when: object) -> str:
        return problem(restore(as_admin, prefix, when))

    store.put(prefix + b"key", b"1")
    before = restorable_time(backups, cluster)
    backups.stop()
    revision = store.put(prefix + b"key", b"2")
    assert "which begins at" in refusal("2020-01-01 12:00")
    assert "which ends at" in refusal(now() + timedelta(hours=1))
    assert "Enter a revision" in refusal("")
    assert all("is not a time" in refusal(text) for text in ("25:00", "soon"))
    [snapshot] = directory_of(cluster).glob("*/snapshots/*.db")
    snapshot.write_bytes(snapshot.read_bytes()[::-1])
    assert "is damaged" in refusal(before)
    assert store.revision() == revision


def test_restore_shows_times_in_the_users_zone(cluster, as_admin) -> None:
    noon_utc = int(datetime(2026, 1, 15, 12, tzinfo=UTC).timestamp())
    write_series(open_target(str(directory_of(cluster) / "1")), noon_utc, range(2, 9), [2])
    as_admin.cookies["keydeck_zone"] = "Europe/Berlin"
    refusal = problem(restore(as_admin, b"", "2026-01-15 12:30"))
    assert refusal.startswith("2026-01-15 12:30:00 CET") and "at 2026-01-15 13:00:00 CET" in refusal
    preview = restore(as_admin, b"", "2026-01-15 13:00:30")
    assert "backup of 2026-01-15 13:00:30 CET" in text_of(preview, "h1")


def test_restore_without_keys_says_that_the_backup_was_paused(cluster, as_admin, prefix) -> None:
    target, start = open_target(str(directory_of(cluster) / "1")), int(now().timestamp()) - 3600
    write_series(target, start, range(2, 4), [2])
    write_series(target, start + 50, range(4, 6), [], continues=True)
    refusal = problem(restore(as_admin, prefix, datetime.fromtimestamp(start + 40, UTC)))
    assert "no keys under" in refusal and "wasn't observed from" in refusal


def test_page_reports_missing_changes(backups, cluster, as_admin, store, prefix) -> None:
    for value in (b"1", b"2"):
        store.put(prefix + b"key", value)
        restorable_time(backups, cluster)
    backups.stop()
    assert "Restorable until" in as_admin.get(PAGE).text
    max(path for path in directory_of(cluster).glob("*/changes/**/*") if path.is_file()).unlink()
    page = as_admin.get(PAGE)
    assert "are missing" in text_of(page, "[data-fact=continuous-failure]")
    assert cell(page.text, "Period") == ["Damaged", "Recorded"]
    assert cell(page.text, "To")[1] in text_of(page, "#continuous .lead")


def test_recovery_shows_the_directory_only_to_admins_if_people_sign_in_to_etcd(
    backups, cluster, as_admin, as_viewer
) -> None:
    restorable_time(backups, cluster)
    cluster.asks_sign_in = True
    cluster.save()
    url = reverse("recovery", args=["one"]) + "?restore"
    assert str(directory_of(cluster)) in as_admin.get(url).text
    page = as_viewer.get(url)
    assert text_of(page, "[data-state=continuous]") and str(directory_of(cluster)) not in page.text


def test_connection_to_another_cluster_keeps_the_earlier_period(
    backups, cluster, as_admin, store, prefix, tmp_path
) -> None:
    store.put(prefix + b"key", b"1")
    before = restorable_time(backups, cluster)
    with running_cluster(KEYDECK, tmp_path) as [other]:
        cluster.endpoints = other.client_url
        cluster.save()
        run_until(backups, lambda: len(backup_state(cluster).spans) == 3)
        backups.stop()
        new, gap, old = backup_state(cluster).spans
        assert new.period.cluster_id != old.period.cluster_id
        assert cell(as_admin.get(PAGE).text, "Period") == ["Recorded", "Gap", "Recorded"]
        recovery = as_admin.get(reverse("recovery", args=["one"]), {"restore": ""})
        for span in (new, old):
            assert f"download {span.period.target.url} moment.db --timeline 1" in recovery.text
        assert "other data" in text_of(recovery, "[data-state=earlier-cluster]")
        assert text_of(recovery, "[data-fact=higher-revision]") == str(old.period.last_revision)
        refused = restore(as_admin, prefix, gap.start + timedelta(microseconds=100))
        assert "has a gap from" in problem(refused)
        apply(as_admin, restore(as_admin, prefix, before))
        assert values(prefix) == {b"key": b"1"}


@pytest.mark.parametrize(
    "event", ["lease lost", "turned off", "connection deleted", "days changed"]
)
def test_runner_stops(backups, cluster, lease, event: str) -> None:
    others = running()
    backups.update()
    backups.update()
    [thread] = running() - others
    {
        "lease lost": lease.release,
        "turned off": lambda: ContinuousBackup.objects.update(is_on=False),
        "connection deleted": cluster.delete,
        "days changed": lambda: ContinuousBackup.objects.update(keep_days=1, changed_at=now()),
    }[event]()
    backups.update()
    assert not thread.is_alive()
    assert len(running() - others) == (event == "days changed")


def test_runner_does_not_share_its_token_with_the_pages(cluster) -> None:
    backup = ConnectionRunner(cluster, keep_days=1)
    backup.stop()
    assert backup._connection.client.transport is not clients.of(cluster).transport
    assert backup._connection.client.transport.is_closed


def test_runner_checks_its_endpoints_while_it_records(cluster, monkeypatch) -> None:
    monkeypatch.setattr("console.backups.continuous_backup.CHECK_SECONDS", 0.01)
    backup, checked = ConnectionRunner(cluster, keep_days=1), threading.Event()
    monkeypatch.setattr(backup, "before_series", backup.stopping.wait)
    monkeypatch.setattr(backup._connection.guard, "check", lambda seconds: checked.set())
    backup.start()
    try:
        assert checked.wait(SECONDS_MAX)
    finally:
        backup.stop()


def test_failing_and_lagging_backup_alerts_until_it_works(backups, cluster, as_admin) -> None:
    assert not firing()
    directory_of(cluster).write_text("not a directory")
    run_until(backups, lambda: ContinuousBackup.of(cluster).error)
    assert "not a directory" in fact(as_admin.get(PAGE), "continuous-failure")
    assert firing() == {"backup-failed"}
    ContinuousBackup.objects.update(changed_at=now() - 2 * LAG_MAX)
    assert firing() == {"backup-failed", "backup-overdue"}
    assert "continuous-lagging" in states(as_admin.get(PAGE))
    directory_of(cluster).unlink()
    restorable_time(backups, cluster)
    assert not firing()


@pytest.mark.parametrize("is_running", [True, False])
@pytest.mark.parametrize("remedy", ["mount", "new directory"])
def test_backup_without_its_disk_writes_nothing_until_a_person_acts(
    backups, cluster, as_admin, settings, tmp_path, is_running: bool, remedy: str
) -> None:
    restorable_time(backups, cluster)
    if not is_running:
        backups.stop()
    settings.SNAPSHOT_DIR.rename(tmp_path / "disk")
    run_until(backups, lambda: ContinuousBackup.of(cluster).error)
    assert "directory-missing" in states(as_admin.get(PAGE))
    assert not settings.SNAPSHOT_DIR.exists()
    if remedy == "mount":
        (tmp_path / "disk").rename(settings.SNAPSHOT_DIR)
    else:
        as_admin.post(reverse("new_snapshot_directory", args=["one"]))
    restorable_time(backups, cluster)
    assert "directory-missing" not in states(as_admin.get(PAGE))


def store_period(cluster: Cluster, time: datetime) -> None:
    """Add a period that the catalog lists. Its snapshot is empty."""
    target = open_target(str(directory_of(cluster) / "1"))
    series = format.new_series(read_catalog(target).next_number, 1, 0xA)
    snapshot = format.StoredSnapshot(series, 0, int(time.timestamp()), 0, 5, 0, "0" * 16)
    target.write(snapshot.name, BytesIO())


@pytest.mark.parametrize("turned_on_days", [-1, 1])
def test_period_in_the_future_does_not_hide_the_lag(cluster, as_admin, turned_on_days) -> None:
    ContinuousBackup.objects.create(cluster=cluster, is_on=True)
    ContinuousBackup.objects.update(changed_at=now() + timedelta(days=turned_on_days))
    store_period(cluster, now() + timedelta(days=1))
    assert firing() == {"backup-overdue"}
    store_period(cluster, now() - timedelta(hours=1))
    assert backup_state(cluster).lag_seconds >= 3600
    assert "continuous-lagging" in states(as_admin.get(PAGE))
    store_period(cluster, now())
    assert not firing()


def test_settings_are_checked_saved_and_audited(cluster, as_admin) -> None:
    off = {"days": "3", "every": "1", "unit": "days", "keep_count": "7"}
    on = off | {"is_continuous": "on"}
    assert errors(as_admin.post(SETTINGS, on | {"days": "0"})) == {"days"}
    assert not ContinuousBackup.objects.exists()
    assert "continuous-starting" in states(as_admin.post(SETTINGS, on, follow=True))
    assert ContinuousBackup.of(cluster).keep_days == 3
    assert "continuous-off" in states(as_admin.post(SETTINGS, off, follow=True))
    actions = {row.action for row in AuditRow.objects.all()}
    assert actions == {"start continuous backup", "stop continuous backup"}


def test_backup_needs_a_stored_user(backups, cluster) -> None:
    others = running()
    Cluster.objects.update(asks_sign_in=True)
    backups.update()
    assert running() == others
    assert "no stored etcd user" in ContinuousBackup.of(cluster).error


def test_runner_says_that_another_cluster_responds(backups, cluster, caplog) -> None:
    Cluster.objects.update(etcd_cluster_id="1")
    run_until(backups, lambda: ContinuousBackup.of(cluster).error)
    assert "another cluster responds" in ContinuousBackup.of(cluster).error
    assert "/dev/null" not in caplog.text


@pytest.fixture
def quick_checks(monkeypatch) -> None:
    """Let runners check their backup and apply the retention often."""
    monkeypatch.setattr("kvserver.backup.Policy", partial(Policy, check_seconds=0.2))


def test_backup_pauses_with_less_than_64_mib_free_and_then_resumes(
    backups, cluster, as_admin, store, prefix, tmp_path, monkeypatch
) -> None:
    restorable_time(backups, cluster)
    disk = SmallDisk(monkeypatch, tmp_path, 63 * MIB, is_only_disk=False)
    revision = store.put(prefix + b"key", b"while the disk was full")

    def is_stored() -> bool:
        return backup_state(cluster).spans[0].last_revision >= revision

    run_until(backups, lambda: ContinuousBackup.of(cluster).error or is_stored())
    assert not is_stored()
    assert "too little space" in text_of(as_admin.get(PAGE), "[data-fact=continuous-failure]")
    disk.size_bytes += 100 * MIB
    run_until(backups, lambda: is_stored() and not ContinuousBackup.of(cluster).error)
    assert len(backup_state(cluster).spans) == 1


def test_preview_does_not_download_the_backup_with_less_than_64_mib_free(
    backups, cluster, as_admin, prefix, tmp_path, monkeypatch
) -> None:
    time = restorable_time(backups, cluster)
    backups.stop()
    temporary = tmp_path / "temporary"
    temporary.mkdir()
    monkeypatch.setenv("TMPDIR", str(temporary))
    SmallDisk(monkeypatch, temporary, 63 * MIB, is_only_disk=False)
    with reserve_on_disks_of(tmp_path):
        assert f"too little space in {temporary}" in problem(restore(as_admin, prefix, time))


def test_backups_work_with_a_small_separate_temporary_directory(
    backups, cluster, as_admin, store, prefix, tmp_path, monkeypatch
) -> None:
    temporary = tmp_path / "temporary"
    temporary.mkdir()
    monkeypatch.setenv("TMPDIR", str(temporary))
    SmallDisk(monkeypatch, temporary, 63 * MIB, is_only_disk=False)
    with reserve_on_disks_of(Path("/dev"), tmp_path / "missing"):  # /dev is another file system
        for value in (b"1", b"2"):
            store.put(prefix + b"key", value)
            as_admin.post(reverse("save_snapshot", args=["one"]))
            assert Job.objects.first().state == "done"
        time = restorable_time(backups, cluster)
        store.delete(prefix + b"key")
        assert effect(restore(as_admin, prefix, time)) == "Create 1 key"


def test_days_to_keep_apply_if_the_backup_starts_with_less_than_64_mib_free(
    backups, cluster, store, prefix, tmp_path, monkeypatch
) -> None:
    target = open_target(str(directory_of(cluster) / "1"))
    for value in (b"1", b"2"):
        store.put(prefix + b"key", value)
        save_snapshot(store.client, target)
    retention = Retention(snapshots=1)
    monkeypatch.setattr("kvserver.backup.Retention", lambda seconds: retention)
    SmallDisk(monkeypatch, tmp_path, 63 * MIB)
    with reserve_on_disks_of(tmp_path):
        run_until(backups, lambda: "too little space" in ContinuousBackup.of(cluster).error)
    assert len(read_catalog(target).snapshots) == 1


def test_days_to_keep_apply_to_an_earlier_backup_except_its_last_state(
    quick_checks, backups, cluster
) -> None:
    earlier = open_target(str(directory_of(cluster) / "1"))
    (directory_of(cluster) / "2").mkdir(parents=True)
    write_series(earlier, int(now().timestamp()) - 40 * 86400, range(2, 9), snapshots=[2, 5])
    run_until(backups, lambda: len(read_catalog(earlier).snapshots) == 1)
    assert read_catalog(earlier).find().revision == 8


def test_missing_changes_of_an_earlier_backup_are_not_shown_as_recorded(
    quick_checks, backups, cluster, as_admin
) -> None:
    earlier = directory_of(cluster) / "1"
    (directory_of(cluster) / "2").mkdir(parents=True)
    write_series(open_target(str(earlier)), int(now().timestamp()) - 3600, range(2, 9), [2])
    [file] = earlier.glob(f"changes/**/{6:019}-*")
    file.unlink()
    restorable_time(backups, cluster)
    run_until(backups, lambda: backup_state(cluster).spans[-1].last_revision == 4)
    recovery = as_admin.get(reverse("recovery", args=["one"]), {"restore": ""})
    assert f"download {earlier} moment.db --timeline 1 --rev 4" in recovery.text


def test_damage_that_a_restore_meets_is_healed(backups, cluster, as_admin, store, prefix) -> None:
    restorable_time(backups, cluster)
    store.put(prefix + b"key", b"1")
    restorable_time(backups, cluster)
    file = max(directory_of(cluster).glob("*/changes/*/0*"))
    file.write_bytes(file.read_bytes()[::-1])
    assert "is damaged" in problem(restore(as_admin, prefix, "now"))
    run_until(backups, lambda: backup_state(cluster).status == "on")
    assert firing() == {"backup-failed"}
    assert "can't be restored" in fact(as_admin.get(PAGE), "continuous-failure")
    backups.stop()
    store.delete(prefix + b"key")
    assert effect(restore(as_admin, prefix, "now")) == "Create 1 key"


@pytest.mark.parametrize("is_running", [True, False])
def test_missing_changes_are_not_shown_as_recorded_after_a_new_snapshot(
    quick_checks, backups, cluster, as_admin, store, prefix, is_running: bool
) -> None:
    restorable_time(backups, cluster)
    kept, lost = store.revision(), store.put(prefix + b"key", b"lost")
    restorable_time(backups, cluster)
    last = store.put(prefix + b"key", b"later")
    restorable_time(backups, cluster)
    if not is_running:
        backups.stop()
    [file] = directory_of(cluster).glob(f"*/changes/**/{lost:019}-*")
    file.unlink()
    run_until(backups, lambda: len(list(directory_of(cluster).glob("*/snapshots/*.db"))) == 2)
    restorable_time(backups, cluster)
    page = as_admin.get(PAGE).text
    periods = [period for period in cell(page, "Period") if period != "Gap"]
    assert periods == ["Recorded", "Damaged", "Recorded"]
    new, *_, old = map(numbers, cell(page, "Revisions"))
    assert (old[1], new[1]) == (kept, last)
    assert new[0] == last or not is_running  # a new timeline has the history of its snapshot
