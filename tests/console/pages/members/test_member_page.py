"""A member's page, and what the console makes of its metrics."""

from __future__ import annotations

from contextlib import ExitStack
from socket import create_connection
from time import time

import pytest
from django.urls import reverse

from console.cluster_api import Reader, member_metrics
from console.cluster_api.client_pool import clients
from console.domain.alerts import cluster_problems
from console.monitoring.recorder import record
from kvserver.admin.health import latency_checks
from kvserver.proto import rpc_pb2
from tests.console.support.health import clear_sampler_cache
from tests.console.support.pages import select, states, text_of, texts
from tests.support.members.clusters import cluster_of, running_cluster
from tests.support.members.servers import KEYDECK_COMMAND, kinds, wait_until

pytestmark = pytest.mark.integration


@pytest.fixture(autouse=True)
def every_poll_reads_metrics(monkeypatch) -> None:
    monkeypatch.setattr(member_metrics, "INTERVAL_SECONDS", 1e-6)
    monkeypatch.setattr(member_metrics.member_metrics, "_readings", {})
    monkeypatch.setattr(member_metrics.member_metrics, "_attempts", {})
    clear_sampler_cache()


@pytest.fixture
def tolerate_slow_disks() -> None:
    """Replaces the fixture of conftest.py, so that the real limits apply."""


def member_page(browser):
    [link] = select(browser.get(reverse("overview", args=["one"])), "#member-rows a")
    return browser.get(link["href"])


@pytest.mark.also_on_etcd
def test_member_page_charts_the_recorded_metrics(as_viewer, cluster, store, prefix) -> None:
    for age_seconds in (60, 30, 0):
        store.put(prefix, b"v")
        record(cluster, Reader(cluster).health(), int(time()) - age_seconds)
    titles = [title.split()[0] for title in texts(member_page(as_viewer), "figcaption")]
    assert titles == ["Requests", "Request", "Disk", "CPU", "Memory", "Watchers"]  # no peers
    sample = cluster.samples.latest("second")
    assert sample.requests_per_second > 0 and sample.memory_bytes > 2**20


@pytest.mark.parametrize("metrics", ["basic", "extensive"])
@pytest.mark.parametrize("kind", kinds("3.4", "3.5", "3.6"))
def test_member_page_has_request_latency_or_names_the_flag(
    as_viewer, cluster, tmp_path, kind: str, metrics: str
) -> None:
    with running_cluster(kind, tmp_path, flags=[f"--metrics={metrics}"]) as [server]:
        cluster.endpoints = server.client_url
        cluster.save()
        with server.client() as client:
            for age_seconds in (30, 0):
                client.put("key", "value")
                record(cluster, Reader(cluster).health(), int(time()) - age_seconds)
        is_reported = metrics == "extensive" or kind in ("keydeck", "etcd")
        assert cluster.samples.filter(read_ms__gt=0, write_ms__gt=0).exists() == is_reported
        assert ("no-latency" in states(member_page(as_viewer))) != is_reported
        clients.close()


def test_member_page_says_why_metrics_are_missing(as_viewer, monkeypatch) -> None:
    def forbidden(*_) -> None:
        raise OSError("HTTP status 403")

    monkeypatch.setattr(member_metrics, "read_member_metrics", forbidden)
    page = member_page(as_viewer)
    assert "/metrics: HTTP status 403" in text_of(page, "[data-state=no-metrics]")
    assert "collecting" not in states(page)


def test_overview_names_the_client_that_calls_wait_for(as_viewer, cluster, tmp_path) -> None:
    with cluster_of(tmp_path, KEYDECK_COMMAND, starts=False) as members, ExitStack() as stack:
        server = members[0].process
        server.flags = [*server.flags, "--memory-budget-bytes=1048576"]
        members.start()
        cluster.endpoints = server.client_url
        cluster.save()
        for _ in range(10):  # frozen uploads, of which the budget admits one at a time
            upload = stack.enter_context(create_connection(("127.0.0.1", server.client_port)))
            upload.sendall(
                b"POST /v3/kv/put HTTP/1.1\r\nContent-Length: 999999\r\n\r\n" + bytes(2000)
            )
        wait_until(lambda: Reader(cluster).health().has_finding("memory-short"), 60, "calls wait")
        page = as_viewer.get(reverse("overview", args=["one"]))
        assert "The client at 127.0.0.1:" in text_of(page, "#verdict")
        clients.close()


def test_overview_names_the_member_whose_commit_hangs(
    as_viewer, cluster, tmp_path, monkeypatch
) -> None:
    with cluster_of(tmp_path, KEYDECK_COMMAND, starts=False) as members:
        server = members[0].process
        server.flags = [*server.flags, "--election-timeout=1500"]
        server.environment = {"GOFAIL_FAILPOINTS": 'beforeCommit=sleep("1h")'}
        members.start()
        cluster.endpoints = server.client_url
        cluster.save()
        monkeypatch.setattr(latency_checks, "HANGING_COMMIT_SECONDS", 0.5)
        wait_until(lambda: Reader(cluster).health().has_finding("commit-hangs"), 60, "a warning")
        page = as_viewer.get(reverse("overview", args=["one"]))
        assert f"A database commit of {server.name}" in text_of(page, "#verdict")
        health = Reader(cluster).health()
        assert [problem.kind for problem in cluster_problems(health)] == ["commit-hangs"]
        assert health.rows[0].member.election_timeout_seconds == 1.5
        clients.close()


def test_hanging_step_of_a_defragmentation_is_reported(cluster, tmp_path, monkeypatch) -> None:
    with cluster_of(tmp_path, KEYDECK_COMMAND, starts=False) as members:
        members[0].process.environment = {"GOFAIL_FAILPOINTS": 'defragBeforeCopy=sleep("1h")'}
        members.start()
        cluster.endpoints = members[0].process.client_url
        cluster.save()
        monkeypatch.setattr(latency_checks, "HANGING_COMMIT_SECONDS", 0.5)
        call = members[0].maintenance.Defragment.future(rpc_pb2.DefragmentRequest())
        wait_until(lambda: Reader(cluster).health().has_finding("commit-hangs"), 60, "a warning")
        assert not call.done()
        clients.close()


def test_overview_names_the_member_with_a_slow_disk(as_viewer, cluster, tmp_path) -> None:
    with cluster_of(tmp_path, KEYDECK_COMMAND, starts=False) as members:
        server = members[0].process
        server.environment = {"GOFAIL_FAILPOINTS": "walBeforeSync=sleep(40)"}
        members.start()
        cluster.endpoints = server.client_url
        cluster.save()
        with server.client() as client:
            for _ in range(4):
                client.put("key", "value")
                health = Reader(cluster).health()
        page = as_viewer.get(reverse("overview", args=["one"]))
        assert f"{server.name} writes slowly" in text_of(page, "#verdict")
        assert text_of(page, "[data-label=State]") == "Slow writes"
        assert "slow-fsync" in states(as_viewer.get(select(page, "#verdict .btn")[0]["href"]))
        assert cluster_problems(health) == []
        clients.close()
