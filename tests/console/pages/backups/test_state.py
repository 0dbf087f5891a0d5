"""The Backups page shows the state of the backups first, and refreshes it cheaply."""

from __future__ import annotations

from datetime import timedelta

import pytest
from django.urls import reverse
from django.utils.timezone import now

from console.backups import continuous_backup, snapshot_directory
from console.domain.alerts import CHECKS_MIN
from console.domain.byte_text import show
from console.jobs import runner, scheduler
from console.jobs.backups import snapshot_job
from console.models import LOCAL, Alert, ContinuousBackup, Job, Snapshot, SnapshotSchedule
from console.monitoring.alerts import check_backups
from kvserver.backup import open_target
from kvserver.client.transport import Transport
from tests.backup.helpers import write_series
from tests.console.support.clock import clock_ahead
from tests.console.support.health import clear_sampler_cache
from tests.console.support.pages import cell, fact, numbers, select, states, text_of, texts
from tests.console.support.snapshots import damage

pytestmark = pytest.mark.integration

PAGE, LIVE, LIST = (
    reverse(name, args=["one"]) for name in ("snapshots", "snapshots_live", "snapshot_list")
)


@pytest.fixture(autouse=True)
def directory(cluster, settings, tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(runner, "launch", lambda job: runner.execute(job.pk))
    settings.SNAPSHOT_DIR = tmp_path / "snapshots"
    snapshot_directory.prepare(cluster)


def test_state_follows_the_schedule_through_a_failure(cluster, as_admin, monkeypatch) -> None:
    assert "schedule-off" in states(as_admin.get(LIVE))
    SnapshotSchedule.objects.create(cluster=cluster, is_on=True, every_minutes=60, next_at=now())
    assert "schedule-starting" in states(as_admin.get(LIVE))
    with monkeypatch.context() as patch:
        patch.setattr(snapshot_job, "source", lambda health: None)
        scheduler.start_due_snapshots()
    for url in (PAGE, LIVE):
        page = as_admin.get(url)
        assert "schedule-failing" in states(page)
        assert "No member responds" in fact(page, "schedule-failure")
    as_admin.post(reverse("save_snapshot", args=["one"]))
    page = as_admin.get(LIVE)
    assert "schedule-on" in states(page) and not select(page, ".banner")
    with clock_ahead(timedelta(hours=3)):
        page = as_admin.get(LIVE)
    assert "schedule-overdue" in states(page) and "was due" in fact(page, "schedule-failure")


def test_failed_and_removed_snapshots_do_not_hide_the_verified_ones(
    cluster, as_admin, settings
) -> None:
    (settings.SNAPSHOT_DIR / "kept.db").touch()
    oldest_first = ["removed"] * 30 + ["verified"] * 52 + ["failed"] * 53
    Snapshot.objects.bulk_create(
        Snapshot(cluster=cluster, state=state, file="kept.db") for state in oldest_first
    )
    page = as_admin.get(PAGE)
    assert texts(page, "#saved .chip") == ["Failed"] * 3 + ["Verified"] * 7
    assert numbers(text_of(page, f"[data-incomplete] [href='{LIST}']")) == [125]

    def listed(url: str) -> list[str]:
        page = as_admin.get(url)
        older = [listed(link["href"]) for link in select(page, "[rel=next]")]
        return [state.lower() for state in texts(page, "#saved .chip")] + (older or [[]])[0]

    assert listed(LIST) == oldest_first[::-1]
    assert listed(f"{LIST}?state=verified") == ["verified"] * 52
    invalid = as_admin.get(LIST, {"state": "lost"})
    assert select(invalid, "[role=alert]") and len(cell(invalid.text, "State")) == 50


def test_refresh_does_not_call_the_cluster_or_replace_the_settings(as_admin, monkeypatch) -> None:
    as_admin.get(PAGE)
    clear_sampler_cache()
    calls = []
    for name in ("_call", "start_call", "stream"):
        monkeypatch.setattr(Transport, name, lambda *arguments, **options: calls.append(arguments))
    page = as_admin.get(LIVE)
    assert (page.status_code, calls) == (200, [])
    assert not select(page, "[name=shown]")


def test_refreshes_read_a_services_backup_once_a_minute(
    cluster, as_admin, settings, tmp_path, monkeypatch
) -> None:
    settings.BACKUP_URL = str(tmp_path / "service")
    cluster.slug = LOCAL
    cluster.save()
    write_series(open_target(cluster.backup_url), int(now().timestamp()) - 60, range(2, 5), [2])
    reads, catalogs = [], continuous_backup.catalogs
    monkeypatch.setattr(continuous_backup, "catalogs", lambda c: reads.append(c) or catalogs(c))
    monkeypatch.setattr(
        "console.monitoring.continuous_backup.SERVICE_STATE_AGE_MAX", timedelta(hours=1)
    )
    lag = fact(as_admin.get(reverse("snapshots", args=[LOCAL])), "lag")
    live = reverse("snapshots_live", args=[LOCAL])
    with clock_ahead(timedelta(minutes=30)):
        assert (fact(as_admin.get(live), "lag"), len(reads)) == (lag, 1)
    with clock_ahead(timedelta(hours=2)):
        assert "continuous-lagging" in states(as_admin.get(live)) and len(reads) == 2


def test_scheduled_snapshots_do_not_push_other_jobs_out_of_maintenance(cluster, as_admin) -> None:
    ended = {"cluster": cluster, "state": Job.State.DONE, "heartbeat_at": now()}
    scan = Job.objects.create(kind=Job.Kind.SIZES, **ended)
    for _ in range(11):
        Job.objects.create(kind=Job.Kind.SNAPSHOT, account_name=snapshot_job.SCHEDULE, **ended)
    page = as_admin.get(reverse("maintenance", args=["one"]))
    assert [link["id"] for link in select(page, "#jobs th a")] == [f"job-{scan.pk}"]
    assert text_of(page, f"[data-incomplete] [href='{reverse('jobs', args=['one'])}']") == (
        "11 more jobs"
    )


def test_failed_manual_snapshot_is_not_blamed_on_the_schedule(
    cluster, as_admin, monkeypatch
) -> None:
    SnapshotSchedule.objects.create(cluster=cluster, is_on=True, next_at=now())
    scheduler.start_due_snapshots()
    monkeypatch.setattr(snapshot_job, "source", lambda health: None)
    as_admin.post(reverse("save_snapshot", args=["one"]))
    check_backups()
    page = as_admin.get(PAGE)
    assert cell(page.text, "State") == ["Failed", "Verified"]
    assert "schedule-on" in states(page) and not Alert.objects.exists()


@pytest.mark.parametrize("action", ["restore", "download", "open"])
def test_using_a_damaged_snapshot_explains_it_and_marks_its_row(
    as_admin, settings, action: str
) -> None:
    as_admin.post(reverse("save_snapshot", args=["one"]))
    row = Snapshot.objects.get()
    damage(settings.SNAPSHOT_DIR / row.file)
    url, form = {
        "restore": (reverse("restore_keys", args=["one"]), {"source": f"snapshot:{row.name}"}),
        "download": (reverse("download_saved", args=["one", row.pk]), {}),
        "open": (reverse("browse_snapshot", args=["one"]), {"file": row.name}),
    }[action]
    refusal = text_of(as_admin.post(url, form, follow=True), "main")
    assert "snapshot is damaged (its checksum is wrong). Choose another" in refusal
    page = as_admin.get(PAGE)
    assert cell(page.text, "State") == ["Damaged"] and texts(page, "#saved a") == ["Remove…"]
    damage(settings.SNAPSHOT_DIR / row.file)
    check_backups()
    assert cell(as_admin.get(PAGE).text, "State") == ["Verified"]


def test_several_timelines_are_a_notice_with_an_alert_of_their_own(cluster, as_admin) -> None:
    ContinuousBackup.objects.create(cluster=cluster, is_on=True)
    ContinuousBackup.objects.update(changed_at=now() - timedelta(days=1))
    target = open_target(str(continuous_backup.directory_of(cluster) / "1"))
    write_series(target, int(now().timestamp()) - 3600, range(7, 8), [7])
    write_series(target, int(now().timestamp()) - 30, range(2, 3), [2], timeline=2)
    for _ in range(CHECKS_MIN):
        check_backups()
    assert [alert.kind for alert in Alert.objects.firing()] == ["new-timeline"]
    page = as_admin.get(PAGE)
    assert "continuous-on" in states(page) and cell(page.text, "Timeline") == ["2", "–", "1"]
    assert f"kvctl backup delete {target.url} 1" in texts(page, "#continuous.warn .banner code")


def test_one_form_saves_both_backups_and_leaves_an_unchanged_one_alone(cluster, as_admin) -> None:
    form = {"is_continuous": "on", "days": "30", "is_on": "on", "every": "2", "unit": "hours"}
    url = reverse("backup_settings", args=["one"])
    as_admin.post(url, form | {"keep_count": "3"})
    continuous = ContinuousBackup.objects.get(is_on=True, keep_days=30)
    assert SnapshotSchedule.objects.get(is_on=True).every_minutes == 120
    as_admin.post(url, form | {"keep_count": "4"})
    assert SnapshotSchedule.objects.get().keep_count == 4
    assert ContinuousBackup.objects.get().changed_at == continuous.changed_at


def test_pages_name_a_snapshot_by_its_local_time_and_revision(as_admin, store, prefix) -> None:
    revision = store.put(prefix, b"1")
    as_admin.post(reverse("save_snapshot", args=["one"]))
    store.put(prefix, b"2")
    row = Snapshot.objects.get()
    as_admin.cookies["keydeck_zone"] = "Asia/Tokyo"
    label = f"{row.taken_at + timedelta(hours=9):%Y-%m-%d %H:%M:%S} JST (revision {revision})"
    browse, restore = (reverse(name, args=["one"]) for name in ("browse_snapshot", "restore_keys"))
    source = {"source": f"snapshot:{row.name}", "prefix": show(prefix)}
    for page in (
        as_admin.get(PAGE),
        as_admin.post(browse, {"file": row.name}, follow=True),
        as_admin.get(browse, {"file": row.name}),
        as_admin.get(
            reverse("snapshot_key", args=["one"]), {"file": row.name, "key": show(prefix)}
        ),
        as_admin.get(reverse("remove_backup", args=["one"]), {"file": row.name}),
        as_admin.get(restore, source),
        as_admin.post(restore, source, follow=True),
    ):
        assert label in text_of(page, "main") and row.name not in text_of(page, "main")
