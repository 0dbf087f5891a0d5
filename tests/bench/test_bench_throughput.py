"""The main table, with etcd's `benchmark` program and real clusters at a very small scale."""

from __future__ import annotations

from dataclasses import replace

import pytest

from bench import sizing, throughput
from bench.clusters import WrongResult
from bench.throughput import LOADS, Setup
from tests.support.servers import ETCD, KEYDECK

pytestmark = pytest.mark.processes


def test_every_load_runs_on_both_servers_with_a_user() -> None:
    loads = [replace(load, connections=min(load.connections, 4)) for load in LOADS]
    rows = throughput.measure_rounds(1, 0.001, Setup(has_user=True), loads)
    assert list(rows) == [load.name for load in LOADS]
    for row in rows.values():
        assert min(map(row.per_second.median, (ETCD, KEYDECK))) > 0
        assert len(throughput.cells(row)) == 7


def test_serializable_gets_run_on_a_cluster_with_a_learner() -> None:
    load = replace(sizing.SERIALIZABLE, connections=4)
    (row,) = throughput.measure_rounds(1, 0.05, Setup(1, learners=1), [load]).values()
    assert len(sizing.cells(row)) == 5


def test_failed_calls_and_calls_without_their_effect_are_not_measured() -> None:
    put = LOADS[0]
    with throughput.watched_cluster(KEYDECK, Setup(1)) as watch:
        with pytest.raises(WrongResult, match="too large"):
            throughput.run_checked(watch, replace(put, value_bytes=1_600_000), 1)
        with pytest.raises(WrongResult, match="100 calls made 0 revisions"):
            throughput.run_checked(watch, replace(put, command="txn-put --txn-ops=0"), 100)
