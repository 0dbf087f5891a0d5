"""Saving, verifying, scheduling and retention of snapshots (spec/maintenance.md §6, spec/bbolt.md
F17)."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator
from dataclasses import replace
from datetime import timedelta
from types import SimpleNamespace
from unittest.mock import patch

import pytest
from cryptography.fernet import Fernet
from django.urls import reverse
from django.utils.timezone import now

from console.cluster_api import ClusterError, Reader
from console.cluster_api.personal_credentials import remember
from console.cluster_api.snapshots import SnapshotStream
from console.domain.backups.archive import Archive, ArchiveError
from console.domain.roles import Role
from console.jobs import runner as work
from console.jobs import scheduler
from console.jobs import worker as jobs
from console.jobs.backups import snapshot_job
from console.models import (
    AuditRow,
    Cluster,
    ClusterGrant,
    Job,
    PersonalCredentials,
    Snapshot,
    SnapshotSchedule,
)
from console.monitoring.sampler import sampler
from kvserver.admin.health.facts import Member, MemberStatus
from kvserver.admin.snapshot_files import backup_status
from kvserver.backup import open_target, read_catalog
from kvserver.client import CallFailed
from kvserver.errors import BackupError, Code
from kvserver.proto import rpc_pb2
from tests.backup.helpers import write_series
from tests.console.support.accounts import browser_of, make_account
from tests.console.support.clock import YEARS, clock_ahead
from tests.console.support.health import clear_sampler_cache
from tests.console.support.pages import cell, errors, select, states
from tests.console.support.small_disk import MIB, SmallDisk
from tests.support.members.clusters import running_cluster
from tests.support.members.observations import health_of
from tests.support.members.servers import KEYDECK

pytestmark = pytest.mark.integration


@pytest.fixture(autouse=True)
def directory(settings, tmp_path):
    clear_sampler_cache()
    settings.SNAPSHOT_DIR = tmp_path / "kept"
    (settings.SNAPSHOT_DIR / "one").mkdir(parents=True)
    return settings.SNAPSHOT_DIR


@pytest.fixture
def synchronous_jobs(monkeypatch) -> None:
    monkeypatch.setattr(work, "launch", lambda job: work.execute(job.pk))


@pytest.fixture
def olga(cluster: Cluster):
    return make_account("olga", cluster, Role.OPERATOR)


def files(directory) -> list[str]:
    return sorted(path.name for path in directory.rglob("*") if path.is_file())


@pytest.mark.also_on_etcd
def test_snapshot_is_saved_verified_and_listed(
    olga, cluster, store, prefix, directory, synchronous_jobs
):
    revision = store.put(prefix, b"kept" * 1000)
    browser = browser_of(olga)
    response = browser.post(reverse("save_snapshot", args=["one"]))
    job = Job.objects.get()
    assert response.headers["Location"] == reverse("job", args=["one", job.pk])
    assert (job.state, [step["state"] for step in job.steps]) == ("done", ["done"] * 3)
    row = Snapshot.objects.get()
    assert (row.state, row.revision, row.account_name) == ("verified", revision, "olga")
    path = directory / row.file
    data = path.read_bytes()
    assert len(data) == row.size_bytes and len(data) % 512 == 32  # N4
    assert hashlib.sha256(data[:-32]).digest() == data[-32:]  # N1
    assert hashlib.sha256(data[:-32]).hexdigest() == row.sha256
    assert backup_status(str(path)).total_keys == row.total_keys
    [stored] = read_catalog(open_target(str(path.parent.parent))).snapshots
    assert stored.revision == revision
    assert path.stat().st_mode & 0o777 == 0o600
    assert path.parent.stat().st_mode & 0o777 == 0o700
    audit = AuditRow.objects.get()
    assert (audit.action, audit.outcome, audit.account_name) == ("save snapshot", "done", "olga")
    assert " snapshot save one-" in audit.command
    text = browser.get(reverse("snapshots", args=["one"])).text
    assert cell(text, "State") == ["Verified"]
    assert row.sha256[:12] in text


def test_read_only_connection_can_be_backed_up(
    olga, cluster, store, prefix, synchronous_jobs
) -> None:
    store.put(prefix, b"x")
    cluster.is_read_only = True
    cluster.save()
    browser_of(olga).post(reverse("save_snapshot", args=["one"]))
    assert Job.objects.get().state == "done"


def member(i: int, *, learner: bool = False, up: bool = True, leader: int = 1) -> Member:
    status = MemberStatus("3.6.0", 1, 1, 0, leader, 2, 50, 50, 9, learner, ())
    address = f"http://m{i}:1" if up else ""
    return Member(i, f"m{i}", learner, (), status if up else None, "gone", reached_at=address)


def test_healthy_follower_is_preferred_for_snapshots() -> None:
    health = health_of([member(1), member(2, up=False), member(3, learner=True), member(4)])
    assert snapshot_job.source(health).id == 4
    assert snapshot_job.source(health, "1").id == 1
    assert snapshot_job.source(health, "2") is None
    assert snapshot_job.source(health_of([member(1), member(3, learner=True)])).id == 1
    assert snapshot_job.source(health_of([member(2, up=False)])) is None


@pytest.mark.parametrize("stale", [{"leader_id": 0}, {"raft_index": 50, "applied_index": 50}])
def test_full_member_is_preferred_to_a_stale_one_for_snapshots(stale: dict) -> None:
    alarms = ("memberID:1 alarm:NOSPACE", "memberID:3 alarm:NOSPACE")
    full = replace(member(1).status, raft_index=10**6, applied_index=10**6, errors=alarms)
    statuses = {1: full, 2: replace(full, **stale), 3: full}
    health = health_of(replace(member(i), status=status) for i, status in statuses.items())
    assert snapshot_job.source(health).id == 3


def test_snapshot_is_not_requested_from_a_member_that_has_just_failed(
    as_admin, synchronous_jobs, tmp_path, monkeypatch
) -> None:
    monkeypatch.setattr("console.monitoring.sampler.SHARED_SECONDS", 3600.0)
    with running_cluster(KEYDECK, tmp_path, 3) as members:
        endpoints = "\n".join(each.client_url for each in members)
        three = Cluster.objects.create(slug="three", name="three", endpoints=endpoints)
        preferred = snapshot_job.source(sampler.poll(three).health).label
        next(each for each in members if each.name == preferred).kill()
        as_admin.post(reverse("save_snapshot", args=["three"]))
    assert Snapshot.objects.get().member in {each.name for each in members} - {preferred}


def test_scheduled_snapshot_is_listed_as_failed_if_no_member_responds(
    cluster, olga, synchronous_jobs, monkeypatch
) -> None:
    monkeypatch.setattr(snapshot_job, "source", lambda health: None)
    SnapshotSchedule.objects.create(cluster=cluster, is_on=True, next_at=now())
    scheduler.start_due_snapshots()
    page = browser_of(olga).get(reverse("snapshots", args=["one"]))
    assert cell(page.text, "State") == ["Failed"]
    assert cell(page.text, "Reason")[0].startswith("No member responds")


class FakeClient:
    """A fake client whose Snapshot stream yields `blobs` and then raises `fails`, if given."""

    def __init__(self, blobs: list[bytes], fails: Exception | None = None) -> None:
        self._blobs, self._fails = blobs, fails
        self.is_cancelled = False
        self.transport = self

    def with_token(self, send):
        return send(())

    def stream(self, endpoint, pick, request, seconds):
        return self

    def __iter__(self) -> Iterator[rpc_pb2.SnapshotResponse]:
        left = 100
        for blob in self._blobs:
            left = max(0, left - len(blob))
            yield rpc_pb2.SnapshotResponse(blob=blob, remaining_bytes=left)
        if self._fails:
            raise self._fails

    def cancel(self) -> None:
        self.is_cancelled = True


def read(blobs: list[bytes], fails: Exception | None = None) -> tuple[bytes, SnapshotStream]:
    status = rpc_pb2.StatusResponse(header=rpc_pb2.ResponseHeader(member_id=4, revision=9))
    results = [SimpleNamespace(response=status, failure=None)]
    with patch("console.cluster_api.maintenance.send_to", return_value=results):
        stream = SnapshotStream(
            SimpleNamespace(_client=FakeClient(blobs, fails)), member(4), allows_outdated=True
        )
    return b"".join(stream), stream


DATA = [b"a" * 60, b"b" * 40]
DIGEST = hashlib.sha256(b"".join(DATA)).digest()


def test_snapshot_digest_is_verified_during_the_download() -> None:
    data, stream = read([*DATA, DIGEST])
    assert data == b"".join(DATA) + DIGEST
    assert (stream.total_bytes, stream.sent_bytes) == (132, 132)
    assert stream.sha256 == DIGEST.hex()


@pytest.mark.parametrize(
    ("blobs", "message"),
    [
        ([*DATA, b"x" * 32], "match its SHA-256 digest"),
        (DATA, "ended after 100 of 132 bytes"),
        (DATA[:1], "ended after 60 of 132 bytes"),
        ([b"a" * 60, b"b" * 41], "more than the announced"),
        ([], "ended without any data"),
    ],
)
def test_snapshot_with_a_wrong_digest_is_rejected(blobs, message) -> None:
    with pytest.raises(ClusterError, match=message) as raised:
        read(blobs)
    assert raised.value.code == "DATA_LOSS"


def test_interrupted_snapshot_stream_raises_a_cluster_error() -> None:
    broken = CallFailed(Code.UNAVAILABLE, "connection reset", "e", was_sent=True)
    with pytest.raises(ClusterError, match="connection was closed"):
        read(DATA, broken)


class FakeStream:
    """A fake `SnapshotStream`. Exceptions in `chunks` are raised, and callables are called."""

    cluster_id, sha256 = 0xA, "ab"

    def __init__(self, chunks: list, total: int = 132) -> None:
        self.chunks, self.total_bytes, self.is_cancelled = chunks, total, False

    def __iter__(self) -> Iterator[bytes]:
        for chunk in self.chunks:
            if isinstance(chunk, Exception):
                raise chunk
            if callable(chunk):
                chunk()
                continue
            yield chunk

    def cancel(self) -> None:
        self.is_cancelled = True


@pytest.fixture
def valid(cluster) -> FakeStream:
    """A repeatable stream of a real snapshot."""
    data = b"".join(SnapshotStream(Reader(cluster), Reader(cluster).health().rows[0].member))
    return FakeStream([data], len(data))


def save(cluster, olga, stream, **options) -> Job:
    account = None if options.get("is_scheduled") else olga
    job = jobs.create_for(cluster, account, Job.Kind.SNAPSHOT, snapshot_job.stages())
    if options.get("is_scheduled"):
        Job.objects.filter(pk=job.pk).update(account_name=snapshot_job.SCHEDULE)
    with (
        patch.object(snapshot_job, "intact_source", lambda reader, health: member(4)),
        patch.object(snapshot_job, "SnapshotStream", lambda reader, source: stream),
    ):
        work.execute(job.pk)
    job.refresh_from_db()
    return job


def test_interrupted_snapshot_download_leaves_no_file(cluster, olga, directory) -> None:
    stream = FakeStream([b"a" * 60, ClusterError("UNAVAILABLE", "connection reset", "e")])
    job = save(cluster, olga, stream)
    assert job.state == "stopped" and "to e failed: connection reset" in job.detail
    assert [step["state"] for step in job.steps] == ["failed", "not run", "not run"]
    assert files(directory) == []
    assert Snapshot.objects.get().state == "failed"
    assert AuditRow.objects.get().outcome == "failed"
    assert stream.is_cancelled


def test_snapshot_that_fails_verification_is_deleted(cluster, olga, directory) -> None:
    job = save(cluster, olga, FakeStream([b"a" * 132]))
    assert "the snapshot is invalid" in job.detail
    assert [step["state"] for step in job.steps] == ["done", "failed", "not run"]
    assert files(directory) == []
    assert Snapshot.objects.get().state == "failed"


def test_snapshot_job_can_be_aborted(cluster, olga, directory, monkeypatch) -> None:
    monkeypatch.setattr(jobs, "PROGRESS_SECONDS", 0.0)
    stream = FakeStream([b"a" * 60, lambda: Job.objects.update(abort_asked=True), b"b" * 40])
    job = save(cluster, olga, stream)
    assert (job.state, job.detail) == ("aborted", "Stopped by request.")
    assert job.steps[0]["state"] == "aborted"
    assert files(directory) == []
    assert stream.is_cancelled


def test_snapshot_job_reports_missing_disk_space_before_writing(
    cluster, olga, directory, monkeypatch
) -> None:
    SmallDisk(monkeypatch, directory, 63 * MIB)
    job = save(cluster, olga, FakeStream([b"a" * 132]))
    assert job.state == "stopped" and "free up about 5 MB" in job.detail
    assert files(directory) == []


def test_revoking_an_accounts_role_stops_its_manual_snapshot_but_not_a_scheduled_one(
    cluster, olga, valid, directory
) -> None:
    ClusterGrant.objects.update(role=Role.EDITOR)
    assert save(cluster, olga, valid).state == "stopped"
    assert save(cluster, olga, valid, is_scheduled=True).state == "done"
    assert Snapshot.objects.first().is_scheduled
    assert AuditRow.objects.first().account_name == "schedule"


def test_restarted_console_marks_unfinished_snapshots_as_failed(cluster, olga, directory) -> None:
    """The schedule retries before the next interval."""
    schedule = SnapshotSchedule.objects.create(
        cluster=cluster, is_on=True, every_minutes=1440, next_at=now() + timedelta(days=1)
    )
    job = jobs.create_for(cluster, None, Job.Kind.SNAPSHOT, snapshot_job.stages())
    job.steps[0]["state"] = "running"
    job.save()
    row = Snapshot.objects.create(cluster=cluster, is_scheduled=True)
    jobs.mark_interrupted()
    snapshot_job.discard_unfinished()
    job.refresh_from_db()
    row.refresh_from_db()
    schedule.refresh_from_db()
    assert job.state == "interrupted"
    assert [step["state"] for step in job.steps] == ["interrupted", "not run", "not run"]
    assert row.state == "failed" and row.detail
    assert schedule.next_at < now() + timedelta(minutes=16)


def test_unusable_directory_does_not_stop_the_cleanup(cluster, directory) -> None:
    directory.mkdir(parents=True, exist_ok=True)
    (directory / "one").touch()
    Snapshot.objects.create(cluster=cluster, file="one/half.db")
    snapshot_job.discard_unfinished()
    assert Snapshot.objects.get().state == "failed"


def kept(cluster) -> list[bool]:
    """Whether each snapshot is kept, oldest first. Rows and files must agree."""
    rows = list(cluster.snapshots.order_by("pk"))
    found = [snapshot_job.archive().has(row.file) for row in rows]
    assert found == [row.state == "verified" for row in rows]
    return found


@pytest.mark.parametrize(
    ("days_later", "expected"), [(0, [True, True]), (3, [False, True])], ids=["young", "old"]
)
def test_retention_by_age_never_deletes_all_snapshots(
    cluster, olga, valid, monkeypatch, days_later, expected
) -> None:
    SnapshotSchedule.objects.create(cluster=cluster, is_on=True, keep_count=10, keep_days=1)
    monkeypatch.setattr(snapshot_job, "now", lambda: now() + timedelta(days=days_later))
    for _ in range(2):
        save(cluster, olga, valid)
    assert kept(cluster) == expected


@pytest.mark.parametrize(("every_days", "keep_count", "count"), [(1, 9, 3), (2, 9, 2), (1, 2, 2)])
def test_maximum_age_spares_the_newest_snapshots_while_the_clock_is_ahead(
    cluster, olga, valid, every_days, keep_count, count
) -> None:
    SnapshotSchedule.objects.create(
        cluster=cluster,
        is_on=True,
        every_minutes=every_days * 1440,
        keep_count=keep_count,
        keep_days=3,
    )
    for _ in range(3):
        save(cluster, olga, valid)
    with clock_ahead(YEARS):
        save(cluster, olga, valid)
    assert kept(cluster) == [False] * (4 - count) + [True] * count
    save(cluster, olga, valid)
    assert kept(cluster)[-count:] == [True] * count


def test_retention_keeps_the_last_snapshots_after_the_clock_was_set_back(
    cluster, olga, valid, monkeypatch
) -> None:
    SnapshotSchedule.objects.create(cluster=cluster, is_on=True, keep_count=2)
    with monkeypatch.context() as patch:
        patch.setattr("django.utils.timezone.now", lambda: now() + timedelta(days=1))
        for _ in range(2):
            save(cluster, olga, valid)
    assert save(cluster, olga, valid).state == "done"
    assert kept(cluster) == [False, True, True]


def test_snapshots_of_earlier_versions_and_cluster_ids_stay_usable_until_they_expire(
    cluster, olga, valid, directory, synchronous_jobs
) -> None:
    SnapshotSchedule.objects.create(cluster=cluster, is_on=True, keep_count=2)
    old = Snapshot.objects.create(
        cluster=cluster, file="one/one-20260101T000000Z-7.db", state="verified"
    )
    (directory / old.file).write_bytes(valid.chunks[0])
    save(cluster, olga, valid)
    valid.cluster_id = 0xB
    assert save(cluster, olga, valid).state == "done"
    browser, browse = browser_of(olga), reverse("browse_snapshot", args=["one"])
    for row in cluster.snapshots.all():
        browser.post(browse, {"file": row.name})
        assert "as of revision" in browser.get(browse, {"file": row.name}).text
    for _ in range(2):
        save(cluster, olga, valid)
    assert kept(cluster) == [True, True, False, True, True]  # the last of each old folder stays
    assert sum(name.endswith(".db") for name in files(directory)) == 4


def test_other_cluster_with_the_same_id_expires_no_last_state(
    cluster, olga, valid, tmp_path
) -> None:
    SnapshotSchedule.objects.create(cluster=cluster, is_on=True, keep_count=1)
    for value in ("first", "other", "other"):
        target = open_target(str(tmp_path / value))
        write_series(target, 1_800_000_000, range(2, 3), [2], value)
        valid.chunks = [(tmp_path / value / read_catalog(target).snapshots[0].name).read_bytes()]
        assert save(cluster, olga, valid).state == "done"
    assert kept(cluster) == [True, False, True]


def test_last_snapshot_before_a_restore_stays_when_the_cluster_id_changes_later(
    cluster, olga, valid, tmp_path
) -> None:
    SnapshotSchedule.objects.create(cluster=cluster, is_on=True, keep_count=3)
    for value in ("lost", "restored", "restored"):
        target = open_target(str(tmp_path / value))
        write_series(target, 1_800_000_000, range(2, 3), [2], value)
        valid.chunks = [(tmp_path / value / read_catalog(target).snapshots[0].name).read_bytes()]
        assert save(cluster, olga, valid).state == "done"
    valid.cluster_id = 0xB
    for _ in range(4):
        assert save(cluster, olga, valid).state == "done"
    assert kept(cluster) == [True, False, True, False, True, True, True]


def test_retention_deletes_files_only_after_a_successful_snapshot(
    cluster, olga, valid, directory
) -> None:
    SnapshotSchedule.objects.create(cluster=cluster, is_on=True, keep_count=2)
    for _ in range(3):
        assert save(cluster, olga, valid, is_scheduled=True).state == "done"
    assert len(files(directory)) == 2
    assert [row.state for row in Snapshot.objects.all()] == ["verified", "verified", "removed"]
    removed = AuditRow.objects.filter(action="remove snapshot")
    assert [row.target for row in removed] == [Snapshot.objects.last().name]
    bad = FakeStream([ClusterError("UNAVAILABLE", "gone", "e")])
    save(cluster, olga, bad, is_scheduled=True)
    assert len(files(directory)) == 2
    text = browser_of(olga).get(reverse("snapshots", args=["one"])).text
    assert cell(text, "State")[0].startswith("Failed")


def test_retention_deletes_no_snapshots_while_the_schedule_is_off(
    cluster, olga, valid, directory
) -> None:
    SnapshotSchedule.objects.create(cluster=cluster, is_on=False, keep_count=1)
    for _ in range(2):
        save(cluster, olga, valid)
    assert len(files(directory)) == 2


def test_snapshot_schedule_rejects_invalid_settings_and_saves_valid_ones(cluster, olga) -> None:
    browser = browser_of(olga)
    url = reverse("backup_settings", args=["one"])
    form = {
        "days": "7",
        "is_on": "on",
        "every": "6",
        "unit": "hours",
        "keep_count": "4",
        "keep_days": "30",
    }
    for name, text in (("every", "0"), ("unit", "years"), ("keep_count", "0"), ("keep_days", "-1")):
        response = browser.post(url, form | {name: text})
        assert response.status_code == 422, name
        assert len(errors(response)) == 1
    assert not SnapshotSchedule.objects.exists()
    assert browser.post(url, form).status_code == 302
    schedule = SnapshotSchedule.objects.get()
    assert (schedule.is_on, schedule.every_minutes, schedule.account_name) == (True, 360, "olga")
    assert schedule.next_at <= now()  # due now, because there is no snapshot yet
    audit = AuditRow.objects.get()
    assert audit.action == "schedule snapshots" and "Snapshots to keep: 7 → 4" in audit.detail
    browser.post(url, {name: text for name, text in form.items() if name != "is_on"})
    assert SnapshotSchedule.objects.get().next_at is None


def test_snapshot_schedule_requires_stored_credentials(cluster, olga, monkeypatch) -> None:
    monkeypatch.setenv("KEYDECK_ENCRYPTION_KEY", Fernet.generate_key().decode())
    cluster.asks_sign_in = True
    cluster.save()
    olga.is_admin = True  # the cluster's authentication is disabled
    olga.save()
    browser = browser_of(olga)
    session = browser.session
    remember(session, cluster, PersonalCredentials("olga", "hers"))
    session.save()
    form = {"days": "7", "is_on": "on", "every": "6", "unit": "hours", "keep_count": "4"}
    response = browser.post(reverse("backup_settings", args=["one"]), form)
    assert response.status_code == 422
    assert errors(response) == {"is_on"}
    assert not SnapshotSchedule.objects.exists()


def test_scheduled_snapshot_runs_once_per_interval(cluster, monkeypatch) -> None:
    started = []
    monkeypatch.setattr(work, "launch", lambda job: started.append(job.pk))
    moment = now()
    schedule = SnapshotSchedule.objects.create(
        cluster=cluster, is_on=True, every_minutes=60, next_at=moment - timedelta(hours=5)
    )
    assert len(scheduler.start_due_snapshots(moment)) == 1
    schedule.refresh_from_db()
    assert schedule.next_at == moment + timedelta(minutes=60)  # missed runs are not repeated
    assert scheduler.start_due_snapshots(moment) == []
    SnapshotSchedule.objects.update(next_at=moment)
    assert scheduler.start_due_snapshots(moment) == []  # postponed while a snapshot is running
    schedule.refresh_from_db()
    assert schedule.next_at == moment + timedelta(seconds=scheduler.BUSY_RETRY_SECONDS)
    Job.objects.update(state="done")
    SnapshotSchedule.objects.update(is_on=False, next_at=moment)
    assert scheduler.start_due_snapshots(moment) == []
    assert len(started) == 1


@pytest.mark.parametrize(
    ("error", "count"), [(YEARS, 1), (timedelta(minutes=5), 1), (timedelta(seconds=5), 0)]
)
def test_snapshot_is_due_after_the_clock_was_set_back_by_more_than_seconds(
    cluster, synchronous_jobs, error, count
) -> None:
    SnapshotSchedule.objects.create(cluster=cluster, is_on=True, next_at=now())
    with clock_ahead(error):
        assert len(scheduler.start_due_snapshots()) == 1
    assert len(scheduler.start_due_snapshots()) == count
    assert scheduler.start_due_snapshots() == []


def test_schedule_continues_after_a_start_in_1970(cluster, synchronous_jobs) -> None:
    SnapshotSchedule.objects.create(cluster=cluster, is_on=True, keep_days=3, next_at=now())
    for error in (timedelta(), timedelta(seconds=60 - now().timestamp()), timedelta()):
        with clock_ahead(error):
            assert len(scheduler.start_due_snapshots()) == 1
    assert kept(cluster) == [True] * 3


@pytest.mark.parametrize(("is_alive", "state"), [(True, "running"), (False, "interrupted")])
def test_job_with_a_future_heartbeat_is_interrupted_only_if_it_stays_silent(
    cluster, is_alive, state
) -> None:
    with clock_ahead(YEARS):
        jobs.create_for(cluster, None, Job.Kind.SNAPSHOT, snapshot_job.stages())
    assert jobs.mark_interrupted(older_than_seconds=600) == 0
    with clock_ahead(timedelta(seconds=601)):
        if is_alive:
            Job.objects.update(heartbeat_at=now())
        jobs.mark_interrupted(older_than_seconds=600)
    assert Job.objects.get().state == state


def test_due_snapshot_is_started_by_only_one_of_two_consoles(cluster, monkeypatch) -> None:
    """The other console advances `next_at` between this console's read and its update."""
    monkeypatch.setattr(work, "launch", lambda job: None)
    moment = now()
    SnapshotSchedule.objects.create(cluster=cluster, is_on=True, next_at=moment)
    stale = list(SnapshotSchedule.objects.all())
    SnapshotSchedule.objects.update(next_at=moment + timedelta(hours=1))
    monkeypatch.setattr(SnapshotSchedule.objects, "filter", _first_stale(stale))
    assert scheduler.start_due_snapshots(moment) == []
    assert not Job.objects.exists()


