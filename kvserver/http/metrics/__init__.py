"""The metrics of this member, under the names that etcd's dashboards and alert rules use
(spec/observability.md §2). Each is read from plain counters when the page is asked for.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

from kvserver.http.endpoints import HealthCounters, PageCounters
from kvserver.http.metrics.disk import register_disk
from kvserver.http.metrics.grpc import register_grpc, register_handling_times
from kvserver.http.metrics.leases import register_leases
from kvserver.http.metrics.mvcc import register_mvcc, register_watch_times
from kvserver.http.metrics.page import register_page
from kvserver.http.metrics.peers import register_peers
from kvserver.http.metrics.process import register_process
from kvserver.http.metrics.server import (
    register_features,
    register_promotions,
    register_request_times,
    register_server,
)
from kvserver.http.metrics.unused import register_unused
from kvserver.http.metrics.work import register_work
from kvserver.observability.metrics import Registry
from kvserver.rpc.interceptor import Interceptor
from kvserver.transport import Method

if TYPE_CHECKING:
    from kvserver.member.disk.storage import MemberStorage
    from kvserver.member.loop import MemberLoop
    from kvserver.member.periodic_tasks import PeriodicTasks
    from kvserver.rafthttp.network import PeerNetwork
    from kvserver.rafthttp.snapshot_receiver import SnapshotReceiver
    from kvserver.rpc.peers.member_changes import MemberChanges

__all__ = ["register_metrics"]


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
    pages: PageCounters,
    methods: Sequence[Method],
    features: Mapping[str, bool],
    is_extensive: bool,
) -> None:
    """Fill the registry; `features`: the gates; `is_extensive` is `--metrics=extensive`."""
    register_server(registry, member, interceptor, health)
    register_promotions(registry, changes)
    register_features(registry, features)
    register_request_times(registry, member.request_times)
    register_disk(registry, storage, received)
    register_mvcc(registry, member, storage)
    register_leases(registry, member)
    register_work(registry, member)
    register_peers(registry, network, member.membership)
    register_process(registry)
    register_unused(registry)
    register_page(registry, pages)
    register_watch_times(registry, member.watch_times)
    register_grpc(registry, methods)
    registry.single(
        "keydeck_loop_lag_seconds_max",
        "gauge",
        "The longest pause of the event loop in the last minute.",
        lambda: periodic.lag.max_seconds,
    )
    registry.single(
        "keydeck_loop_lag_seconds",
        "histogram",
        "Pauses of the event loop, probed every 10 ms.",
        lambda: periodic.lag.histogram,
    )
    if is_extensive:
        register_handling_times(registry, methods)
