"""The cluster list, the start page and the recovery page."""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta

import pytest
from django.urls import reverse
from django.utils.timezone import now

from console.cluster_api import Reader
from console.domain.backups.archive import Archive
from console.domain.roles import Role
from console.models import Cluster, Snapshot
from console.monitoring.sampler import sampler
from console.monitoring.summary import summaries
from kvserver.admin.health.observer import certificate_end
from kvserver.client import ClientConfig, Endpoint
from kvserver.testing.ports import free_ports
from tests.console.support.accounts import browser_of, make_account
from tests.console.support.clock import YEARS, clock_ahead
from tests.console.support.health import clear_sampler_cache, health, member
from tests.console.support.pages import plain, select, states
from tests.support.members.observations import health_of, silent

pytestmark = pytest.mark.integration


@pytest.fixture(autouse=True)
def empty_sampler_cache() -> None:
    clear_sampler_cache()


@pytest.fixture
def dead(cluster: Cluster) -> Cluster:
    [port] = free_ports(1)
    return Cluster.objects.create(
        slug="dead", name="dead", endpoints=f"http://127.0.0.1:{port}", colour="red"
    )


def test_cluster_list_shows_the_least_healthy_cluster_first(
    cluster: Cluster, dead: Cluster
) -> None:
    Snapshot.objects.create(cluster=cluster, state=Snapshot.State.VERIFIED, taken_at=now())
    text = plain(browser_of(make_account("root")).get(reverse("clusters")).text)
    assert text.index("No response.") < text.index("Healthy.")
    assert "View members" in text
    assert "1 of 1 up" in text
    assert "just now" in text


def test_cluster_list_shows_only_clusters_that_the_account_has_a_role_on(
    cluster: Cluster, dead: Cluster
) -> None:
    browser = browser_of(make_account("vera", cluster, Role.VIEWER))
    text = browser.get(reverse("clusters")).text
    assert reverse("overview", args=["one"]) in text
    assert "dead" not in text


def test_start_page_is_the_cluster_list_only_with_several_clusters(cluster: Cluster) -> None:
    browser = browser_of(make_account("root"))
    assert browser.get("/").headers["Location"] == reverse("overview", args=["one"])
    Cluster.objects.create(slug="two", name="two", endpoints="http://127.0.0.1:1")
    assert browser.get("/").headers["Location"] == reverse("clusters")


def test_disaster_recovery_page_shows_restore_commands_only_on_request(dead: Cluster) -> None:
    browser, url = browser_of(make_account("root")), reverse("recovery", args=["dead"])
    text = plain(browser.get(url).text)
    assert "1. Bring members back" in text
    assert "snapshot restore" not in text
    assert "kvutl snapshot restore" in plain(browser.get(f"{url}?restore").text)


def test_recovery_page_says_that_a_healthy_cluster_needs_no_recovery(cluster: Cluster) -> None:
    text = browser_of(make_account("root")).get(reverse("recovery", args=["one"])).text
    assert "has-quorum" in states(text)


def test_unreachable_endpoint_has_no_certificate_expiry() -> None:
    [port] = free_ports(1)
    endpoint = Endpoint("127.0.0.1", port, is_tls=True)
    assert certificate_end(ClientConfig((endpoint,)), endpoint, 30) is None


def test_leader_of_an_unreachable_cluster_is_unknown(dead: Cluster) -> None:
    sampler.poll(dead)
    page = browser_of(make_account("root")).get(reverse("clusters"))
    assert select(page, "[data-colour=red] [data-label=Leader] .muted")


def test_menu_does_not_show_an_old_health_check_as_current(cluster: Cluster, monkeypatch) -> None:
    browser = browser_of(make_account("root"))
    sampler.poll(cluster)
    assert not select(browser.get(reverse("accounts")), ".cluster-menu .dot.muted")
    monkeypatch.setattr("console.monitoring.sampler.POLL_AGE_MAX", timedelta())
    assert select(browser.get(reverse("accounts")), ".cluster-menu .dot.muted")


@pytest.mark.parametrize("stored_user", ["monitor", ""])
def test_cluster_is_not_checked_anonymously_before_the_etcd_sign_in(
    cluster: Cluster, monkeypatch, stored_user: str
) -> None:
    cluster.asks_sign_in, cluster.etcd_user = True, stored_user
    cluster.save()
    users: list[str] = []

    def healthy(reader: Reader, *events):
        users.append(reader.cluster.user_name)
        return health(replace(member(1), reached_at=cluster.endpoint_list[0]))

    monkeypatch.setattr(Reader, "health", healthy)
    page = browser_of(make_account("root")).get(reverse("clusters"))
    assert users == [stored_user] * bool(stored_user)
    assert bool(select(page, ".cluster-menu .dot.ok")) == bool(stored_user)
    assert bool(select(page, "#all-clusters a[href$='/sign-in']")) != bool(stored_user)


@pytest.mark.parametrize("is_admin", [False, True])
def test_recovery_opens_without_an_etcd_sign_in_and_warns_of_a_newer_backup(
    dead: Cluster, monkeypatch, is_admin: bool
) -> None:
    dead.asks_sign_in, dead.etcd_user = True, "monitor"
    dead.save()
    for revision in (731, 20):
        Snapshot.objects.create(
            cluster=dead, state=Snapshot.State.VERIFIED, revision=revision, taken_at=now()
        )
    users: list[str] = []

    def down(reader: Reader, *events):
        users.append(reader.cluster.user_name)
        return health_of([silent(1)])

    monkeypatch.setattr(Reader, "health", down)
    monkeypatch.setattr(Archive, "has", lambda archive, file: True)
    account = make_account("root") if is_admin else make_account("olga", dead, Role.OPERATOR)
    browser = browser_of(account)
    page = browser.get(reverse("recovery", args=[dead.slug]), {"restore": "all"})
    assert (page.status_code, users) == (200, ["monitor"])
    assert "higher-backup" in states(page) and "newest verified backup" in page.text
    assert browser.get(reverse("snapshots", args=[dead.slug])).status_code == 302


def test_snapshot_from_the_future_is_not_shown_as_the_newest(dead: Cluster, monkeypatch) -> None:
    for offset in (YEARS, timedelta(days=-3)):
        with clock_ahead(offset):
            newest = Snapshot.objects.create(cluster=dead, state=Snapshot.State.VERIFIED)
    monkeypatch.setattr(Archive, "has", lambda archive, file: True)
    monkeypatch.setattr(Reader, "health", lambda reader, *events: health_of([silent(1)]))
    browser = browser_of(make_account("root"))
    assert browser.get(reverse("recovery", args=[dead.slug])).context["backup"] == newest
    assert [summary.backup_at for summary in summaries([dead])] == [newest.taken_at]
