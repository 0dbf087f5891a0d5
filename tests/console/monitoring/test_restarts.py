"""Restarting the console neither raises nor resolves an alert."""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta
from time import time
from types import SimpleNamespace

import pytest
from django.utils.timezone import now

from console.backups import snapshot_directory
from console.cluster_api import Reader, clients
from console.jobs import runner, worker
from console.jobs.scheduler import start_due_snapshots
from console.models import Alert, Cluster, Job, SnapshotSchedule
from console.monitoring import alerts, recorder
from console.monitoring.sampler import sampler
from kvserver.admin.health.facts import RevisionMismatch, WaitingWrites
from tests.console.support.fake_members import FakeMembers
from tests.console.support.health import clear_sampler_cache
from tests.support.members.clusters import running_cluster
from tests.support.members.observations import responding, silent
from tests.support.members.servers import KEYDECK, wait_until

pytestmark = pytest.mark.integration


@pytest.fixture
def fake(db, monkeypatch) -> FakeMembers:
    return FakeMembers(monkeypatch)


def assert_alert_survives_restart(fake: FakeMembers, monkeypatch, kind: str) -> None:
    monkeypatch.setattr(alerts, "WARM_UP", timedelta(0))
    fake.sample()
    before = [(alert.key, alert.kind, alert.title) for alert in fake.alerts() if alert.kind == kind]
    fake.restart_console()
    after = [(alert.key, alert.kind, alert.title) for alert in fake.alerts() if alert.kind == kind]
    assert before and after == before


def test_lost_changes_are_still_reported(fake, monkeypatch) -> None:
    for revision in (50, 1, 1, 60):
        fake.members = [responding(1, revision=revision)]
        fake.sample()
    assert_alert_survives_restart(fake, monkeypatch, "revision-dropped")
    fake.cluster.save()
    assert fake.alerts(), "editing the connection changes nothing either"


@pytest.mark.parametrize(
    ("endpoint", "is_lost"), [("http://m1:2379", True), ("http://m2:2379", False)]
)
def test_changes_that_were_lost_meanwhile_are_reported_only_for_the_same_endpoints(
    fake, endpoint, is_lost
) -> None:
    fake.sample()
    fake.restart_console()
    fake.cluster.endpoints = endpoint
    fake.cluster.save()
    fake.members = [responding(number, revision=1) for number in (1, 2, 3)]
    fake.poll()
    assert [alert.kind for alert in fake.alerts()] == ["revision-dropped"] * is_lost


def test_hanging_member_is_not_taken_for_a_member_behind_a_tunnel(fake, monkeypatch) -> None:
    fake.sample()
    fake.members[2] = silent(3)
    assert_alert_survives_restart(fake, monkeypatch, "member-unreachable")


def test_member_whose_tunnel_was_removed_from_the_connection_does_not_hang(fake) -> None:
    fake.cluster.endpoints = "http://m1:2379 http://m3:2379"
    fake.cluster.save()
    fake.sample()
    fake.cluster.endpoints = "http://m1:2379"
    fake.cluster.save()
    fake.members[2] = silent(3)
    assert fake.alerts() == []


def test_certificate_of_a_member_that_is_down_still_expires(fake, monkeypatch) -> None:
    fake.facts = {"certificate_ends": {"https://m3:2379": time() + 3600}}
    fake.sample()
    fake.facts = {}
    fake.members[2] = silent(3, endpoints=("https://m3:2379",))
    assert_alert_survives_restart(fake, monkeypatch, "certificate-expiring")


def test_different_data_is_still_reported_while_writes_hide_it(fake, monkeypatch) -> None:
    results = iter([RevisionMismatch("m1", 50, "m3", 48)])
    monkeypatch.setattr(Reader, "compare_revisions", lambda reader, health: next(results, None))
    fake.members[2] = responding(3, revision=48)
    assert_alert_survives_restart(fake, monkeypatch, "data-corrupt")


def test_problem_that_needs_several_polls_is_resolved_only_after_them(fake, monkeypatch) -> None:
    monkeypatch.setattr(alerts, "WARM_UP", timedelta(hours=1))
    fake.members[0] = replace(responding(1), waiting_writes=WaitingWrites(100, 60))
    fake.sample()
    assert [alert.kind for alert in fake.alerts()] == ["writes-waiting"]
    fake.restart_console()
    fake.members = [responding(1), responding(2), silent(3)]
    fake.down = {3}
    assert {alert.kind for alert in fake.alerts()} == {"writes-waiting", "member-down"}
    assert fake.resumed == [{"were_writes_waiting": True}]
    monkeypatch.setattr(alerts, "WARM_UP", timedelta(0))
    assert [alert.kind for alert in fake.alerts()] == ["member-down"]


@pytest.fixture
def directory(fake, settings, tmp_path) -> None:
    settings.SNAPSHOT_DIR = tmp_path
    snapshot_directory.prepare(fake.cluster)


@pytest.mark.usefixtures("directory")
def test_interrupted_snapshot_is_repeated_once_before_it_counts_as_failed(
    fake, monkeypatch
) -> None:
    monkeypatch.setattr(runner, "launch", lambda job: None)
    SnapshotSchedule.objects.create(cluster=fake.cluster, is_on=True, next_at=now())
    for kinds in ([], ["backup-failed"]):
        assert len(start_due_snapshots()) == 1
        worker.mark_interrupted()
        alerts.check_backups()
        assert [alert.kind for alert in Alert.objects.firing()] == kinds
    assert start_due_snapshots() == []


@pytest.mark.usefixtures("directory")
def test_interrupted_snapshot_does_not_resolve_an_earlier_failure(fake) -> None:
    SnapshotSchedule.objects.create(cluster=fake.cluster, is_on=True)
    for state in (Job.State.STOPPED, Job.State.INTERRUPTED):
        fake.cluster.jobs.create(
            kind=Job.Kind.SNAPSHOT, account_name="schedule", state=state, heartbeat_at=now()
        )
    alerts.check_backups()
    assert Alert.objects.firing().get().kind == "backup-failed"


def test_members_are_found_although_the_only_endpoint_is_down(db, tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(recorder.connections, "close_all", lambda: None)

    def is_diagnosed(*expected: str) -> bool:
        problems = sampler.fresh(cluster).health.problems
        return {found.id for found in problems if not found.id.startswith("slow-")} == {*expected}

    with running_cluster(KEYDECK, tmp_path, 3) as members:
        cluster = Cluster.objects.create(slug="one", name="one", endpoints=members[0].client_url)
        try:
            wait_until(is_diagnosed, 60, "the cluster is healthy", 0.2)
            clients.store_id(cluster)
            cluster.refresh_from_db()
            recorder.record_all(SimpleNamespace(map=map))
            members[0].kill()
            clear_sampler_cache()
            clients.close()
            wait_until(lambda: is_diagnosed("endpoints-down", "member-down"), 60, "the outage", 0.2)
        finally:
            clients.close()
