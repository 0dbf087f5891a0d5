"""Reading the metrics of members, and percentiles from their histograms."""

from __future__ import annotations

from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest

from kvserver.admin.health.doctor_checks import examine_links
from kvserver.admin.health.facts import Member
from kvserver.admin.health.metrics import (
    LATENCIES,
    QUOTA,
    Metrics,
    read_member_metrics,
    read_metrics,
)
from kvserver.admin.health.observer import Observer
from kvserver.proto import rpc_pb2
from tests.support.members.clusters import cluster_of, running_cluster
from tests.support.members.servers import kinds, program, wait_until

pytestmark = pytest.mark.integration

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


@pytest.mark.parametrize("kind", kinds("3.4"))
def test_learner_is_measured_only_by_its_own_metrics(kind: str, tmp_path: Path) -> None:
    with cluster_of(tmp_path, program(kind)) as cluster:
        voter = cluster[0]
        joiner = cluster.joiner("learner", program(kind))
        voter.add(joiner.peer_url, is_learner=True)
        joiner.process.spawn()
        with voter.process.client() as client:

            def learners() -> list[Member]:
                members = Observer(client).observe(60).members
                return [member for member in members if member.is_learner and member.status]

            wait_until(learners, 60, "the learner responds")
            [learner] = learners()
            assert read_member_metrics(client.config, learner, 60, QUOTA).total(QUOTA) > 0
            assert all(row.member.status.server for row in examine_links(client, 60).rows)

            behind_balancer = replace(learner, reached_at=voter.process.client_url)
            with pytest.raises(OSError, match="another member"):
                read_member_metrics(client.config, behind_balancer, 60, QUOTA)
