"""Alerts: when they fire and are resolved, and how their messages reach real HTTP servers."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import replace
from datetime import timedelta
from threading import Event

import pytest
from apprise.plugins.pagerduty import PAGERDUTY_API_LOOKUP
from django.test import Client as Browser
from django.urls import reverse
from django.utils.timezone import now

from console.backups import continuous_backup, saved_snapshots, snapshot_directory
from console.cluster_api.client_pool import clients
from console.cluster_api.personal_credentials import monitored_clusters
from console.domain.alerts import CHECKS_MIN, LAG_MAX, NOT_MONITORED
from console.domain.roles import Role
from console.encryption import encrypt
from console.jobs import runner
from console.jobs.backups.snapshot_job import SnapshotJob
from console.jobs.scheduler import start_snapshot
from console.models import (
    Alert,
    AuditRow,
    Cluster,
    ContinuousBackup,
    Delivery,
    Heartbeat,
    NotificationTarget,
    Silence,
    Snapshot,
    SnapshotSchedule,
)
from console.monitoring import alerts, senders
from console.monitoring.alerts import check_backups, check_clusters, check_console
from console.monitoring.deliveries import (
    ATTEMPTS_MIN,
    Dispatcher,
    attempt,
    due_messages,
    queue_messages,
)
from console.monitoring.sampler import Poll, sampler
from console.pages.alerts.forms import DURATIONS
from kvserver.admin.health.model import Health
from tests.console.support.accounts import browser_of, make_account
from tests.console.support.clock import YEARS, clock_ahead
from tests.console.support.pages import errors, select, states, texts
from tests.console.support.webhook import HANG, Webhook, running_webhook
from tests.support.members.clusters import running_cluster
from tests.support.members.observations import health_of, responding, silent
from tests.support.members.servers import kinds, wait_until
from tests.support.programs.etcd_binaries import REPOSITORY

pytestmark = pytest.mark.integration

HEALTHY = health_of([responding(1), responding(2), responding(3)])
DOWN = health_of([responding(1), responding(2), silent(3)])
FULL = health_of([responding(1, errors=("memberID:1 alarm:NOSPACE",))])
SILENT = health_of([silent(1)])


@pytest.fixture
def prod(db: None) -> Cluster:
    return Cluster.objects.create(slug="prod", name="prod", endpoints="http://127.0.0.1:1")


@pytest.fixture
def as_root(db: None) -> Browser:
    return browser_of(make_account("root"))


@pytest.fixture
def recipient(db: None, settings) -> Iterator[Callable[..., Webhook]]:
    """A function that adds a recipient that responds with the given statuses."""
    settings.ALLOWED_HOSTS = [*settings.ALLOWED_HOSTS, "console.example.com"]
    with ExitStack() as stack:

        def add(*statuses: int, level: int = 1, address: str = "") -> Webhook:
            hook = stack.enter_context(running_webhook(*statuses))
            NotificationTarget.objects.create(
                name=str(hook.server_port),
                address_encrypted=encrypt(address or hook.url),
                level_min=level,
                base_url="https://console.example.com",
            )
            return hook

        yield add


@pytest.fixture
def observe(prod: Cluster, monkeypatch) -> Callable[..., None]:
    """A function that runs checks that find the given health, and sends what is due."""

    def run(health: Health | None, times: int = CHECKS_MIN) -> None:
        poll = Poll(health, {}, {}) if health else None
        monkeypatch.setattr(sampler, "latest", lambda cluster: poll)
        for _ in range(times):
            check_clusters()
        deliver()

    return run


@pytest.fixture(autouse=True)
def slow_retries(monkeypatch) -> None:
    """Postpone retries, so that a slow machine doesn't reach them before a test asks for them."""
    monkeypatch.setattr("console.domain.alerts.RETRY_SECONDS_MIN", 100)
    monkeypatch.setattr("console.domain.alerts.RETRY_SECONDS_MAX", 500)


def deliver() -> None:
    queue_messages()
    while delivery := due_messages().first():
        attempt(delivery)


