"""Builds a member's gRPC services and HTTP handlers, and registers its metrics.

They are served by three transports (servers for HTTP and gRPC): one each for the client, peer and
metrics ports. `app/server.py` opens those ports. Used only on the event loop."""

from __future__ import annotations

import asyncio
import random
import secrets
from collections import deque
from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from typing import Any

from kvserver.app.bootstrap import map_bytes
from kvserver.app.core import Core, Dependencies
from kvserver.config import Config
from kvserver.http.access_control import HttpAccessControl
from kvserver.http.client_app import ClientApp
from kvserver.http.gateway.gateway import Gateway
from kvserver.http.metrics import grpc as grpc_metrics
from kvserver.http.metrics import peers as peer_metrics
from kvserver.http.metrics import process as process_metrics
from kvserver.http.metrics import server as server_metrics
from kvserver.http.metrics import storage as storage_metrics
from kvserver.http.monitoring_app import MonitoringApp
from kvserver.http.peer_app import PeerApp
from kvserver.http.repair_app import RepairProgress, register_repair
from kvserver.limits import (
    GRPC_OVERHEAD_BYTES,
    MEMORY_BUDGET_BYTES_DEFAULT_MAX,
    MEMORY_BUDGET_SHARE,
    METRICS_PORT_BYTES_MAX,
    PEER_ACCEPTS_PER_ITERATION,
    PEER_PORT_BYTES_MAX,
    SNAPSHOT_READ_BYTES,
)
from kvserver.member.disk.free_space import FreeSpace
from kvserver.member.password_hasher import PasswordHasher
from kvserver.observability.logs import Logger
from kvserver.platform.clock import Clock
from kvserver.platform.process_limits import (
    available_cores,
    available_memory_bytes,
    connections_max,
    raise_open_files_limit,
)
from kvserver.rafthttp.server import RaftHttp, wants_body_stream
from kvserver.rafthttp.snapshot_receiver import SnapshotReceiver
from kvserver.rpc.access import Access
from kvserver.rpc.concurrency.election import ElectionService
from kvserver.rpc.concurrency.local_client import LocalClient
from kvserver.rpc.concurrency.lock import LockService
from kvserver.rpc.concurrency.lock_queue import LockQueue
from kvserver.rpc.diagnostics.busy_keys import BusyKeys
from kvserver.rpc.diagnostics.read_times import ReadTimes
from kvserver.rpc.diagnostics.request_stats import RequestStats
from kvserver.rpc.diagnostics.tracing import Tracing
from kvserver.rpc.interceptor import Interceptor, error_status
from kvserver.rpc.last_use import LastUseRecorder
from kvserver.rpc.leader_guard import LeaderGuard
from kvserver.rpc.peers.corruption_checks import CorruptionChecks
from kvserver.rpc.peers.lease_forwarder import LeaseForwarder
from kvserver.rpc.peers.member_changes import MemberChanges
from kvserver.rpc.peers.peer_hashes import PeerHashes
from kvserver.rpc.retries import mark_writes
from kvserver.rpc.services.auth import AuthService
from kvserver.rpc.services.changes import ChangesService
from kvserver.rpc.services.clients import ClientsService
from kvserver.rpc.services.cluster import ClusterService
from kvserver.rpc.services.downgrade import DowngradeService
from kvserver.rpc.services.health import HealthService
from kvserver.rpc.services.kv import KVService
from kvserver.rpc.services.lease import LeaseService
from kvserver.rpc.services.maintenance import MaintenanceService
from kvserver.rpc.services.reflection import ReflectionService
from kvserver.rpc.services.snapshot import SnapshotService
from kvserver.rpc.services.watch import WatchService, progress_interval
from kvserver.storage.datadir import DataDir
from kvserver.storage.last_use_file import UseRecord, read_use_record, write_use_record
from kvserver.transport import Method
from kvserver.transport import Server as Transport
from kvserver.transport.limits import TransportLimits
from kvserver.transport.slow_calls import CallReporter, SlowCall, report_all_calls
from kvserver.transport.traffic import Traffic
from kvserver.transport.turns import Turns

SLOW_CALLS_KEPT = 50
SENDING_THREADS_MAX = 4
TIMED_SECONDS_MIN = 0.1
"""The transport starts to time a call once the call has run this long, or sooner if
`--warning-unary-request-duration` is lower. A higher value would make durations less precise."""


