"""The overview and other pages with healthy, stopped and unreachable members."""

from __future__ import annotations

import os
import re
import signal
import threading
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace

import grpc
import pytest
from django.test import Client as Browser
from django.urls import reverse
from django.utils.timezone import now

from console.cluster_api import maintenance
from console.cluster_api import reader as reading
from console.cluster_api.client_pool import clients
from console.cluster_api.maintenance import COMPARISON_SECONDS_MAX
from console.cluster_api.reader import STATUS_SECONDS
from console.domain.roles import Role
from console.models import Alert, AuditRow, Cluster
from console.monitoring import sampler as sampling
from console.monitoring.sampler import Sampler
from kvserver.admin.health.observer import Observer
from kvserver.client.transport import Transport
from kvserver.testing.ports import free_ports
from tests.console.support.accounts import browser_of, make_account
from tests.console.support.health import clear_sampler_cache
from tests.console.support.leader import make_leader, wait_until_in_sync
from tests.console.support.pages import cell, plain, select, text_of, texts
from tests.console.support.store import CALL_SECONDS_MAX
from tests.support.members.clusters import ClusterMember, running_cluster
from tests.support.members.observations import health_of, responding
from tests.support.members.servers import ServerProcess, freeze, kinds, wait_until

pytestmark = [pytest.mark.integration, pytest.mark.also_on_etcd]


def test_overview_shows_a_healthy_single_member_cluster(as_viewer, store) -> None:
    text = as_viewer.get(reverse("overview", args=["one"])).text
    assert "1 of 1 healthy" in plain(text)
    assert "Leader m0 Term" in plain(text) and "Leader m0, term" not in plain(text)
    assert "Alarms None" in plain(text) and "No alarms" not in plain(text)


def test_overview_lists_alerts_and_the_sidebar_counts_those_that_fire(as_viewer, cluster) -> None:
    other = Cluster.objects.create(slug="other", name="other", endpoints=cluster.endpoints)
    for kind, target, times in (
        ("firing", cluster, {"fired_at": now()}),
        ("past", cluster, {"fired_at": now(), "resolved_at": now()}),
        ("pending", cluster, {}),
        ("foreign", other, {"fired_at": now()}),
    ):
        Alert.objects.create(
            key=kind, kind=kind, cluster=target, scope=target.pk, severity=1, **times
        )
    page = as_viewer.get(reverse("overview", args=["one"]))
    assert [row["data-kind"] for row in select(page, "#incidents li")] == ["firing", "past"]
    assert text_of(page, "#firing-count") == "1 firing"


def test_sidebar_has_at_most_twelve_entries_and_begins_with_the_overview(as_admin) -> None:
    entries = texts(as_admin.get(reverse("alerts")), ".sidebar a")
    assert entries[0] == "Overview" and len(entries) <= 12


def test_revision_is_read_from_status_and_not_from_the_member_list(as_viewer, store, prefix):
    revision = store.put(prefix, b"v")
    text = as_viewer.get(reverse("overview_live", args=["one"])).text
    assert revision > 0
    assert cell(text, "Revision") == [str(revision)]


def test_overview_shows_the_full_member_id_in_hexadecimal(as_viewer, store) -> None:
    from kvserver.proto import rpc_pb2

    response = store.client.read(
        lambda s: s.cluster.MemberList, rpc_pb2.MemberListRequest(), CALL_SECONDS_MAX
    )
    text = as_viewer.get(reverse("overview", args=["one"])).text
    assert select(text, f"#member-{response.members[0].ID:x}")


def test_overview_poll_returns_only_the_updating_part_of_the_page(as_viewer) -> None:
    page = as_viewer.get(reverse("overview", args=["one"])).text
    part = as_viewer.get(reverse("overview_live", args=["one"])).text
    assert 'id="health-sentence"' in part
    assert "<html" not in part
    assert re.findall(r'id="([^"]*)"', part) == [
        name for name in re.findall(r'id="([^"]*)"', page) if f'id="{name}"' in part
    ]


