"""Percentiles from the histograms of members."""

from __future__ import annotations

from math import inf

import pytest

from console.cluster_api.disk_times import Histograms, histograms_of, percentile
from console.models import Cluster

pytestmark = pytest.mark.also_on_etcd


def test_percentile_is_that_of_prometheus() -> None:
    counts = {0.001: 50.0, 0.002: 90.0, 0.004: 100.0, inf: 100.0}
    assert percentile(counts, 0.5) == pytest.approx(0.001)
    assert percentile(counts, 0.95) == pytest.approx(0.003)
    assert percentile({0.001: 0.0, inf: 10.0}, 0.99) == 0.001
    assert percentile({0.001: 0.0, inf: 0.0}, 0.99) is None


def test_only_new_observations_count() -> None:
    before = Histograms({"fsync": {0.001: 100.0, 1.0: 100.0, inf: 100.0}})
    after = Histograms({"fsync": {0.001: 100.0, 1.0: 110.0, inf: 110.0}})
    assert after.slowest_ms(before)["fsync"] == pytest.approx(990.01, abs=0.01)
    restarted = Histograms({"fsync": {0.001: 1.0, 1.0: 1.0, inf: 1.0}})
    assert restarted.slowest_ms(after) == {}


def test_members_have_these_histograms(cluster: Cluster, store, prefix: bytes) -> None:
    url = cluster.endpoint_list[0]
    before = histograms_of(cluster, url)
    store.put(prefix, b"x")
    slowest = histograms_of(cluster, url).slowest_ms(before)
    assert slowest["fsync"] >= 0
