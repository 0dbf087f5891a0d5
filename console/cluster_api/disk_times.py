"""How long a member's disk and its requests take, from the histograms of its `/metrics`."""

from __future__ import annotations

import re
import ssl
import tempfile
import urllib.request
from collections.abc import Mapping
from dataclasses import dataclass, field
from math import inf

from console.cluster_api.client_pool import client_config
from console.models import Cluster

CALL_SECONDS = 2.0
METRICS = {
    "fsync": "etcd_disk_wal_fsync_duration_seconds",
    "commit": "etcd_disk_backend_commit_duration_seconds",
    "apply": "etcd_server_apply_duration_seconds",
}
_BUCKET = re.compile(r'^(\w+)_bucket\{(?:.*,)?le="([^"]+)"[^}]*\} (\S+)$', re.MULTILINE)


@dataclass(frozen=True, slots=True)
class Histograms:
    """Cumulative counts by upper bound in seconds, of each of `METRICS`."""

    counts: Mapping[str, Mapping[float, float]] = field(default_factory=dict)

    def slowest_ms(self, before: Histograms) -> dict[str, float]:
        """The 99th percentile of what was observed since `before`, where anything was."""
        found = {}
        for name, counts in self.counts.items():
            earlier = before.counts.get(name)
            if earlier is not None:
                value = percentile({le: n - earlier.get(le, 0.0) for le, n in counts.items()}, 0.99)
                if value is not None:
                    found[name] = 1000 * value
        return found


def percentile(counts: Mapping[float, float], share: float) -> float | None:
    """Linear within a bucket, as Prometheus does it. None without observations, or if the member
    was restarted meanwhile."""
    total = counts.get(inf, 0.0)
    if total <= 0 or min(counts.values()) < 0:
        return None
    wanted, low, below = share * total, 0.0, 0.0
    for bound in sorted(counts):
        if counts[bound] >= wanted:
            if bound == inf:
                return low
            return low + (bound - low) * (wanted - below) / (counts[bound] - below)
        low, below = bound, counts[bound]
    return low


def histograms_of(cluster: Cluster, client_url: str) -> Histograms:
    """Raises OSError if the member doesn't answer, and ValueError for a page that is no metrics."""
    request = urllib.request.Request(f"{client_url.rstrip('/')}/metrics")
    context = _context(cluster) if client_url.startswith("https:") else None
    with urllib.request.urlopen(request, timeout=CALL_SECONDS, context=context) as answer:
        text = answer.read().decode()
    counts: dict[str, dict[float, float]] = {}
    names = {metric: name for name, metric in METRICS.items()}
    for metric, bound, count in _BUCKET.findall(text):
        if metric in names:
            buckets = counts.setdefault(names[metric], {})
            # One metric has a series for each kind of request: they are added up.
            buckets[float(bound)] = buckets.get(float(bound), 0.0) + float(count)
    return Histograms(counts)


def _context(cluster: Cluster) -> ssl.SSLContext:
    config = client_config(cluster)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    if config.tls_ca:
        context.load_verify_locations(cadata=config.tls_ca.decode())
    else:
        context.load_default_certs()
    context.check_hostname = not config.tls_server_name  # it would be compared with the address
    if config.tls_certificate and config.tls_key:
        with tempfile.NamedTemporaryFile() as file:  # readable by this user only
            file.write(config.tls_certificate + b"\n" + config.tls_key)
            file.flush()
            context.load_cert_chain(file.name)
    return context
