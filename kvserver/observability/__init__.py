"""Logs and metrics.

Metrics are plain counters, so a request only pays for additions. `metrics.py` writes them in the
Prometheus text format when they are requested; `kvserver.http.metrics` assembles them. The library
`prometheus_client` can't write them, because it forces the suffix `_total` on counters and several
of etcd's have none (spec/observability.md §2). Tests parse the output with it.
"""