def _first_stale(stale):
    real = SnapshotSchedule.objects.filter
    calls = []

    def filtered(**conditions):
        calls.append(conditions)
        return stale if len(calls) == 1 else real(**conditions)

    return filtered


def test_failed_scheduled_snapshot_is_retried_before_the_next_interval(cluster, olga) -> None:
    schedule = SnapshotSchedule.objects.create(
        cluster=cluster, is_on=True, every_minutes=1440, next_at=now() + timedelta(days=1)
    )
    save(cluster, olga, FakeStream([ClusterError("UNAVAILABLE", "gone", "e")]), is_scheduled=True)
    schedule.refresh_from_db()
    assert schedule.next_at < now() + timedelta(minutes=16)


def test_snapshot_archive_rejects_paths_outside_its_directory(tmp_path) -> None:
    archive = Archive(tmp_path / "kept")
    for name in ("../outside.db", "/etc/passwd", "one/../../outside.db"):
        with pytest.raises(ArchiveError, match="not in the snapshot directory"):
            archive.path(name)


def test_missing_snapshot_file_is_reported_and_cannot_be_downloaded(
    cluster, olga, valid, directory
) -> None:
    save(cluster, olga, valid)
    row = Snapshot.objects.get()
    browser = browser_of(olga)
    (directory / row.file).unlink()
    assert cell(browser.get(reverse("snapshots", args=["one"])).text, "State") == ["File missing"]
    assert browser.post(reverse("download_saved", args=["one", row.pk])).status_code == 404


