"""Reads the Prometheus metrics of members, Keydeck's or etcd's."""

from __future__ import annotations

import ssl
import urllib.request
from collections.abc import Iterator
from dataclasses import dataclass
from email.utils import parsedate_to_datetime

from prometheus_client.parser import text_string_to_metric_families

from kvserver.tls import client_context
from kvserver.tools.kvctl.connection import CtlSettings

Sample = tuple[str, dict[str, str], float]
"""Name, labels and value."""


@dataclass(frozen=True, slots=True)
class Metrics:
    """The metrics of one member at one moment."""

    samples: list[Sample]
    wall_seconds: float | None
    """The member's clock; without fractions."""

    def values(self, name: str) -> Iterator[tuple[dict[str, str], float]]:
        return ((labels, value) for found, labels, value in self.samples if found == name)

    def total(self, name: str) -> float:
        return sum(value for _, value in self.values(name))

    def quantile(self, name: str, share: float) -> float:
        """The upper limit of the histogram's bucket in which the quantile is, 0 without values."""
        buckets: dict[float, float] = {}
        for labels, value in self.values(f"{name}_bucket"):
            limit = float(labels["le"])
            buckets[limit] = buckets.get(limit, 0.0) + value
        count = buckets.get(float("inf"), 0.0)
        reached = (limit for limit in sorted(buckets) if buckets[limit] >= share * count)
        return next(reached, 0.0) if count else 0.0


def read_metrics(url: str, settings: CtlSettings) -> Metrics:
    """`url` is an endpoint's, with its scheme. Raises OSError, and ValueError for text that has no
    metrics."""
    with urllib.request.urlopen(
        f"{url}/metrics", timeout=settings.command_timeout, context=tls_context(settings)
    ) as response:
        text = response.read().decode()
        date = response.headers.get("Date")
    samples = [
        (sample.name, sample.labels, sample.value)
        for family in text_string_to_metric_families(text)
        for sample in family.samples
    ]
    return Metrics(samples, parsedate_to_datetime(date).timestamp() if date else None)


def tls_context(settings: CtlSettings) -> ssl.SSLContext:
    """From the options for certificates."""
    context = client_context(settings.cacert)
    if settings.insecure_skip_tls_verify:
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    if settings.cert:
        context.load_cert_chain(settings.cert, settings.key or None)
    return context