def client_traffic(
    config: Config, loop: asyncio.AbstractEventLoop, clock: Clock, log: Logger
) -> Traffic:
    """Create the object that tracks the calls on the client port and reports slow ones."""
    slow_seconds = config.warning_unary_request_duration
    recent: deque[SlowCall] = deque(maxlen=SLOW_CALLS_KEPT)
    threshold_seconds = min(slow_seconds or TIMED_SECONDS_MIN, TIMED_SECONDS_MIN)
    return Traffic(loop, threshold_seconds, call_reporter(config, clock, log, recent), recent)


def call_reporter(
    config: Config, clock: Clock, log: Logger, recent: deque[SlowCall]
) -> CallReporter:
    """Return a callback that logs slow calls, or all calls with `--log-level=debug`. It also adds
    slow calls to `recent`."""
    slow_seconds = config.warning_unary_request_duration
    stats = RequestStats(clock, log, slow_seconds, recent, logs_all=config.log_level == "debug")
    return stats.report


def client_limits(limits: TransportLimits, config: Config) -> TransportLimits:
    """Return the limits of the client port, based on the `limits` that all ports share."""
    affordable_bytes = int(available_memory_bytes() * MEMORY_BUDGET_SHARE)
    default_bytes = min(affordable_bytes, MEMORY_BUDGET_BYTES_DEFAULT_MAX)
    budget_bytes = config.memory_budget_bytes or default_bytes
    return replace(
        limits,
        http_body_bytes_max=4 * (config.max_request_bytes + GRPC_OVERHEAD_BYTES),
        memory_budget_bytes=budget_bytes,
        # Above the budget, requests wait. Above the ceiling, connections are closed. A low
        # --memory-budget-bytes should only cause waiting, so it doesn't lower the ceiling.
        memory_ceiling_bytes=2 * max(budget_bytes, default_bytes),
        memory_advice="check that client, or raise --memory-budget-bytes",
    )