def test_failed_first_endpoint_is_skipped(cluster: Cluster, server: ServerProcess, prefix) -> None:
    """Pages can still read and write through the second endpoint."""
    [dead] = free_ports(1)
    cluster.endpoints = f"http://127.0.0.1:{dead}\n{server.client_url}"
    cluster.save()
    browser = browser_of(make_account("eddie", cluster, Role.EDITOR))
    assert "1 of 1 healthy" in browser.get(reverse("overview", args=["one"])).text
    assert browser.get(reverse("keys", args=["one"])).status_code == 200
    fields = {"key": prefix.decode(), "value": "v"}
    assert browser.post(reverse("new_key", args=["one"]), fields).status_code == 302


@pytest.fixture
def dead_cluster(db) -> Cluster:
    first, second = free_ports(2)
    endpoints = f"http://127.0.0.1:{first}\nhttp://127.0.0.1:{second}"
    return Cluster.objects.create(slug="dead", name="dead", endpoints=endpoints)


def test_overview_explains_that_the_cluster_is_unreachable(dead_cluster: Cluster) -> None:
    browser = browser_of(make_account("eddie", dead_cluster, Role.EDITOR))
    overview = browser.get(reverse("overview", args=["dead"]))
    assert overview.status_code == 200
    assert "no-response" in overview.text
    assert cell(overview.text, "Member") == dead_cluster.endpoint_list
    keys = browser.get(reverse("keys", args=["dead"]))
    assert keys.status_code == 503
    assert "connection refused" in keys.text and "ipv4:" not in keys.text
    assert "Reading a page of 100 keys" in keys.text
    assert ">Retry<" in keys.text


def test_write_without_a_connection_is_reported_as_not_applied(dead_cluster) -> None:
    browser = browser_of(make_account("eddie", dead_cluster, Role.EDITOR))
    response = browser.post(reverse("new_key", args=["dead"]), {"key": "k", "value": "v"})
    assert response.status_code == 503
    assert "Nothing was changed." in response.text
    assert AuditRow.objects.get().outcome == "failed"


@pytest.fixture(scope="module", params=kinds("3.4"))
def three(request, tmp_path_factory) -> Iterator[list[ServerProcess]]:
    with running_cluster(request.param, tmp_path_factory.mktemp("three"), size=3) as servers:
        yield servers
        clients.close()


def three_browser(three: list[ServerProcess]) -> Browser:
    endpoints = "\n".join(server.client_url for server in three)
    cluster = Cluster.objects.create(slug="three", name="three", endpoints=endpoints)
    return browser_of(make_account("vera", cluster, Role.VIEWER))


def test_overview_shows_every_member_as_members_fail(db, three: list[ServerProcess]) -> None:
    make_leader(three, three[0])  # the killed member must not be the leader
    browser = three_browser(three)
    text = browser.get(reverse("overview", args=["three"])).text
    assert "3 of 3 healthy" in plain(text)
    assert cell(text, "Applied lag") == ["0", "0", "0"]
    three[2].kill()
    clear_sampler_cache()
    text = browser.get(reverse("overview", args=["three"])).text
    assert "2 of 3 healthy" in plain(text)
    assert "member-down" in text
    states = dict(zip(cell(text, "Member"), cell(text, "State"), strict=True))
    [dead] = [state for name, state in states.items() if name.startswith("m2")]
    assert dead == "Down"
    three[1].kill()
    live = reverse("overview_live", args=["three"])
    wait_until(lambda: "quorum-lost" in browser.get(live).text, 120, "the quorum is lost")
    for server in three[1:]:
        server.spawn()
    wait_until_in_sync(three)


DATA_PAGES = (
    "keys?prefix=/app/",
    "key?key=/app/a",
    "keys/search?q=a",
    "key/history?key=/app/a",
    "history",
    "history?show=deleted",
    "revision/2",
    "watch",
    "leases",
    "key/edit?key=/app/a",
    "keys/delete?prefix=/app/",
    "keys/restore-previous?start=/app/&end=/app0&revision={revision}",
    "keys/export?prefix=/app/",
    "go?q=/app/",
)


@pytest.fixture
def production_timeouts(long_timeouts, monkeypatch) -> None:
    """Use the production timeouts for detecting a stopped member."""
    monkeypatch.setattr(reading, "STATUS_SECONDS", STATUS_SECONDS)
    monkeypatch.setattr(maintenance, "COMPARISON_SECONDS_MAX", COMPARISON_SECONDS_MAX)