def test_all_verified_snapshots_are_offered_after_many_failures(cluster, olga, directory) -> None:
    for number in range(52):
        (directory / f"one/{number}.db").touch()
        (directory / f"one/copied-{number}.db").touch()
        cluster.snapshots.create(state="verified", file=f"one/{number}.db")
    Snapshot.objects.bulk_create(Snapshot(cluster=cluster, state="failed") for _ in range(53))
    browser = browser_of(olga)
    page = browser.get(reverse("snapshots", args=["one"]))
    verified = browser.get(reverse("snapshot_list", args=["one"]), {"state": "verified"})
    older = browser.get(select(verified, "[rel=next]")[0]["href"])
    assert [len(select(each, "#saved [data-download]")) for each in (verified, older)] == [50, 2]
    assert len(select(page, "a[href*='file=copied-']")) == 52
    assert len(select(page, "[aria-labelledby=found-title] tbody tr")) == 52
    form = browser.get(reverse("restore_keys", args=["one"]))
    assert len(select(form, "option[value^='snapshot:']")) == 52


def test_pages_recommend_no_member_while_the_data_differs(cluster, olga, monkeypatch) -> None:
    monkeypatch.setattr("kvserver.admin.health.model.Health.is_corrupt", True)
    browser = browser_of(olga)
    page = browser.get(reverse("snapshots", args=["one"])).content.decode()
    assert '<option value="">Choose a member' in page
    assert "data-differs" in states(browser.get(reverse("recovery", args=["one"])))


