"""The console sends a request through Raft only while writes seem to wait."""

from __future__ import annotations

import threading
from collections.abc import Callable
from dataclasses import replace

import pytest

from console.cluster_api import Reader, commit_probe
from console.cluster_api.member_metrics import member_metrics
from console.models import Cluster
from kvserver.admin.health.facts import WaitingWrites
from kvserver.client import Client
from tests.console.support.store import CALL_SECONDS_MAX

pytestmark = [pytest.mark.integration, pytest.mark.also_on_etcd]


@pytest.fixture
def lose_a_write(store, monkeypatch) -> Callable[[], None]:
    """Makes the metrics show a write that has waited for a minute at the current commit index."""

    def lose() -> None:
        writes = WaitingWrites(store.raft_index(), 60)
        monkeypatch.setattr(
            member_metrics,
            "added_to",
            lambda members, _: tuple(replace(one, waiting_writes=writes) for one in members),
        )

    monkeypatch.setattr(commit_probe, "_probes", {})
    monkeypatch.setattr(commit_probe, "PROBE_SECONDS", CALL_SECONDS_MAX)
    return lose


def is_red(cluster: Cluster) -> bool:
    """Poll the cluster, and wait for the request that this may start."""
    health = Reader(cluster).health()
    for probe in commit_probe._probes.values():
        probe.join()
    return health.are_writes_waiting


def test_lost_write_costs_one_request_and_an_idle_cluster_none(
    cluster, lose_a_write, monkeypatch
) -> None:
    calls = []
    send = commit_probe._send
    monkeypatch.setattr(commit_probe, "_send", lambda client: calls.append(send(client)))
    assert not is_red(cluster) and not calls
    lose_a_write()
    assert [is_red(cluster) for _ in range(3)] == [True, False, False]
    assert len(calls) == 1


def test_cluster_that_commits_nothing_stays_red_and_gets_one_request_at_a_time(
    cluster, lose_a_write, monkeypatch
) -> None:
    calls = []
    timeout = threading.Event()
    monkeypatch.setattr(Client, "list_alarms", lambda _: calls.append(timeout.wait()))
    lose_a_write()
    try:
        assert all(Reader(cluster).health().are_writes_waiting for _ in range(3))
    finally:
        timeout.set()
    commit_probe._probes[cluster.pk].join()
    assert len(calls) == 1
    assert is_red(cluster) and len(calls) == 2