class Services:
    """The gRPC and HTTP servers of one member, with their request handlers."""

    def __init__(self, core: Core, deps: Dependencies, layout: DataDir) -> None:
        config = core.config
        self._loop = deps.loop
        self._clock = deps.clock
        self._config = config
        self._member = core.member
        self._storage = core.storage
        self._network = core.network
        self._traffic = deps.clients
        self._bcrypt_cost = core.bcrypt_cost
        self._log = deps.log

        self.snapshot_receiver = self._make_snapshot_receiver(deps, layout)
        self._free_space = FreeSpace(deps.scheduler, deps.fs, layout, core.storage.backend)
        self._password_hasher = PasswordHasher(deps.loop)
        self._turns = Turns(deps.scheduler, core.member.main_loop.step_peer_messages)
        self._access = self._make_access()
        self._interceptor = Interceptor(core.member.leadership, self._access)
        self._last_use = self._make_last_use(deps, layout)
        self._busy_keys = BusyKeys(deps.loop)
        self._snapshots = self._snapshot_service(core, deps, layout)
        if config.enable_pprof:
            deps.log.warn("--enable-pprof has no effect; profile this member with py-spy")
        self.monitoring_app = self._make_monitoring_app()

        self._connection_limits = connections_max(raise_open_files_limit())
        limits = self._shared_limits()
        self._tracing = Tracing(config, deps.log) if config.enable_distributed_tracing else None
        methods = list(self._methods())
        self.clients = self._client_transport(methods, client_limits(limits, config))
        self.peers = self._peer_transport(self._make_peer_app(), deps, limits)
        self.corruption = self._make_corruption_checks()
        self.monitoring = self._monitoring_transport(deps, limits)
        self._register_metrics(core, methods)

    def start(self) -> None:
        """Start the periodic tasks of the client and peer services."""
        config = self._config
        self._free_space.start()
        self._last_use.start()
        checks_compact_hash = config.has_feature("CompactHashCheck")
        self.corruption.start(
            config.corrupt_check_time, config.compact_hash_check_time if checks_compact_hash else 0
        )

    def stop_peers(self) -> None:
        """End the communication with other members."""
        self.corruption.stop()
        self.snapshot_receiver.stop()
        self._network.stop()

    def stop(self) -> None:
        """Stop the background tasks of the client services."""
        self._password_hasher.stop()
        self._last_use.stop()
        self._snapshots.stop()
        if self._tracing is not None:
            self._tracing.stop()

    # -- the gRPC services

    def _methods(self) -> Iterator[Method]:
        """Build the gRPC services, and yield their methods. Also sets `_leases` and
        `member_changes`, which the peer port uses too."""
        config = self._config
        member = self._member
        interceptor = self._interceptor
        bytes_max = config.max_request_bytes + GRPC_OVERHEAD_BYTES
        kv = self._kv_service()
        yield from kv.methods(bytes_max)
        guard = LeaderGuard(member.leadership, self._loop, config.election_timeout / 1000)
        yield from self._watch_service(guard).methods(bytes_max)
        self._leases = self._lease_service(guard)
        yield from self._leases.methods(bytes_max)
        client = LocalClient(member.hub, member.watch_catch_up, kv, self._leases, self._access)
        queues = LockQueue(client)
        yield from LockService(queues, interceptor).methods(bytes_max)
        yield from ElectionService(queues, interceptor, guard).methods(bytes_max)
        self.member_changes = self._make_member_changes()
        yield from self._cluster_service().methods(bytes_max)
        health = HealthService()
        yield from self._maintenance_service(health).methods(bytes_max)
        yield from self._downgrade_service().methods(bytes_max)
        yield from self._snapshots.methods(bytes_max)
        yield from self._changes_service().methods(bytes_max)
        yield from self._clients_service().methods(bytes_max)
        yield from self._auth_service().methods(bytes_max)
        yield from health.methods()

    def _kv_service(self) -> KVService:
        member = self._member
        times = ReadTimes(
            self._clock,
            self._log,
            member.runtime.request_times,
            member.runtime.counters,
            self._config.warning_apply_duration,
        )
        return KVService(
            member.runtime,
            member.node,
            member.state.store,
            member.state.membership,
            member.leadership,
            member.proposals,
            member.reads,
            member.sliced_reads,
            member.applier,
            member.header,
            member.quota,
            member.reserve,
            member.compactions,
            self._interceptor,
            self._access,
            self._config.max_txn_ops,
            times,
            self._turns,
        )

    def _watch_service(self, guard: LeaderGuard) -> WatchService:
        member = self._member
        interval = progress_interval(self._config.watch_progress_notify_interval, self._log)
        return WatchService(
            member.runtime,
            member.hub,
            member.watch_catch_up,
            self._interceptor,
            guard,
            random.random,
            interval,
            self._access.permit_watch,
            self._tracing.watch_created if self._tracing else None,
        )

    def _lease_service(self, guard: LeaderGuard) -> LeaseService:
        member = self._member
        forwarder = LeaseForwarder(
            member.runtime,
            member.node,
            member.state.lessor,
            member.state.membership,
            member.leadership,
            self._network,
            self._connection_limits.forwarded,
        )
        return LeaseService(
            member.runtime,
            member.node,
            member.state,
            member.leadership,
            member.proposals,
            member.reads,
            member.apply_loop,
            member.header,
            member.quota,
            member.request_ids,
            member.revoker,
            self._interceptor,
            guard,
            forwarder,
            self._access.permit_lease_keys,
        )

    def _cluster_service(self) -> ClusterService:
        member = self._member
        return ClusterService(
            member.state.membership,
            member.reads,
            member.header,
            self._interceptor,
            self.member_changes,
        )

    def _maintenance_service(self, health: HealthService) -> MaintenanceService:
        member = self._member
        stops_on_defragment = self._config.has_feature("StopGRPCServiceOnDefrag")
        return MaintenanceService(
            member.runtime,
            member.node,
            member.state.store,
            member.state.alarms,
            member.state.membership,
            member.leadership,
            member.proposals,
            member.sliced_reads,
            member.applier,
            member.header,
            member.defragmenter,
            self._storage,
            self._interceptor,
            self._access,
            self.member_changes,
            self.snapshot_receiver,
            health if stops_on_defragment else None,
        )

    def _downgrade_service(self) -> DowngradeService:
        member = self._member
        return DowngradeService(
            member.state.store,
            member.state.membership,
            member.proposals,
            member.reads,
            member.header,
            self._interceptor,
        )

    def _snapshot_service(self, core: Core, deps: Dependencies, layout: DataDir) -> SnapshotService:
        member = self._member
        return SnapshotService(
            deps.scheduler,
            core.recovered.backend.open_snapshot,
            layout.snap,
            self._interceptor,
            self._log,
            member.sliced_reads.backup_seconds,
        )

    def _changes_service(self) -> ChangesService:
        member = self._member
        return ChangesService(
            self._storage.authors,
            member.state.store,
            member.sliced_reads,
            self._interceptor,
            self._access,
        )

    def _clients_service(self) -> ClientsService:
        member = self._member
        return ClientsService(
            self._traffic,
            self._busy_keys,
            self._last_use,
            member.node.id,
            member.state.membership,
            member.hub,
            self._interceptor,
            self._access,
            self._log,
        )

    def _auth_service(self) -> AuthService:
        member = self._member
        return AuthService(
            member.state.store,
            member.proposals,
            member.reads,
            member.header,
            member.applier.auth,
            self._access,
            self._interceptor,
            self._password_hasher,
            self._bcrypt_cost,
            secrets.choice,
        )

    # -- the other handlers and their helpers

    def _make_access(self) -> Access:
        member = self._member
        return Access(
            member.applier.auth.checker,
            member.reads,
            member.apply_loop,
            self._config.client_cert_auth,
            self._log,
        )

    def _make_last_use(self, deps: Dependencies, layout: DataDir) -> LastUseRecorder:
        # A forced start may use an old copy of the directory, which lacks the later requests.
        is_forced = self._config.force_new_cluster
        return LastUseRecorder(
            self._member.runtime,
            self._access,
            self._member.state.membership,
            UseRecord() if is_forced else read_use_record(deps.fs, layout.member),
            deps.wal_thread,
            partial(write_use_record, deps.fs, layout.member),
        )

    def _make_member_changes(self) -> MemberChanges:
        member = self._member
        return MemberChanges(
            member.runtime,
            member.node,
            member.state.membership,
            member.leadership,
            member.proposals,
            member.reads,
            member.inbox,
            self._network,
            self._config.strict_reconfig_check,
        )

    def _make_snapshot_receiver(self, deps: Dependencies, layout: DataDir) -> SnapshotReceiver:
        return SnapshotReceiver(
            scheduler=deps.scheduler,
            network=self._network,
            flusher=deps.flush_thread,
            fs=deps.fs,
            directory=layout.snap,
            index=self._storage.received_index,
            map_bytes=lambda size: map_bytes(max(size, self._config.quota_bytes)),
            log=self._log,
        )

    def _make_corruption_checks(self) -> CorruptionChecks:
        member = self._member
        return CorruptionChecks(
            member.runtime,
            member.node,
            member.state.store,
            member.state.membership,
            member.leadership,
            member.proposals,
            member.reads,
            member.sliced_reads,
            PeerHashes(self._network, self._log),
            self._log,
        )

    def _make_monitoring_app(self) -> MonitoringApp:
        member = self._member
        return MonitoringApp(
            member.runtime,
            member.node,
            member.state.store,
            member.state.alarms,
            member.state.membership,
            member.storage,
            member.leadership,
            member.reads,
            self._log,
        )

    def _make_peer_app(self) -> PeerApp:
        member = self._member
        raft = RaftHttp(self._network, self.snapshot_receiver, self._clock)
        return PeerApp(
            member.runtime,
            member.node,
            member.state,
            member.reads,
            member.sliced_reads,
            member.apply_loop,
            self._network.identity,
            self.member_changes,
            self._leases,
            raft,
            self.monitoring_app,
        )

    # -- the ports

    def _shared_limits(self) -> TransportLimits:
        return TransportLimits(
            connections_max=self._connection_limits.clients,
            concurrent_streams_max=min(self._config.max_concurrent_streams, 2**31 - 1),
            ping_interval_seconds_min=self._config.grpc_keepalive_min_time,
            keepalive_seconds=self._config.grpc_keepalive_interval,
            keepalive_timeout_seconds=self._config.grpc_keepalive_timeout,
            sending_threads=min(SENDING_THREADS_MAX, available_cores() - 1),
        )

    def _client_transport(self, methods: list[Method], limits: TransportLimits) -> Transport:
        """Create a transport for clients that serves `methods` and the reflection service."""
        config = self._config
        access = self._access
        service_names = {method.path[1:].rpartition("/")[0] for method in methods}
        methods += ReflectionService(sorted(service_names)).methods()
        access.require_rules(methods)
        mark_writes(methods)
        self._busy_keys.observe(methods)
        if self._tracing is not None:
            self._tracing.wrap(methods)
        if config.log_level == "debug":
            recent = self._traffic.recent_slow_calls
            report_all_calls(methods, call_reporter(config, self._clock, self._log, recent))
        queue = self._member.runtime.scheduler.gateway
        gateway: Gateway | None = None
        if config.enable_grpc_gateway:
            gateway = Gateway(
                methods,
                access,
                queue,
                self._transport_log,
                config.max_txn_ops,
                cert_auth=config.gateway_cert_auth,
            )
        client_app = ClientApp(
            HttpAccessControl(
                access,
                config.cors,
                config.host_whitelist,
                self._log,
                gateway_cert_auth=config.gateway_cert_auth,
            ),
            gateway,
            self.monitoring_app,
        )
        return Transport(
            methods,
            client_app,
            limits,
            self._transport_log,
            error_status,
            client_app.wants_body_stream,
            websocket_refusal=client_app.websocket_refusal,
            traffic=self._traffic,
            turns=self._turns,
            is_valid_token=access.is_valid_token,
        )

    def _peer_transport(
        self, app: PeerApp, deps: Dependencies, limits: TransportLimits
    ) -> Transport:
        return Transport(
            (),
            app,
            replace(
                limits,
                connections_max=self._connection_limits.peers,
                accepts_per_iteration=PEER_ACCEPTS_PER_ITERATION,
                memory_ceiling_bytes=PEER_PORT_BYTES_MAX,
                http_stream_parse_bytes=SNAPSHOT_READ_BYTES,
            ),
            self._transport_log,
            wants_body_stream=wants_body_stream,
            kind="peer",
            turns=Turns(deps.scheduler),
        )

    def _monitoring_transport(self, deps: Dependencies, limits: TransportLimits) -> Transport:
        return Transport(
            (),
            self.monitoring_app.serve_metrics_port,
            replace(
                limits,
                connections_max=self._connection_limits.metrics,
                memory_ceiling_bytes=METRICS_PORT_BYTES_MAX,
            ),
            self._transport_log,
            turns=Turns(deps.scheduler),
        )

    def _transport_log(self, level: str, message: str, fields: dict[str, Any]) -> None:
        getattr(self._log, level, self._log.info)(message, **fields)

    # -- the metrics

    def _register_metrics(self, core: Core, methods: list[Method]) -> None:
        app = self.monitoring_app
        registry = app.registry
        member = core.member
        storage = core.storage
        server_metrics.register_raft(
            registry,
            member.runtime,
            member.node,
            member.leadership,
            member.proposals,
            member.apply_loop,
        )
        server_metrics.register_identity(
            registry, member.node, member.state.membership, self._config.feature_gates
        )
        server_metrics.register_requests(
            registry, member.runtime, member.applier, self._interceptor
        )
        server_metrics.register_health(registry, member.state.alarms, app.health)
        server_metrics.register_promotions(registry, self.member_changes)
        server_metrics.register_unused(registry)
        server_metrics.register_settings(registry, self._config)
        server_metrics.register_log(registry, self._log)
        storage_metrics.register_disk(
            registry, storage, member.defragmenter, self.snapshot_receiver
        )
        storage_metrics.register_free_space(registry, self._free_space)
        storage_metrics.register_reserve(registry, member.reserve)
        storage_metrics.register_repairs(registry, core.recovered.record)
        register_repair(registry, RepairProgress)
        storage_metrics.register_store(registry, member.state.store, member.applier, storage)
        storage_metrics.register_maintenance(
            registry, member.state.store, member.sliced_reads, member.compactions
        )
        storage_metrics.register_watches(registry, member.hub, member.watch_times)
        storage_metrics.register_leases(registry, member.runtime, member.state.lessor)
        peer_metrics.register_peers(registry, self._network, member.state.membership)
        process_metrics.register_process(registry)
        process_metrics.register_event_loop(registry, core.periodic, app.scrapes)
        process_metrics.register_memory_budget(registry, self.clients.context.memory)
        grpc_metrics.register_grpc(registry, methods)
        if self._config.metrics == "extensive":
            grpc_metrics.register_handling_times(registry, methods)
