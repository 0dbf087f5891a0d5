"""The `etcd_server_*` and `etcd_cluster_*` metrics, about Raft, requests and this member's health
(spec/observability.md §2.1)."""

from __future__ import annotations

import platform
from collections.abc import Callable, Mapping
from functools import partial

from kvserver.apply.alarms import Alarms, alarm_name
from kvserver.apply.applier import Applier
from kvserver.config import Config
from kvserver.config.security import open_urls
from kvserver.config.values import GATES
from kvserver.http.monitoring_app import HealthCounters
from kvserver.member.applying.apply_loop import ApplyLoop
from kvserver.member.consensus.leadership import Leadership
from kvserver.member.proposals import ProposalQueue
from kvserver.member.runtime import Runtime
from kvserver.membership import Membership
from kvserver.observability.histogram import LabelledHistograms
from kvserver.observability.log_queue import dropped_count
from kvserver.observability.logs import Logger
from kvserver.observability.metrics import Registry, Samples
from kvserver.raft.rawnode import RawNode
from kvserver.rpc.interceptor import Interceptor
from kvserver.rpc.peers.member_changes import MemberChanges
from kvserver.version import KEYDECK_VERSION, SERVER_VERSION


def register_raft(
    registry: Registry,
    runtime: Runtime,
    node: RawNode,
    leadership: Leadership,
    proposals: ProposalQueue,
    apply_loop: ApplyLoop,
) -> None:
    counters = runtime.counters
    registry.gauge(
        "etcd_server_has_leader", "1 if a leader is known.", lambda: leadership.has_leader
    )
    registry.gauge(
        "keydeck_early_compaction_timestamp_seconds",
        "When this member, as the leader, last shortened the history because of the quota; or 0.",
        lambda: counters.early_compaction_time,
    )
    registry.gauge("etcd_server_is_leader", "1 on the leader.", lambda: leadership.is_leader)
    registry.gauge("etcd_server_is_learner", "1 on a learner.", lambda: leadership.is_learner)
    registry.counter(
        "etcd_server_leader_changes_seen_total", "Leader changes.", lambda: counters.leader_changes
    )
    registry.gauge(
        "etcd_server_proposals_committed_total", "The commit index.", lambda: node.committed
    )
    registry.gauge(
        "etcd_server_proposals_applied_total",
        "The applied index.",
        lambda: apply_loop.applied_index,
    )
    registry.gauge(
        "etcd_server_proposals_pending",
        "Proposals that are not applied yet.",
        lambda: len(proposals),
    )
    registry.counter(
        "etcd_server_proposals_failed_total", "Failed proposals.", lambda: counters.proposals_failed
    )
    registry.counter(
        "etcd_server_heartbeat_send_failures_total",
        "Heartbeats that were sent late.",
        lambda: counters.late_heartbeats,
    )
    registry.counter(
        "etcd_server_slow_read_indexes_total",
        "Slow ReadIndex rounds.",
        lambda: counters.slow_read_indexes,
    )
    registry.counter(
        "etcd_server_read_indexes_failed_total",
        "Failed ReadIndex rounds.",
        lambda: counters.read_indexes_failed,
    )


def register_identity(
    registry: Registry, node: RawNode, membership: Membership, features: Mapping[str, bool]
) -> None:
    """Register the info metrics, whose labels give versions, the member ID and feature gates."""
    versions: dict[str, int] = {}

    def cluster_versions() -> Samples:
        # Report earlier versions with the value 0. If they were left out, Prometheus would show
        # their last value for some minutes.
        version = membership.version
        if version:
            versions.update(dict.fromkeys(versions, 0))
            major_minor, _, _ = version.rpartition(".")
            versions[major_minor] = 1
        return [({"cluster_version": name}, value) for name, value in versions.items()]

    def feature_gates() -> Samples:
        for name, is_on in features.items():
            yield {"name": name, "stage": "BETA" if GATES[name] else "ALPHA"}, is_on

    def constant(name: str, help_text: str, **labels: str) -> None:
        registry.labelled(name, "gauge", help_text, lambda: [(labels, 1)])

    python = f"python{platform.python_version()}"
    constant("etcd_server_version", "The server's etcd version.", server_version=SERVER_VERSION)
    constant("keydeck_version", "The Keydeck release.", version=KEYDECK_VERSION)
    constant("etcd_server_go_version", "The server's Python version.", server_go_version=python)
    constant("etcd_server_id", "The ID of this member.", server_id=f"{node.id:x}")
    registry.labelled(
        "etcd_cluster_version", "gauge", "1 for the cluster version.", cluster_versions
    )
    registry.labelled(
        "etcd_server_feature_enabled", "gauge", "1 for enabled feature gates.", feature_gates
    )


