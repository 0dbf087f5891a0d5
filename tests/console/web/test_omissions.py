"""A page with more items than it shows says what it omits."""

from __future__ import annotations

from datetime import timedelta

import pytest
from django.urls import reverse
from django.utils.timezone import now

from console.models import AuditRow, Cluster, Job, LeaderChange
from kvserver.admin.clients_service import list_clients
from kvserver.proto import rpc_pb2
from kvserver.rpc.services.clients import WATCHES_MAX
from tests.console.support.pages import numbers, select, text_of, texts
from tests.console.support.store import CALL_SECONDS_MAX
from tests.support import grpc_stubs
from tests.tools.cli.calling import call

pytestmark = pytest.mark.integration


def omitted(page) -> list[int]:
    return numbers(text_of(page, "[data-incomplete]"))


def add_resolved_alerts(cluster: Cluster, count: int) -> None:
    for number in range(count):
        at = now() - timedelta(minutes=10 * number + 5)
        times = {"started_at": at, "fired_at": at, "resolved_at": at}
        cluster.alerts.create(key=f"{number}", title=f"alert-{number}", severity=1, **times)


@pytest.mark.parametrize(("route", "count"), [("overview", 47), ("cluster_alerts", 2)])
def test_older_alerts_are_counted(as_admin, cluster, route, count) -> None:
    add_resolved_alerts(cluster, 52)
    assert omitted(as_admin.get(reverse(route, args=["one"]))) == [count]


def test_older_jobs_are_counted(as_admin, cluster) -> None:
    for _ in range(10):
        Job.objects.create(
            cluster=cluster, kind=Job.Kind.SIZES, state=Job.State.DONE, heartbeat_at=now()
        )
    assert omitted(as_admin.get(reverse("maintenance", args=["one"]))) == [2]


@pytest.mark.parametrize("kind", ["alerts", "maintenance actions", "leader changes"])
def test_charts_lead_to_the_events_that_they_omit(as_admin, cluster, monkeypatch, kind) -> None:
    monkeypatch.setattr("console.pages.charts.events.EVENTS_MAX", 2)
    add_resolved_alerts(cluster, 3 if kind == "alerts" else 0)
    for number in range(3):
        at = now() - timedelta(minutes=10 * number + 5)
        if kind == "leader changes":
            fields = {"before": "m", "after": f"m-{number}", "term": 9 - number}
            LeaderChange.objects.create(cluster=cluster, second=int(at.timestamp()), **fields)
        elif kind == "maintenance actions":
            row = AuditRow.objects.create(cluster=cluster, action="compact", target=f"r-{number}")
            AuditRow.objects.filter(pk=row.pk).update(at=at)
    page = as_admin.get(reverse("over_time", args=["one"]))
    assert kind in text_of(page, "[data-incomplete]")
    assert "-2" not in " ".join(texts(page, ".marks li > :last-child"))
    earlier = as_admin.get(select(page, ".marks a")[0]["href"])
    assert "-2" in " ".join(texts(earlier, ".marks li > :last-child"))


def test_client_with_too_many_watches_says_how_many_are_omitted(as_admin, server, prefix) -> None:
    request = rpc_pb2.WatchRequest(create_request=rpc_pb2.WatchCreateRequest(key=prefix))
    count = WATCHES_MAX + 3
    with server.channel() as channel:
        responses = grpc_stubs.WatchStub(channel).Watch(iter([request] * count))
        assert all(next(responses).created for _ in range(count))
        with server.client() as client:
            connected = list_clients(client, CALL_SECONDS_MAX).items
        [address] = (one.address for one in connected if one.watch_count == count)
        assert omitted(as_admin.get(reverse("clients", args=["one"]), {"address": address})) == [3]
        result = call(f"--endpoints={server.client_url}", "clients", "list", address)
        assert result.out.endswith("and 3 more\n")


def test_audit_menu_counts_the_accounts_that_it_omits(as_admin, monkeypatch) -> None:
    monkeypatch.setattr("console.pages.audit.forms.CHOICES_MAX", 2)
    AuditRow.objects.all().delete()
    for name in "abcde":
        AuditRow.objects.create(account_name=name, action="put")
    assert omitted(as_admin.get(reverse("audit"))) == [3]


def test_palette_leads_to_the_users_that_it_omits(as_admin, monkeypatch) -> None:
    names = [f"app-{number}" for number in range(6)]
    monkeypatch.setattr("console.cluster_api.auth.user_names", lambda reader: names)
    page = as_admin.get(reverse("palette_keys", args=["one"]), {"q": "app-"})
    assert numbers(text_of(page, "a[href='/c/one/users?q=app-']")) == [6]
