"""Logs and metrics.

Metrics are plain counters, so recording a request costs only a few additions.
`kvserver.http.metrics` registers the metrics, and `metrics.py` renders them for Prometheus.

A member doesn't render its metrics with `prometheus_client`. That library would add `_total` to
every counter's name, but several of etcd's counters have no such suffix (spec/observability.md §2).
"""