@pytest.mark.usefixtures("production_timeouts")
@pytest.mark.parametrize("number", [0, 1, 2])
def test_stopped_member_does_not_delay_pages(
    db, three: list[ServerProcess], number: int, monkeypatch
) -> None:
    """After SIGSTOP, a member's connections stay open but it doesn't respond. One case stops the
    leader."""
    monkeypatch.setattr("console.cluster_api.reader.READ_SECONDS", 60.0)
    ends: list[grpc.StatusCode] = []
    begin = Transport.start_call

    def record(transport, endpoint, method, request, seconds, *rest, **named):
        call = begin(transport, endpoint, method, request, seconds, *rest, **named)
        if seconds > STATUS_SECONDS:  # the short polls find the stopped member by timing out
            call.add_done_callback(lambda ended: ends.append(ended.code()))
        return call

    monkeypatch.setattr(Transport, "start_call", record)
    wait_until_in_sync(three)  # the member stopped by the previous case is back
    endpoints = "\n".join(server.client_url for server in (*three[number:], *three[:number]))
    cluster = Cluster.objects.create(slug="three", name="three", endpoints=endpoints)
    browser = browser_of(make_account("eddie", cluster, Role.EDITOR))
    with closing(ClusterMember(three[0])) as member:
        revision = member.put(b"/app/a", b"v")  # is repeated after an election
    assert browser.get("/c/three/keys").status_code == 200  # connects to all members
    process = three[number].process
    assert process
    freeze(process.pid)
    try:
        for page in DATA_PAGES:
            response = browser.get(f"/c/three/{page.format(revision=revision)}", follow=True)
            assert response.status_code == 200, page
            if response.streaming:
                assert b"/app/a" in b"".join(response.streaming_content)
        assert grpc.StatusCode.DEADLINE_EXCEEDED not in ends
    finally:
        os.kill(process.pid, signal.SIGCONT)
        clients.close()


def test_data_pages_explain_that_the_cluster_is_unreachable(dead_cluster: Cluster) -> None:
    browser = browser_of(make_account("eddie", dead_cluster, Role.EDITOR))
    for page in DATA_PAGES:
        response = browser.get(f"/c/dead/{page.format(revision=2)}")
        text = plain(response.text)
        is_found = response.status_code == 503 and "t responding" in text
        # The palette works without the cluster.
        assert is_found or page.startswith("go"), page


OPERATIONS_PAGES = (
    "overview",
    "overview_live",
    "over_time",
    "add_member",
    "maintenance",
    "maintenance_live",
    "hashes",
    "compare_key",
    "sizes",
    "snapshots",
    "users",
    "roles",
    "permissions",
    "own_access",
    "key_access",
    "enable_auth",
)
QUERY_BY_PAGE = {"add_member": "?peer_urls=http://h:1"}
QUERY_BY_PAGE |= {
    "hashes": "?start=1",
    "compare_key": "?key=/app/a",
    "key_access": "?key=/app/a",
}
WITH_ROWS = {"maintenance", "maintenance_live", "overview_live"}


def operations_page(browser: Browser, name: str, slug: str):
    clear_sampler_cache()
    return browser.get(reverse(name, args=[slug]) + QUERY_BY_PAGE.get(name, ""))


@pytest.mark.usefixtures("production_timeouts")
def test_only_the_first_page_load_waits_for_a_stopped_member_to_time_out(
    db, three: list[ServerProcess], monkeypatch
) -> None:
    """Only the first page waits for the timeout. Later pages show the last known status."""
    monkeypatch.setattr("console.cluster_api.reader.READ_SECONDS", 60.0)
    waits: list[str] = []
    request_statuses = Observer._request_statuses

    def record(self, endpoints, seconds):
        results = request_statuses(self, endpoints, seconds)
        # A request that ran into its deadline has gRPC's message; one that wasn't awaited has none.
        waits.extend(
            str(result.endpoint)
            for result in results
            if result.failure and result.failure.message == "Deadline Exceeded"
        )
        return results

    monkeypatch.setattr(Observer, "_request_statuses", record)
    make_leader(three, three[0])  # the stopped member must not be the leader
    three_browser(three)
    browser = browser_of(make_account("root"))
    assert "3 of 3 healthy" in operations_page(browser, "overview", "three").text
    process = three[2].process
    assert process
    freeze(process.pid)
    try:
        waits.clear()
        for name in OPERATIONS_PAGES:
            response = operations_page(browser, name, "three")
            assert response.status_code == 200, name
            if name in WITH_ROWS:
                assert re.search("member-(unreachable|down)", response.text), name
        assert waits in ([], [str(three[2].client_endpoint)])  # connecting may time out first
    finally:
        os.kill(process.pid, signal.SIGCONT)
        clients.close()


