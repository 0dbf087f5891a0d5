"""No small input buys much memory or uninterrupted processor time, at any member or at a restart.

`pytest -s` prints the measurements."""

from __future__ import annotations

import inspect
from collections.abc import Iterator
from typing import Any

import pytest

from kvserver.auth.method_access import METHOD_ACCESS
from kvserver.http.gateway.bindings import PATHS
from kvserver.http.monitoring_app import MonitoringApp
from tests.e2e.bounds import executed, received
from tests.support.members.cost import Case, MeasuredCluster, measured_cluster

CASES = [*executed.CASES, *received.CASES]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[MeasuredCluster]:
    with measured_cluster(tmp_path_factory.mktemp("bounds")) as started:
        yield started


def test_every_rpc_method_and_http_path_of_the_client_port_has_a_case() -> None:
    unused: Any = dict.fromkeys(inspect.signature(MonitoringApp).parameters)
    paths = {*MonitoringApp(**unused)._routes, "/livez", "/readyz"}
    entrances = {*METHOD_ACCESS, *paths, *(f"/v3/{path}" for path in PATHS)}
    assert not entrances - {case.entrance for case in CASES}


@pytest.mark.parametrize(
    "case", CASES, ids=lambda case: f"{case.entrance.rpartition('/')[2]}: {case.name}"
)
def test_input_stays_within_the_bounds(cluster: MeasuredCluster, case: Case) -> None:
    for user in case.users:
        costs = cluster.measure(case, user)
        print(f"\n  {user}: {costs}", end="")
        assert all(cost.is_within_bounds for cost in costs.values()), f"as {user}: {costs}"


def test_restart_after_all_inputs_stays_within_the_bounds(cluster: MeasuredCluster) -> None:
    cost = cluster.measure_restart()
    print(f"\n  {cost}", end="")
    assert cost.is_within_bounds
