"""The metrics of this member, under the names that etcd's dashboards and alert rules use
(spec/observability.md §2). Each is read from plain counters when the page is requested.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from kvserver.http.metrics import grpc, peers, process, server
from kvserver.http.metrics import storage as storage_metrics
from kvserver.http.monitoring_app import HealthCounters, ScrapeCounters
from kvserver.member.disk.storage import MemberStorage
from kvserver.member.loop import MemberLoop
from kvserver.member.periodic_tasks import PeriodicTasks
from kvserver.observability.metrics import Registry
from kvserver.rafthttp.network import PeerNetwork
from kvserver.rafthttp.snapshot_receiver import SnapshotReceiver
from kvserver.rpc.interceptor import Interceptor
from kvserver.rpc.peers.member_changes import MemberChanges
from kvserver.transport import Method


def register_metrics(
    registry: Registry,
    *,
    member: MemberLoop,
    storage: MemberStorage,
    periodic: PeriodicTasks,
    interceptor: Interceptor,
    changes: MemberChanges,
    network: PeerNetwork,
    received: SnapshotReceiver,
    health: HealthCounters,
    scrapes: ScrapeCounters,
    methods: Sequence[Method],
    features: Mapping[str, bool],
    is_extensive: bool,
) -> None:
    """Register all metrics. `features` are feature gates; `is_extensive` is from `--metrics`."""
    server.register_raft(registry, member)
    server.register_identity(registry, member, features)
    server.register_requests(registry, member, interceptor)
    server.register_health(registry, member, health)
    server.register_promotions(registry, changes)
    server.register_unused(registry)
    storage_metrics.register_disk(registry, storage, received)
    storage_metrics.register_store(registry, member, storage)
    storage_metrics.register_maintenance(registry, member)
    storage_metrics.register_watches(registry, member)
    storage_metrics.register_leases(registry, member)
    peers.register_peers(registry, network, member.membership)
    process.register_process(registry)
    process.register_event_loop(registry, periodic, scrapes)
    grpc.register_grpc(registry, methods)
    if is_extensive:
        grpc.register_handling_times(registry, methods)