def retry() -> None:
    Delivery.objects.update(next_at=now())
    deliver()


def firing() -> set[str]:
    return set(Alert.objects.firing().values_list("kind", flat=True))


def test_lasting_problem_fires_and_resolves_once_with_one_key(observe, recipient) -> None:
    hook = recipient()
    for _ in range(2):
        observe(DOWN, CHECKS_MIN - 1)
        observe(HEALTHY, alerts.PENDING_CHECKS + 1)
    assert not hook.received
    for _ in range(2):
        observe(FULL)
        observe(HEALTHY, CHECKS_MIN - 1)
    assert len(hook.received) == 1
    observe(HEALTHY)
    observe(HEALTHY)
    key = Alert.objects.get().key
    assert hook.values("cluster", "severity", "state", "key") == [
        ("prod", "critical", "firing", key),
        ("prod", "critical", "resolved", key),
    ]
    assert hook.received[0]["url"] == "https://console.example.com/c/prod/maintenance"
    observe(FULL, 1)  # a member may clear the alarm before the next check
    assert hook.received[2]["key"] != key


def test_payload_has_the_documented_fields(observe, recipient) -> None:
    hook = recipient()
    observe(FULL)
    example = re.search(r"```json(.*?)```", (REPOSITORY / "docs/alerts.md").read_text(), re.DOTALL)
    assert example and json.loads(example[1]).keys() == hook.received[0].keys()


@pytest.mark.parametrize(
    ("allowed", "is_https", "expected"),
    [
        (["ops.example.com", "console.example.com"], False, "https://console.example.com"),
        (["ops.example.com", ".example.com"], False, "https://console.example.com"),
        (["ops.example.com", "*"], False, "https://console.example.com"),
        (["localhost", "127.0.0.2", "[::1]", ".test", "ops.test"], True, "https://ops.test"),
        (["[2001:db8::1]", "ops.test"], False, "http://[2001:db8::1]"),
        (["localhost"], False, "https://console.example.com"),
    ],
)
def test_link_keeps_the_stored_address_only_while_its_host_is_allowed(
    observe, recipient, settings, allowed: list[str], is_https: bool, expected: str
) -> None:
    hook = recipient()
    settings.ALLOWED_HOSTS = allowed
    settings.HTTPS = is_https
    observe(DOWN)
    assert hook.received[0]["url"].startswith(f"{expected}/c/prod")


def test_recipient_of_critical_alerts_gets_nothing_about_a_warning(observe, recipient) -> None:
    critical, everything = recipient(level=2), recipient()
    observe(DOWN)
    observe(HEALTHY)
    assert everything.values("severity", "state") == [
        ("warning", "firing"),
        ("warning", "resolved"),
    ]
    assert not critical.received


def test_problem_that_cannot_be_seen_is_not_resolved(observe) -> None:
    observe(FULL)
    observe(SILENT)
    assert firing() == {"database-full", "no-response"}
    observe(None, NOT_MONITORED.checks_min)
    assert firing() == {"database-full", "no-response", "not-monitored"}
    observe(HEALTHY)
    assert not firing()


def test_alert_that_becomes_critical_is_sent_again(observe, recipient) -> None:
    critical, everything = recipient(level=2), recipient()
    observe(replace(FULL, findings=(replace(FULL.findings[0], severity=DOWN.severity),)))
    observe(FULL)
    assert everything.values("severity") == [("warning",), ("critical",)]
    assert critical.values("key") == everything.values("key")[:1]


def test_member_that_fails_after_another_has_returned_gets_its_own_alert(observe) -> None:
    observe(health_of([responding(1), silent(2), responding(3)]))
    observe(HEALTHY, 1)
    observe(DOWN)
    first, second = Alert.objects.order_by("pk")
    assert (first.title, second.title) == ("m2 is down", "m3 is down")
    assert first.resolved_at <= second.started_at
    assert Alert.objects.firing().get() == second