def register_settings(registry: Registry, config: Config) -> None:
    registry.gauge(
        "keydeck_auto_compaction_enabled",
        "1 if --auto-compaction-retention is set.",
        lambda: bool(config.auto_compaction_seconds or config.auto_compaction_revisions),
    )
    registry.gauge(
        "keydeck_auto_compaction_retention_min_seconds",
        "The value of --auto-compaction-retention-min.",
        lambda: config.auto_compaction_retention_min,
    )
    registry.gauge(
        "keydeck_election_timeout_seconds",
        "The value of --election-timeout.",
        lambda: config.election_timeout / 1000,
    )
    registry.gauge(
        "keydeck_force_new_cluster_enabled",
        "1 if --force-new-cluster is set.",
        lambda: config.force_new_cluster,
    )
    registry.labelled(
        "keydeck_advertised_peer_url",
        "gauge",
        "1 for each URL in --initial-advertise-peer-urls.",
        lambda: [({"url": url}, 1) for url in dict.fromkeys(config.initial_advertise_peer_urls)],
    )
    registry.labelled(
        "keydeck_open_listen_url",
        "gauge",
        "1 for each client or peer URL at which other machines can connect without a certificate.",
        lambda: [({"port": port, "url": url}, 1) for port, url in open_urls(config)],
    )


def register_log(registry: Registry, log: Logger) -> None:
    registry.counter(
        "keydeck_log_lines_dropped_total",
        "Log lines that were dropped because an output was blocked or failed.",
        lambda: dropped_count(log),
    )


def register_certificates(registry: Registry, ends: Callable[[], Mapping[str, float]]) -> None:
    """Register the expiry times of certificates. `ends` returns these Unix times, by flag name."""
    registry.labelled(
        "keydeck_certificate_expiry_timestamp_seconds",
        "gauge",
        "When the certificate or CA that a flag names expires. Missing without TLS.",
        lambda: [({"flag": flag}, end) for flag, end in ends().items()],
    )


def register_requests(
    registry: Registry, runtime: Runtime, applier: Applier, interceptor: Interceptor
) -> None:
    times = runtime.request_times
    auth = applier.auth.store

    def current_samples(histograms: LabelledHistograms) -> Samples:
        times.flush_quick_reads()
        return histograms.samples()

    def client_requests() -> Samples:
        for kind, version, count in interceptor.client_requests():
            yield {"type": kind, "client_api_version": version}, count

    for name, help_text, histograms in (
        ("apply", "Time to apply an entry.", times.applies),
        ("request", "Time from a request to its response.", times.requests),
        ("range", "Time to read a range.", times.ranges),
    ):
        read = partial(current_samples, histograms)
        registry.labelled(f"etcd_server_{name}_duration_seconds", "histogram", help_text, read)
    registry.labelled(
        "etcd_server_client_requests_total",
        "counter",
        "Requests by client version.",
        client_requests,
    )
    registry.counter(
        "etcd_server_slow_apply_total", "Slow requests.", lambda: runtime.counters.slow_applies
    )
    registry.gauge(
        "etcd_debugging_auth_revision", "The revision of users and roles.", lambda: auth.revision
    )


def register_health(registry: Registry, alarms: Alarms, health: HealthCounters) -> None:
    def active_alarms() -> Samples:
        for owner, kind in alarms.pairs():
            yield {"server_id": f"{owner:x}", "alarm_type": alarm_name(kind)}, 1

    def last() -> Samples:
        for (endpoint, name), value in health.last.items():
            yield {"type": endpoint, "name": name}, value

    def total() -> Samples:
        for (endpoint, name, status), count in health.checks.items():
            yield {"type": endpoint, "name": name, "status": status}, count

    registry.labelled(
        "etcd_debugging_server_alarms", "gauge", "1 for each active alarm.", active_alarms
    )
    registry.counter("etcd_server_health_success", "Passed /health checks.", lambda: health.success)
    registry.counter(
        "etcd_server_health_failures", "Failed /health checks.", lambda: health.failures
    )
    registry.labelled("etcd_server_healthcheck", "gauge", "1 if a probe's last check passed.", last)
    registry.labelled(
        "etcd_server_healthchecks_total",
        "counter",
        "Checks of /livez and /readyz, by result.",
        total,
    )


def register_promotions(registry: Registry, changes: MemberChanges) -> None:
    registry.counter(
        "etcd_server_learner_promote_successes",
        "Learners that this member promoted as the leader.",
        lambda: changes.promote_successes,
    )
    registry.labelled(
        "etcd_server_learner_promote_failures",
        "counter",
        "Promotions that failed at this member as the leader.",
        lambda: [({"Reason": reason}, count) for reason, count in changes.promote_failures.items()],
    )


def register_unused(registry: Registry) -> None:
    """Register etcd's metrics for the v2 API and the proxy, always with the value 0. They exist
    only for dashboards that expect them."""
    registry.counter("etcd_debugging_store_expires_total", "Unused.", lambda: 0)
    registry.counter("etcd_debugging_store_watch_requests_total", "Unused.", lambda: 0)
    registry.gauge("etcd_debugging_store_watchers", "Unused.", lambda: 0)
    registry.gauge("etcd_grpc_proxy_cache_hits_total", "Unused.", lambda: 0)
    registry.gauge("etcd_grpc_proxy_cache_keys_total", "Unused.", lambda: 0)
    registry.gauge("etcd_grpc_proxy_cache_misses_total", "Unused.", lambda: 0)
    registry.counter("etcd_grpc_proxy_events_coalescing_total", "Unused.", lambda: 0)
    registry.gauge("etcd_grpc_proxy_watchers_coalescing_total", "Unused.", lambda: 0)
