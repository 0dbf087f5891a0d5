"""Reads the Prometheus metrics of members, Keydeck's or etcd's."""

from __future__ import annotations

import http.client
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass
from email.utils import parsedate_to_datetime
from math import inf

from prometheus_client.parser import text_string_to_metric_families
from prometheus_client.samples import Sample

from kvserver.admin.health.facts import Member
from kvserver.client.config import ClientConfig, Endpoint
from kvserver.client.tls import connect_tls, tls_context

LATENCIES = {
    "fsync": "etcd_disk_wal_fsync_duration_seconds",
    "commit": "etcd_disk_backend_commit_duration_seconds",
    "apply": "etcd_server_apply_duration_seconds",
    "network": "etcd_network_peer_round_trip_time_seconds",
}
QUOTA = "etcd_server_quota_backend_bytes"
DEFRAGMENTED = "keydeck_defrag_progress_ratio"
VERSION = "keydeck_version"
LAST_REPAIR = "keydeck_last_repair_timestamp_seconds"
CERTIFICATE_END = "keydeck_certificate_expiry_timestamp_seconds"
RETENTION_MIN = "keydeck_auto_compaction_retention_min_seconds"
EARLY_COMPACTION = "keydeck_early_compaction_timestamp_seconds"
MEMORY_SHORTAGE = "keydeck_memory_budget_shortage_seconds"
USER_STOPPED = "keydeck_quota_user_stopped"
SERVER_ID = "etcd_server_id"
ACTIVE_PEERS = "etcd_network_active_peers"
FAILED_PROBES = "keydeck_peer_failed_probes"
DISK_FREE = "keydeck_disk_free_bytes"
DISK_NEEDED = "keydeck_disk_needed_bytes"
COMMIT_AGE = "keydeck_backend_commit_age_seconds"
ELECTION_TIMEOUT = "keydeck_election_timeout_seconds"
HAS_LEADER = "etcd_server_has_leader"
COMMITTED = "etcd_server_proposals_committed_total"
APPLIED = "etcd_server_proposals_applied_total"
PENDING = "etcd_server_proposals_pending"
FAILED = "etcd_server_proposals_failed_total"
LEADER_CHANGES = "etcd_server_leader_changes_seen_total"
REQUESTS = "grpc_server_handled_total"
REQUEST_TIMES = {
    "etcd_server_request_duration_seconds": "type",
    "grpc_server_handling_seconds": "grpc_method",
}
"""Maps each histogram of request durations to the label that names the operation.

The first histogram is more precise; Keydeck and etcd 3.7 report it. Older etcd versions report the
second if they run with --metrics=extensive."""
READS = ("Range", "ReadonlyTxn")
WRITES = ("Put", "DeleteRange", "Txn")
CPU = "process_cpu_seconds_total"
MEMORY = "process_resident_memory_bytes"
STARTED = "process_start_time_seconds"
WATCHERS = "etcd_debugging_mvcc_watcher_total"