def test_alert_that_returns_to_an_earlier_title_is_sent_again(observe, recipient) -> None:
    hook = recipient()
    observe(DOWN)
    observe(health_of([responding(1), silent(2), silent(3), responding(4), responding(5)]))
    observe(DOWN)
    assert len(hook.received) == 2, "a flapping alert is held back"
    for _ in range(2):
        Delivery.objects.update(created_at=now() - timedelta(minutes=1))
        deliver()
    assert hook.values("title") == [("m3 is down",), ("m2 and m3 are down",), ("m3 is down",)]
    observe(HEALTHY)
    assert hook.values("state")[3:] == [("resolved",)]
    assert Delivery.objects.count() == 4


def test_failed_message_is_retried_for_its_recipient_only(observe, recipient, as_root) -> None:
    flaky, working = recipient(503, 200), recipient()
    observe(FULL)
    observe(HEALTHY)
    assert flaky.values("state") == [("firing",)], "the resolution waits for its alert"
    log = as_root.get(reverse("deliveries"))
    assert sorted(states(log)) == ["delivered", "delivered", "pending", "retrying"]
    assert "HTTP 503" in log.text and "internal-detail" not in log.text
    assert "undelivered" in states(as_root.get(reverse("alerts")))
    retry()
    assert flaky.values("state") == [("firing",), ("firing",), ("resolved",)]
    assert flaky.received[0] == flaky.received[1]
    assert len(working.received) == 2


