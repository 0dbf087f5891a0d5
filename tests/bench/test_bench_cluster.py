"""Runs the cluster benchmark on Keydeck members, without comparing them with etcd."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from bench.cluster import MEASURES, ClusterTarget
from bench.measures import QUICK, Run
from bench.report import ROWS
from kvserver.testing.ports import free_port
from tests.support.clusters import CALM
from tests.support.servers import keydeck_server


@pytest.mark.processes
def test_every_cluster_benchmark_result_has_a_row_in_the_report(tmp_path: Path) -> None:
    """Each benchmark also verifies its writes."""
    servers = [
        keydeck_server(
            tmp_path / f"m{number}" / "data",
            name=f"m{number}",
            client_port=free_port(),
            peer_port=free_port(),
            flags=CALM,  # an election during a measure would be an error
        )
        for number in range(3)
    ]
    target = ClusterTarget("three", servers)
    run = Run(replace(QUICK, lone_puts=20, puts=2000, watch_puts=5, ranges=40))
    try:
        target.start()
        assert len(target.followers) == 2
        for measure in MEASURES:
            sample = measure.measure(run, target)  # type: ignore[arg-type]
            assert sample.values.keys() <= ROWS.keys()
            assert all(value >= 0 for value in sample.values.values())
    finally:
        target.stop()
