"""Cached metrics count as evidence of a missing connection only while they are current."""

from __future__ import annotations

import pytest

from console.cluster_api import member_metrics
from console.domain.alerts import cluster_problems
from kvserver.admin.health import metrics
from kvserver.admin.health.facts import Member
from kvserver.admin.health.metrics import Metrics
from kvserver.client import ClientConfig, Endpoint
from tests.support.members.observations import health_of, link_metrics, responding, silent

ALL = [responding(number) for number in (1, 2, 3)]


class Network:
    """Serves the metrics of three members, of which m2 and m3 are at first not connected."""

    def __init__(self) -> None:
        self.is_cut = True
        self.is_readable = True
        self._cache = member_metrics.MemberMetrics()

    def read_metrics(self, config: ClientConfig, endpoint: Endpoint, *_: object) -> Metrics:
        if not self.is_readable:
            raise OSError("timed out")
        own = int(endpoint.host.removeprefix("m"))
        peers = {1, 2, 3} - {own}
        return link_metrics(own, {peer: 1 in (own, peer) or not self.is_cut for peer in peers})

    def alerts(self, members: list[Member]) -> list[str]:
        config = ClientConfig((Endpoint.parse("http://m1:2379"),))
        health = health_of(self._cache.added_to(members, config))
        return [problem.kind for problem in cluster_problems(health)]


@pytest.fixture
def network(monkeypatch: pytest.MonkeyPatch) -> Network:
    network = Network()
    monkeypatch.setattr(metrics, "read_metrics", network.read_metrics)
    monkeypatch.setattr(member_metrics, "INTERVAL_SECONDS", 1e12)
    monkeypatch.setattr(member_metrics, "WAIT_SECONDS", 60)
    return network


def test_readings_from_a_rolling_restart_show_no_cut_link(network: Network) -> None:
    network.alerts([ALL[0], silent(2), ALL[2]])
    network.alerts([ALL[0], ALL[1], silent(3)])
    network.is_cut = False
    assert network.alerts(ALL) == []


def test_reading_is_ignored_after_a_failed_request(network: Network, monkeypatch) -> None:
    assert network.alerts(ALL) == ["members-not-connected"]
    network.is_readable = False
    monkeypatch.setattr(member_metrics, "INTERVAL_SECONDS", 1)
    assert network.alerts(ALL) == []


def test_old_reading_is_ignored(network: Network, monkeypatch) -> None:
    assert network.alerts(ALL) == ["members-not-connected"]
    monkeypatch.setattr(member_metrics, "RECENT_SECONDS_MAX", 0)
    assert network.alerts(ALL) == []


@pytest.mark.parametrize(("server_id", "is_used"), [("1", True), ("2", False), ("", True)])
def test_metrics_are_used_unless_they_name_another_member(monkeypatch, server_id, is_used) -> None:
    identity = f'etcd_server_id{{server_id="{server_id}"}} 1' if server_id else ""
    response = Metrics.parse(f"etcd_server_version 1\n{identity}")
    monkeypatch.setattr(metrics, "read_metrics", lambda *_: response)
    monkeypatch.setattr(member_metrics, "WAIT_SECONDS", 60)
    cache = member_metrics.MemberMetrics()
    cache.added_to(ALL[:1], ClientConfig((Endpoint.parse("http://m1:2379"),)))
    reading = cache.of(ALL[0])
    assert (reading.metrics == response) == is_used
    assert ("another member" in reading.failure) != is_used