def test_retries_back_off_and_end_a_day_after_the_resolution(observe, recipient) -> None:
    recipient(500)
    observe(FULL)
    delays = []
    for _ in range(5):
        delivery = Delivery.objects.get()
        delays.append((delivery.next_at - delivery.attempted_at).seconds // 100)
        retry()
    assert delays == [1, 2, 4, 5, 5]
    observe(HEALTHY)
    Delivery.objects.update(attempts=ATTEMPTS_MIN)
    retry()
    assert [delivery.state for delivery in Delivery.objects.all()] == ["pending", "pending"]
    Alert.objects.update(resolved_at=now() - timedelta(hours=25))
    retry()
    assert [delivery.state for delivery in Delivery.objects.all()] == ["failed", "failed"]


def test_endless_response_times_out(observe, recipient, monkeypatch) -> None:
    monkeypatch.setattr(senders, "TIMEOUT_SECONDS", 1.0)
    recipient(HANG)
    observe(FULL)
    assert Delivery.objects.values_list("state", "error").get() == ("pending", senders.TIMED_OUT)


def test_hanging_recipient_delays_no_other(observe, recipient, monkeypatch) -> None:
    observe(FULL)
    recipient(), recipient()
    hanging, working = NotificationTarget.objects.values_list("pk", flat=True)
    started, release, dispatcher = [], Event(), Dispatcher()

    def send_due(pk: int) -> None:
        started.append(pk)
        if pk == hanging:
            release.wait()

    # Other threads don't see the test's transaction.
    monkeypatch.setattr("console.monitoring.deliveries._send_due", send_due)
    for _ in range(3):
        dispatcher()
        dispatcher.threads[working].join()
    release.set()
    dispatcher.threads[hanging].join()
    assert (started.count(hanging), started.count(working)) == (1, 3)


def test_attempt_is_made_by_only_one_of_two_processes(observe, recipient) -> None:
    observe(FULL)
    hook = recipient(503)
    queue_messages()
    ours, theirs = due_messages().get(), due_messages().get()
    attempt(ours)
    attempt(theirs)
    assert len(hook.received) == 1


def test_pagerduty_incident_is_triggered_and_resolved(observe, recipient, monkeypatch) -> None:
    hook = recipient(503, 202, address="pagerduty://routingkey@apikey")
    monkeypatch.setitem(PAGERDUTY_API_LOOKUP, "us", hook.url)
    observe(FULL)
    assert Delivery.objects.get().error == "HTTP 503"
    retry()
    observe(HEALTHY)
    key = Alert.objects.get().key
    assert hook.values("event_action", "dedup_key")[1:] == [("trigger", key), ("resolve", key)]
    assert hook.received[1]["payload"]["severity"] == "critical"


def test_removing_a_connection_resolves_its_alerts(observe, recipient, prod) -> None:
    hook = recipient()
    observe(FULL)
    prod.delete()
    observe(FULL, 1)
    assert hook.values("cluster", "state") == [("prod", "firing"), ("prod", "resolved")]


def test_connection_with_personal_users_alerts_through_its_stored_user(prod) -> None:
    prod.asks_sign_in, prod.etcd_user, prod.etcd_password_encrypted = True, "monitor", encrypt("x")
    prod.save()
    sampler.poll(*monitored_clusters())
    for _ in range(CHECKS_MIN):
        check_clusters()
    assert firing() == {"no-response"}
    Cluster.objects.update(etcd_user="")
    check_clusters()
    assert Alert.objects.get().resolution and not firing()


@pytest.mark.parametrize(("healthy_checks", "fires"), [(5, True), (6, False)])
@pytest.mark.parametrize("outage", [SILENT, DOWN], ids=["cluster", "member"])
def test_short_outages_fire_if_they_follow_each_other(
    observe, outage, healthy_checks, fires
) -> None:
    for _ in range(CHECKS_MIN):
        observe(HEALTHY, healthy_checks)
        observe(outage, 1)
    assert Alert.objects.firing().exists() == fires


def test_error_with_one_cluster_does_not_stop_the_others(observe, monkeypatch) -> None:
    Cluster.objects.create(slug="broken", name="broken", endpoints="http://127.0.0.1:1")
    monkeypatch.setattr(alerts, "with_stored_user", lambda cluster: 1 / (cluster.slug == "prod"))
    with pytest.raises(ExceptionGroup):
        observe(FULL)
    assert Alert.objects.get().cluster_name == "prod"


def test_firing_alert_links_to_its_section_of_the_guide(observe, as_root) -> None:
    observe(FULL)
    assert select(as_root.get(reverse("alerts")), "a[href='/guides/alerts#database-full']")


def test_silenced_alert_is_sent_when_the_silence_expires(observe, recipient, as_root) -> None:
    hook = recipient()
    as_root.post(reverse("silence"), {"target": "cluster-prod", "hours": 4})
    observe(DOWN)
    observe(FULL)
    assert not hook.received
    assert states(as_root.get(reverse("alerts"))) == ["silenced", "resolved"]
    Silence.objects.update(ends_at=now())
    deliver()
    assert hook.values("kind", "state") == [("database-full", "firing")]


def test_silence_of_one_alert_lets_its_resolution_and_others_pass(observe, recipient, as_root):
    hook = recipient()
    observe(DOWN)
    as_root.post(reverse("silence"), {"target": f"alert-{Alert.objects.get().pk}", "hours": 1})
    observe(FULL)
    observe(DOWN)
    assert sorted(hook.values("kind", "state")) == [
        (kind, state)
        for kind in ("database-full", "member-down")
        for state in ("firing", "resolved")
    ]
    as_root.post(reverse("end_silence"), {"id": Silence.objects.get().pk})
    deliver()
    assert hook.values("kind", "state")[4:] == [("member-down", "firing")]
    assert [row.action for row in AuditRow.objects.all()] == ["end silence", "silence alerts"]


def test_silence_of_one_member_lets_alerts_about_another_pass(observe, recipient, as_root) -> None:
    observe(DOWN)
    as_root.post(reverse("silence"), {"target": f"alert-{Alert.objects.get().pk}", "hours": 1})
    hook = recipient()
    deliver()
    observe(health_of([responding(1), silent(2), responding(3)]))
    assert hook.values("title", "state") == [("m2 is down", "firing")]


def test_link_to_silence_a_resolved_alert_offers_no_other_target(prod, as_root) -> None:
    assert as_root.get(reverse("silence"), {"target": "alert-1"}).status_code == 302


def test_roles_limit_seeing_and_silencing_alerts(observe, prod) -> None:
    observe(FULL)
    operator = browser_of(make_account("olga", prod, Role.OPERATOR))
    fields = {"target": "cluster-prod", "hours": 1}
    assert errors(operator.post(reverse("silence"), fields | {"hours": -1})) == {"hours"}
    assert operator.post(reverse("silence"), fields).status_code == 302
    for account, sees in (
        (make_account("vera", prod, Role.VIEWER), True),
        (make_account("x"), False),
    ):
        browser = browser_of(account)
        assert bool(select(browser.get(reverse("alerts")), "table.alerts")) == sees
        assert browser.post(reverse("silence"), fields).status_code == 422
        assert (
            browser.post(reverse("end_silence"), {"id": Silence.objects.get().pk}).status_code
            == 403
        )


def shown_problems(browser: Browser, cluster: Cluster) -> list[bool]:
    """Whether the overview, Maintenance and the cluster list link to the alerts."""
    alerts = reverse("cluster_alerts", args=[cluster.slug])
    link = f":is(.banner, .sentence, .health) a[href='{alerts}']"
    urls = (
        reverse("overview", args=[cluster.slug]),
        reverse("maintenance", args=[cluster.slug]),
    )
    return [bool(select(browser.get(url), link)) for url in (*urls, reverse("clusters"))]


@pytest.mark.also_on_etcd
def test_failed_and_overdue_backups_alert_until_one_succeeds(
    cluster, as_admin, settings, tmp_path, monkeypatch
) -> None:
    monkeypatch.setattr(runner, "launch", lambda job: SnapshotJob(job).run())
    settings.SNAPSHOT_DIR = tmp_path / "snapshots"
    snapshot_directory.prepare(cluster)
    SnapshotSchedule.objects.create(cluster=cluster, is_on=True)
    check_backups()
    assert not firing() and not any(shown_problems(as_admin, cluster))
    settings.SNAPSHOT_DIR.rename(tmp_path / "unmounted")
    settings.SNAPSHOT_DIR.write_text("not a directory")
    start_snapshot(cluster, None, is_scheduled=True)
    check_backups()
    assert firing() == {"backup-failed"} and all(shown_problems(as_admin, cluster))
    assert cluster.snapshots.get().state == "failed"
    assert "Healthy" not in texts(as_admin.get(reverse("alerts")), ".cluster-menu")[0]
    SnapshotSchedule.objects.update(changed_at=now() - timedelta(hours=1))
    for _ in range(CHECKS_MIN):
        check_backups()
    assert firing() >= {"backup-failed", "backup-overdue"}
    settings.SNAPSHOT_DIR.unlink()
    as_admin.post(reverse("new_snapshot_directory", args=[cluster.slug]))
    start_snapshot(cluster, None, is_scheduled=True)
    for _ in range(CHECKS_MIN):
        check_backups()
    assert not any(shown_problems(as_admin, cluster))


def test_health_alerts_do_not_read_the_backups_storage(observe, prod, monkeypatch) -> None:
    ContinuousBackup.objects.create(cluster=prod, is_on=True)
    monkeypatch.setattr(
        continuous_backup, "catalogs", lambda cluster: pytest.fail("the storage was read")
    )
    observe(FULL)
    assert firing()


def test_unreadable_backup_is_overdue_only_after_the_allowed_lag(prod, monkeypatch) -> None:
    def fail(cluster: Cluster) -> None:
        raise OSError("the storage doesn't respond")

    def checked() -> set[str]:
        for _ in range(CHECKS_MIN):
            check_backups()
        return firing()

    ContinuousBackup.objects.create(cluster=prod, is_on=True)
    ContinuousBackup.objects.update(changed_at=now() - timedelta(days=1))
    monkeypatch.setattr(continuous_backup, "catalogs", fail)
    assert checked() == {"backup-failed"}
    Alert.objects.update(started_at=now() - LAG_MAX)
    assert checked() == {"backup-failed", "backup-overdue"}
    Alert.objects.update(started_at=now())
    assert "backup-overdue" in checked(), "a new failure doesn't resolve a known lag"


def test_stalled_background_work_alerts(cluster, as_admin, recipient) -> None:
    hook = recipient()
    Heartbeat.objects.create(task="scheduler", due_at=now() - timedelta(hours=1))
    assert all(shown_problems(as_admin, cluster)), "even if no task stores the alert"
    for _ in range(CHECKS_MIN):
        assert not firing(), "the clock may just have been set forwards"
        check_console()
    deliver()
    Heartbeat.objects.update(due_at=now())  # as a restart does
    for _ in range(CHECKS_MIN):
        check_console()
    assert firing(), "the task hasn't succeeded yet"
    Heartbeat.objects.update(succeeded_at=now())
    for _ in range(CHECKS_MIN):
        check_console()
    deliver()
    assert hook.values("cluster", "kind", "state") == [
        (None, "console-stalled", state) for state in ("firing", "resolved")
    ]


@pytest.mark.parametrize("kind", kinds())
def test_real_outage_fires_and_resolves(kind, tmp_path, recipient) -> None:
    hook = recipient(level=2)

    def is_reported(state: str) -> bool:
        sampler.poll(cluster)
        check_clusters()
        deliver()
        return ("quorum-lost", state) in hook.values("kind", "state")

    with running_cluster(kind, tmp_path, 3) as members:
        endpoints = "\n".join(member.client_url for member in members)
        cluster = Cluster.objects.create(slug="three", name="three", endpoints=endpoints)
        sampler.poll(cluster)
        for member in members[1:]:
            member.kill()
        wait_until(lambda: is_reported("firing"), 120, "the alert")
        members[1].start()
        wait_until(lambda: is_reported("resolved"), 120, "its resolution")
        clients.close()


@pytest.mark.parametrize(("scheme", "status"), [("http", 204), ("http", 307), ("json", 307)])
def test_recipient_is_added_tested_and_removed(as_root, scheme, status, caplog) -> None:
    with running_webhook(status) as hook:
        address = hook.url.replace("http", scheme)
        as_root.post(reverse("recipients"), {"name": "On-call", "address": address, "level": 2})
        target = NotificationTarget.objects.get()
        page = as_root.post(reverse("test_recipient"), {"id": target.pk}, follow=True)
    assert len(hook.received) == 1, "redirects aren't followed"
    assert states(page) == ["delivered" if status == 204 else "failed"]
    as_root.post(reverse("remove_recipient"), {"id": target.pk})
    assert not NotificationTarget.objects.exists()
    assert (Delivery.objects.count(), AuditRow.objects.count()) == (1, 3)
    stored = [target.address_encrypted, *Delivery.objects.values(), *AuditRow.objects.values()]
    assert "s3cret" not in f"{page.text}{stored}{caplog.text}"


@pytest.mark.parametrize(
    "address",
    [
        *("nonsense", "file:///etc/passwd", "http://", "http://[::1", "http://127.0.0.1:99999/"),
        *(
            "http://169.254.169.254/latest",
            "http://2852039166/",
            "http://[::ffff:169.254.169.254]/",
        ),
        *("json://169.254.169.254/", "http://169.254.169.254\\@127.0.0.1/"),
        "gotify://169.254.169.254/token",
        "slack://T1/B2/C3?%74emplate=/etc/passwd",
    ],
)
def test_invalid_or_dangerous_address_is_rejected(as_root, address) -> None:
    response = as_root.post(reverse("recipients"), {"name": "x", "address": address, "level": 1})
    assert (response.status_code, errors(response)) == (422, {"address"})


def test_webhook_url_of_a_known_service_gets_that_format(monkeypatch) -> None:
    monkeypatch.setattr("socket.getaddrinfo", lambda *args, **options: [])
    assert senders.describe("https://hooks.slack.com/services/T1/B2/C3") == "Slack"
    assert senders.describe("https://example.com/notify/keydeck") == "Webhook"


def backup_alerts(later: timedelta) -> set[str]:
    with clock_ahead(later):
        for _ in range(CHECKS_MIN):
            check_backups()
    return firing()


@pytest.fixture
def saved(prod: Cluster, settings, tmp_path, monkeypatch) -> dict[str, str]:
    """The fields of a snapshot whose file exists, and counts as intact."""
    settings.SNAPSHOT_DIR = tmp_path
    snapshot_directory.prepare(prod)
    (tmp_path / "saved.db").touch()
    monkeypatch.setattr(saved_snapshots, "verify_if_due", lambda row, days: None)
    return {"state": Snapshot.State.VERIFIED, "file": "saved.db"}


def test_backup_becomes_overdue_although_its_schedule_and_snapshot_are_in_the_future(
    prod, saved
) -> None:
    with clock_ahead(YEARS):
        SnapshotSchedule.objects.create(cluster=prod, is_on=True)
        Snapshot.objects.create(cluster=prod, **saved)
    assert not backup_alerts(timedelta())
    assert backup_alerts(timedelta(hours=1)) == {"backup-overdue"}


def test_snapshot_from_a_slightly_faster_clock_is_not_overdue(prod, saved) -> None:
    with clock_ahead(timedelta(days=-9)):
        SnapshotSchedule.objects.create(cluster=prod, is_on=True)
    with clock_ahead(timedelta(seconds=5)):
        Snapshot.objects.create(cluster=prod, **saved)
    assert not backup_alerts(timedelta())


def test_backup_that_became_unreadable_in_the_future_is_overdue(prod, monkeypatch) -> None:
    def fail(cluster: Cluster) -> None:
        raise OSError("the storage doesn't respond")

    monkeypatch.setattr(continuous_backup, "catalogs", fail)
    with clock_ahead(YEARS):
        ContinuousBackup.objects.create(cluster=prod, is_on=True)
    assert backup_alerts(YEARS) == {"backup-failed"}
    assert backup_alerts(timedelta()) == {"backup-failed", "backup-overdue"}


@pytest.mark.parametrize(("error", "attempts"), [(YEARS, 2), (timedelta(seconds=5), 1)])
def test_retry_is_due_after_the_clock_was_set_back_by_more_than_seconds(
    observe, recipient, error, attempts
) -> None:
    hook = recipient(503, 200)
    with clock_ahead(error):
        observe(FULL)
    deliver()
    assert len(hook.received) == attempts


def test_message_from_the_future_is_repeated_when_its_alert_changes_back(
    observe, recipient
) -> None:
    hook = recipient()
    with clock_ahead(YEARS):
        observe(FULL)
    for title in ("Another title", Alert.objects.get().title):
        Alert.objects.update(title=title)
        deliver()
    assert len(hook.received) == 3


def test_silence_from_the_future_ends_and_the_longest_silence_stays(prod, observe) -> None:
    for error, title in ((YEARS, "wrong"), (timedelta(seconds=5), "longest")):
        with clock_ahead(error):
            ends_at = now() + timedelta(hours=max(DURATIONS))
            Silence.objects.create(cluster=prod, title=title, ends_at=ends_at)
    observe(HEALTHY)
    assert [silence.title for silence in Silence.active()] == ["longest"]


@pytest.mark.parametrize("error", [-YEARS, YEARS], ids=["behind", "ahead"])
def test_silence_applies_again_after_the_clock_was_wrong(prod, observe, error) -> None:
    silence = Silence.objects.create(cluster=prod, ends_at=now() + timedelta(hours=1))
    with clock_ahead(error):
        observe(HEALTHY)
    assert Silence.active() == [silence]


def test_pending_messages_are_sent_after_the_clock_was_ahead(observe, recipient) -> None:
    hook = recipient(503, 503, 200)
    observe(FULL)
    observe(HEALTHY)
    with clock_ahead(YEARS):
        observe(HEALTHY)
    deliver()
    assert hook.values("state")[2:] == [("firing",), ("resolved",)]
    with clock_ahead(YEARS):
        observe(HEALTHY)
    assert not Alert.objects.exists(), "an old alert is deleted once its messages are sent"
