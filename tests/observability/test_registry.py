"""Histograms and the text format, read back by Prometheus' own parser."""

import pytest
from prometheus_client.parser import text_string_to_metric_families

from kvserver.observability.histogram import Histogram, exponential
from kvserver.observability.metrics import Registry


def test_observation_equal_to_a_bucket_bound_is_in_that_bucket() -> None:
    histogram = Histogram((1.0, 2.0))
    for value in (0.5, 1.0, 1.5, 2.0, 99.0):
        histogram.observe(value)
    assert histogram.cumulative() == [(1.0, 2), (2.0, 4), (float("inf"), 5)]
    assert histogram.sum == 104.0


def test_fsync_histogram_has_the_buckets_of_etcd() -> None:
    """The bounds are 0.001, 0.002, ... 8.192, +Inf (spec/observability.md case 12)."""
    registry = Registry()
    histogram = Histogram(exponential(0.001, 2, 14))
    registry.histogram("h", "help", histogram)
    lines = registry.render().decode().splitlines()
    bounds = [line.split('"')[1] for line in lines if line.startswith("h_bucket")]
    assert bounds[0] == "0.001" and bounds[-2:] == ["8.192", "+Inf"] and len(bounds) == 15


def test_metrics_page_can_be_parsed() -> None:
    registry = Registry()
    registry.counter("etcd_server_health_success", "no suffix", lambda: 3)
    registry.gauge("etcd_server_proposals_committed_total", "a gauge", lambda: 2**40)
    registry.labelled("labelled", "gauge", "quotes", lambda: [({"name": 'a"b\\c\nd'}, 1.5)])
    page = registry.render().decode()
    families = {f.name: f for f in text_string_to_metric_families(page)}
    assert "# TYPE etcd_server_health_success counter" in page
    assert "# TYPE etcd_server_proposals_committed_total gauge" in page
    sample = families["labelled"].samples[0]
    assert sample.labels == {"name": 'a"b\\c\nd'} and sample.value == 1.5
    assert families["etcd_server_proposals_committed_total"].samples[0].value == 2**40


def test_metric_name_cannot_be_registered_twice() -> None:
    registry = Registry()
    registry.gauge("x", "", lambda: 1)
    with pytest.raises(ValueError, match="is already registered"):
        registry.gauge("x", "", lambda: 1)