@dataclass(frozen=True, slots=True)
class Metrics:
    """The metrics of one member at one moment."""

    samples: Sequence[Sample]
    wall_seconds: float | None = None
    """The member's clock, in whole seconds."""

    @classmethod
    def parse(cls, text: str, wall_seconds: float | None = None) -> Metrics:
        families = text_string_to_metric_families(text)
        return cls([sample for family in families for sample in family.samples], wall_seconds)

    def values(self, name: str) -> Iterator[tuple[dict[str, str], float]]:
        return ((sample.labels, sample.value) for sample in self.samples if sample.name == name)

    def total(self, name: str) -> float:
        return sum(value for _, value in self.values(name))

    def single(self, name: str) -> float | None:
        """The value of a metric without labels; None if the member doesn't report it."""
        return next((value for _, value in self.values(name)), None)

    def by_label(self, name: str, label: str) -> dict[str, float]:
        """Map each value of a metric's `label` to the metric's value."""
        return {labels[label]: value for labels, value in self.values(name) if label in labels}

    def last_repair(self) -> tuple[str, float] | None:
        """Return the damaged part and the Unix time of the member's last repair, or None."""
        repairs = [(labels.get("part", "data"), at) for labels, at in self.values(LAST_REPAIR)]
        return repairs[0] if repairs else None

    def memory_shortage(self) -> tuple[float, str] | None:
        """Return for how many seconds calls have waited for memory, and the address of the client
        that holds the most memory. None if there is no shortage."""
        shortages = [
            (seconds, labels["client"]) for labels, seconds in self.values(MEMORY_SHORTAGE)
        ]
        return max(shortages, default=None)

    def p99_seconds(self, since: Metrics | None = None) -> dict[str, float]:
        """Return the 99th percentile of each latency histogram in `LATENCIES` that has data. If
        earlier metrics are passed as `since`, only observations made after them are counted."""
        quantiles = {name: self.quantile(metric, 0.99, since) for name, metric in LATENCIES.items()}
        return {name: seconds for name, seconds in quantiles.items() if seconds is not None}

    @property
    def request_histogram(self) -> str | None:
        """The name of the most precise histogram of request durations that the member reports, or
        None."""
        return next((name for name in REQUEST_TIMES if any(self.values(f"{name}_bucket"))), None)

    def request_p99_seconds(self, operations: Sequence[str], since: Metrics) -> float | None:
        """The 99th percentile of the duration of these operations after the reading `since`. None
        if there were none, or the member doesn't report durations."""
        name = self.request_histogram
        if name is None:
            return None
        label = REQUEST_TIMES[name]
        before = since._with_label(label, operations)
        return self._with_label(label, operations).quantile(name, 0.99, before)

    def _with_label(self, label: str, values: Sequence[str]) -> Metrics:
        return Metrics([sample for sample in self.samples if sample.labels.get(label) in values])

    def quantile(self, name: str, share: float, since: Metrics | None = None) -> float | None:
        """Return a quantile of the histogram `name`, interpolated as Prometheus does. `share` is
        between 0 and 1, such as 0.5 for the median.

        If earlier metrics are passed as `since`, only newer observations count. Returns None if
        there are no observations or the member has restarted in between."""
        counts: defaultdict[float, float] = defaultdict(float)
        for labels, value in self.values(f"{name}_bucket"):
            counts[float(labels["le"])] += value
        if since is not None:
            for labels, value in since.values(f"{name}_bucket"):
                counts[float(labels["le"])] -= value
        if counts[inf] <= 0 or min(counts.values()) < 0:
            return None
        wanted = share * counts.pop(inf)
        lower_bound = 0.0
        count_below = 0.0
        for bound, count in sorted(counts.items()):
            if count >= wanted:
                return lower_bound + (bound - lower_bound) * (wanted - count_below) / (
                    count - count_below
                )
            lower_bound = bound
            count_below = count
        return lower_bound


def read_metrics(
    config: ClientConfig, endpoint: Endpoint, seconds: float, *prefixes: str
) -> Metrics:
    """Fetch a member's metrics whose names start with one of `prefixes`. `seconds` is the timeout.
    Raises `OSError` if the request fails or the response is invalid."""
    try:
        with closing(http.client.HTTPConnection(endpoint.host, endpoint.port, seconds)) as session:
            if endpoint.is_tls:
                name = config.server_name_of(endpoint)
                session.sock = connect_tls(tls_context(config), endpoint, name, seconds)
            session.request("GET", "/metrics")
            response = session.getresponse()
            lines = [
                line for line in response.read().decode().split("\n") if line.startswith(prefixes)
            ]
        if response.status != http.client.OK:
            raise OSError(f"HTTP status {response.status}")
        date = response.headers.get("Date")
        wall_seconds = parsedate_to_datetime(date).timestamp() if date else None
        return Metrics.parse("\n".join(lines), wall_seconds)
    except (ValueError, http.client.HTTPException) as error:
        raise OSError(f"invalid response to the metrics request: {error!r}") from None


def read_member_metrics(
    config: ClientConfig, member: Member, seconds: float, *prefixes: str
) -> Metrics:
    """Call `read_metrics` for the address at which `member` has responded. Also raises `OSError` if
    the metrics name another member, which happens behind a load balancer."""
    metrics = read_metrics(config, Endpoint.parse(member.reached_at), seconds, SERVER_ID, *prefixes)
    ids = metrics.by_label(SERVER_ID, "server_id")
    if ids and member.hex_id not in ids:
        raise OSError("the response came from another member, probably through a load balancer")
    return metrics
