"""Percentiles from the histograms of members."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest

from kvserver.admin.health.metrics import LATENCIES, Metrics, read_metrics
from kvserver.proto import rpc_pb2
from tests.support.members.clusters import running_cluster
from tests.support.members.servers import kinds

FSYNC = LATENCIES["fsync"]


def histogram(counts: dict[str, int]) -> Metrics:
    return Metrics.parse("".join(f'{FSYNC}_bucket{{le="{le}"}} {n}\n' for le, n in counts.items()))


def test_quantile_is_interpolated_as_by_prometheus() -> None:
    metrics = histogram({"0.001": 50, "0.002": 90, "0.004": 100, "+Inf": 100})
    assert metrics.quantile(FSYNC, 0.5) == pytest.approx(0.001)
    assert metrics.quantile(FSYNC, 0.95) == pytest.approx(0.003)
    assert histogram({"0.001": 0, "+Inf": 10}).quantile(FSYNC, 0.99) == 0.001
    assert histogram({"0.001": 0, "+Inf": 0}).quantile(FSYNC, 0.99) is None


def test_p99_since_an_earlier_reading_counts_only_new_observations() -> None:
    before = histogram({"0.001": 100, "1": 100, "+Inf": 100})
    after = histogram({"0.001": 100, "1": 110, "+Inf": 110})
    assert after.p99_seconds(since=before) == {"fsync": pytest.approx(0.99001)}
    restarted = histogram({"0.001": 1, "1": 1, "+Inf": 1})
    assert restarted.p99_seconds(since=after) == {}


@pytest.mark.parametrize("kind", kinds())
def test_member_metrics_include_fsync_latency_after_a_put(kind: str, tmp_path: Path) -> None:
    with running_cluster(kind, tmp_path) as [server], closing(server.client()) as client:
        before = read_metrics(client.config, server.client_endpoint, 30, FSYNC)
        client.write(lambda stubs: stubs.kv.Put, rpc_pb2.PutRequest(key=b"k"), 30)
        after = read_metrics(client.config, server.client_endpoint, 30, FSYNC)
    assert after.p99_seconds(since=before)["fsync"] > 0