def test_recreated_connection_does_not_see_the_old_connections_snapshots(
    as_admin, directory, server
) -> None:
    fields = {
        "name": "Payments",
        "environment": "staging",
        "colour": "teal",
        "endpoints": server.client_url,
    }
    as_admin.post(reverse("new_cluster"), fields)
    old = Cluster.objects.get(slug="payments")
    old_directory = directory / old.snapshot_directory
    old_directory.mkdir(parents=True)
    (old_directory / "secret.db").write_bytes(b"every key")
    page = reverse("snapshots", args=["payments"])
    assert "secret.db" in as_admin.get(page).text
    removal = reverse("remove_cluster", args=["payments"])
    assert str(old_directory) in as_admin.get(removal).text
    as_admin.post(removal)
    as_admin.post(reverse("new_cluster"), fields)
    assert "secret.db" not in as_admin.get(page).text
    browse = reverse("browse_snapshot", args=["payments"])
    assert as_admin.get(browse, {"file": "secret.db"}).status_code == 404


def test_snapshot_of_another_cluster_is_not_found(cluster, olga, valid) -> None:
    save(cluster, olga, valid)
    other = Cluster.objects.create(slug="other", name="other", endpoints="http://m1:1")
    ClusterGrant.objects.create(account=olga, cluster=other, role=Role.OPERATOR)
    url = reverse("download_saved", args=["other", Snapshot.objects.get().pk])
    assert browser_of(olga).post(url).status_code == 404


@pytest.mark.also_on_etcd
def test_snapshot_of_a_real_member_passes_the_integrity_check(
    cluster, store, prefix, tmp_path
) -> None:
    revision = store.put(prefix, b"x" * 5000)
    found = Reader(cluster).health().rows[0].member
    stream = SnapshotStream(Reader(cluster), found)
    path = tmp_path / "one.db"
    path.write_bytes(b"".join(stream))
    assert path.stat().st_size == stream.total_bytes
    assert stream.revision == revision
    assert backup_status(str(path)).revision == revision
    path.write_bytes(path.read_bytes()[:-1] + b"?")
    with pytest.raises(BackupError, match="expected sha256"):
        backup_status(str(path))


@pytest.mark.also_on_etcd
def test_snapshot_download_fails_when_another_member_answers_at_the_address(cluster) -> None:
    found = Reader(cluster).health().rows[0].member
    wrong = Member(77, "m", False, (), found.status, reached_at=found.reached_at)
    with pytest.raises(ClusterError, match="expected member 4d"):
        SnapshotStream(Reader(cluster), wrong)