def test_operations_pages_explain_that_the_cluster_is_unreachable(dead_cluster: Cluster) -> None:
    browser = browser_of(make_account("root"))
    for name in OPERATIONS_PAGES:
        response = operations_page(browser, name, "dead")
        text = plain(response.text)
        is_explained = any(
            w in text
            for w in (
                "does not respond",
                "isn't responding",
                "does not answer",
                "No member",
                "No voting member",
                "not responding",
            )
        )
        is_explained = is_explained or "not met: There is no leader" in text
        needs_no_cluster = name in {"over_time", "sizes"}  # these show only stored data
        assert response.status_code in {200, 503}, name
        assert is_explained or needs_no_cluster, (name, text[-500:])


def test_missing_leader_is_reported_at_once(as_admin, monkeypatch) -> None:
    """Requests that need a quorum would otherwise wait until their deadline."""
    original_take = sampling.Sampler._take

    def leaderless(*arguments):
        found = original_take(*arguments)
        return replace(found, health=health_of([responding(1, leader_id=0)]))

    monkeypatch.setattr(sampling.Sampler, "_take", leaderless)
    for name in ("users", "roles", "permissions", "own_access"):
        response = operations_page(as_admin, name, "one")
        assert response.status_code == 503, name
        assert "The cluster has no leader" in response.text


def test_concurrent_pages_share_one_cluster_status_poll(cluster: Cluster, monkeypatch) -> None:
    from console.monitoring import sampler as module

    calls = []
    monkeypatch.setattr(
        module.Reader, "health", lambda self, *events: calls.append(1) or health_of([])
    )
    sampler = Sampler()
    for _ in range(20):
        sampler.poll(cluster)
    assert len(calls) == 1
    cluster.save()  # editing the connection invalidates the cache
    sampler.poll(cluster)
    assert len(calls) == 2


def test_overview_shows_the_alarms_of_the_status_response(as_viewer, store) -> None:
    """Status includes the alarms, and an Alarm request would write to the Raft log
    (spec/maintenance.md §3)."""
    from kvserver.proto import rpc_pb2

    def alarm(action: int) -> None:
        request = rpc_pb2.AlarmRequest(action=action, memberID=77, alarm=rpc_pb2.NOSPACE)
        store.client.write(lambda s: s.maintenance.Alarm, request, CALL_SECONDS_MAX)

    alarm(rpc_pb2.AlarmRequest.ACTIVATE)
    try:
        clear_sampler_cache()
        text = as_viewer.get(reverse("overview", args=["one"])).text
    finally:
        alarm(rpc_pb2.AlarmRequest.DEACTIVATE)
    assert "NOSPACE on 4d: writes are refused" in plain(text)


def test_overview_shows_placeholders_while_members_are_slow(
    as_viewer, cluster, monkeypatch
) -> None:
    may_respond = threading.Event()
    original_health = sampling.Reader.health
    monkeypatch.setattr(
        sampling.Reader,
        "health",
        lambda self, *events: may_respond.wait(60) and original_health(self, *events),
    )
    monkeypatch.setattr("console.pages.overview.views.WAIT_SECONDS", 0.01)
    sampling.sampler.forget(cluster)
    try:
        text = as_viewer.get(reverse("overview", args=["one"])).text
    finally:
        may_respond.set()
    assert "Loading the state of the members" in text
    assert cluster.endpoints in text
    assert 'id="state"' in text  # the WebSocket replaces it
    assert "1 of 1 healthy" in as_viewer.get(reverse("overview_live", args=["one"])).text
