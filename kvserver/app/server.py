"""Builds a server for one member from its configuration, and starts and stops it.

`MemberServer` locks and loads the data directory. It then combines the `Core` (raft, storage and
state machines) with real threads, the services and the listeners. The peer port opens first.
Clients are served only after the member has published its name and URLs, which needs a quorum."""

from __future__ import annotations

import asyncio
import gc
import os
import random
import shutil
from contextlib import AsyncExitStack, ExitStack, suppress
from functools import partial
from typing import Any

from kvserver.app.bootstrap import Recovered, defragment_above_threshold, recover
from kvserver.app.convert import Limits, from_etcd, reconstruct_record
from kvserver.app.core import Core, Dependencies
from kvserver.app.directory_store import DirectoryStore
from kvserver.app.listeners import Listeners
from kvserver.app.new_cluster import new_cluster_from
from kvserver.app.pause import Paused
from kvserver.app.recovery.disk_space import Disks
from kvserver.app.recovery.forced_marker import ForcedMarker
from kvserver.app.replay import raise_revision_if_requested
from kvserver.app.services import Services, client_traffic
from kvserver.app.systemd import notify_ready
from kvserver.apply.command import OPERATIONS
from kvserver.auth.passwords import hash_password
from kvserver.config import Config
from kvserver.config.security import warn_of_open_urls
from kvserver.errors import FatalError, KeydeckError
from kvserver.http.metrics.server import register_certificates
from kvserver.http.repair_app import RepairApp, RepairProgress
from kvserver.limits import (
    PEER_DIAL_SECONDS_BASE,
    QUOTA_BYTES_WARN,
    SHUTDOWN_GRACE_SECONDS_MIN,
    WORK_LIMITS,
    WorkLimits,
)
from kvserver.member.consensus.raft_messages import RaftInbox
from kvserver.member.disk.flush_thread import FlushThread
from kvserver.member.disk.storage import MemberStorage
from kvserver.member.disk.worker_thread import WorkerThread
from kvserver.member.maintenance.auto_defrag import AutoDefrag
from kvserver.member.maintenance.scrubber import Scrubber
from kvserver.membership import Membership
from kvserver.observability.logs import Logger
from kvserver.platform import failpoints
from kvserver.platform.clock import Clock, SystemClock
from kvserver.platform.compiled import is_compiled
from kvserver.platform.scheduler import Scheduler
from kvserver.platform.url_resolution import local_host
from kvserver.raft.errors import DIVERGED
from kvserver.rafthttp.admission.gate import Gate
from kvserver.rafthttp.admission.identity import Identity
from kvserver.rafthttp.admission.newcomer import Newcomer
from kvserver.rafthttp.admission.running_cluster import FoundingRefused, refuse_if_quorum
from kvserver.rafthttp.http_client import HttpClient
from kvserver.rafthttp.network import PeerNetwork
from kvserver.rafthttp.snapshot_sender import SnapshotSender
from kvserver.storage.author_files import AuthorFiles
from kvserver.storage.author_log import AuthorLog
from kvserver.storage.datadir import DataDir, holds_etcd_database, prepare, reject_diverged
from kvserver.storage.filesystem import RealFileSystem, replace_file
from kvserver.storage.member_record import MemberRecord, read_record, write_record
from kvserver.transport import HttpRequest, HttpResponse
from kvserver.transport import Server as Transport
from kvserver.version import KEYDECK_VERSION, SERVER_VERSION

MEGABYTE = 1 << 20


class MemberServer:
    """One member of a cluster with its listeners, threads and files. Used only on the event
    loop."""

    def __init__(
        self,
        config: Config,
        log: Logger,
        loop: asyncio.AbstractEventLoop,
        clock: Clock | None = None,
        limits: WorkLimits = WORK_LIMITS,
    ) -> None:
        self._limits = limits
        self._config = config
        self._log = log
        self._loop = loop
        self._clock = clock or SystemClock()
        self._fs = RealFileSystem(syncs=not config.unsafe_no_fsync, log=log)
        self._fatal: asyncio.Future[None] = loop.create_future()
        self._admission: asyncio.Task[None] | None = None
        self._layout = DataDir.at(config.data_dir, config.wal_dir)
        directories = (self._layout.root, self._layout.member)
        new_directories = [path for path in directories if not self._fs.exists(path)]
        self._lock = prepare(self._fs, self._layout, log)
        gc.disable()  # until `freeze_gc`
        self._directory_store = DirectoryStore(self._fs, self._layout.member, self._clock, log)
        on_failure = ExitStack()
        try:
            self._listeners = Listeners(config, self._clock, log)
            on_failure.callback(self._listeners.release_peer_ports)
            self._listeners.check_ports()
            is_new_or_restored = read_record(self._fs, self._layout.member) is None
            self._forced = ForcedMarker(self._fs, self._layout)
            self._recovered = self._recover()
            if is_new_or_restored:
                # A restore reuses revisions, so older records would name the wrong authors.
                shutil.rmtree(self._layout.authors, ignore_errors=True)
            self._build()
        except BaseException as error:
            gc.enable()
            on_failure.close()
            if isinstance(error, FoundingRefused):
                self._remove_new_directories(new_directories)
            self._lock.release()
            raise

    # -- building

    def _remove_new_directories(self, new_directories: list[str]) -> None:
        """Remove the newly created directories after the member has refused to create a cluster.
        Otherwise a later restore would refuse to write into them."""
        with suppress(OSError):
            if self._layout.member in new_directories:
                self._fs.remove_tree(self._layout.member)
            if self._layout.root in new_directories:
                os.rmdir(self._layout.root)

    def _recover(self) -> Recovered:
        config = self._config
        if config.force_new_cluster:
            self._check_forced_start()
        else:
            reject_diverged(self._fs, self._layout)
        if holds_etcd_database(self._fs, self._layout):
            limits = Limits(config.quota_bytes, config.max_learners, config.drops_v2_keys)
            tls_problem = self._listeners.peer_tls_problem
            from_etcd(self._fs, self._layout, limits, self._clock.monotonic, self._log, tls_problem)
        if config.quota_bytes > QUOTA_BYTES_WARN:
            self._log.warn("quota exceeds the recommended maximum", quota_bytes=config.quota_bytes)
        new_cluster = new_cluster_from(
            config,
            self._listeners.peer_client,
            self._clock.wall(),
            self._begin_new_history,
        )
        recovered = recover(
            self._fs,
            self._layout.snap,
            self._layout.wal,
            new_cluster,
            config.quota_bytes,
            self._log,
        )
        raise_revision_if_requested(recovered, config, self._log)
        self._forced.record_start(is_forced=config.force_new_cluster)
        # The file `diverged` keeps a member stopped, so that no leader overwrites entries that only
        # this member has. After --force-new-cluster there is no other member, so remove the file.
        if self._fs.exists(self._layout.diverged):
            self._fs.unlink(self._layout.diverged)
        threshold = config.bootstrap_defrag_threshold_megabytes * MEGABYTE
        if threshold:
            defragment_above_threshold(recovered.backend, threshold, self._log)
        return recovered

    def _check_forced_start(self) -> None:
        """Raise `FatalError` if `--force-new-cluster` would destroy a working cluster."""
        record = read_record(self._fs, self._layout.member)
        if record is None or holds_etcd_database(self._fs, self._layout):
            record = reconstruct_record(self._fs, self._layout)
        if record is None:
            return
        config = self._config
        # Members that are forced at the same time must find each other.
        self._listeners.reserve_peer_ports()
        own_urls = (*config.listen_peer_urls, *config.initial_advertise_peer_urls)
        try:
            refuse_if_quorum(record, config.other_peer_urls, self._listeners.peer_client, own_urls)
            self._directory_store.refuse_superseded(record.member_id)
        except FatalError:
            # A supervisor repeats this start, which must not succeed when the others are down.
            self._forced.record_start(is_forced=True)
            raise

    def _begin_new_history(self, member_id: int, removes_members: bool) -> None:
        """Separate this member from all that know its directory, including the members of an
        earlier recovery from a copy of it."""
        if removes_members:
            self._forced.refuse_forgotten_flag()
        self._directory_store.renew(member_id)

    def _build(self) -> None:
        loop = self._loop
        self._wal_thread = WorkerThread("append", loop, self._clock, self._set_fatal_error)
        self._flush_thread = FlushThread(loop, self._clock, self._set_fatal_error)
        self._scheduler = Scheduler(loop, self._clock.monotonic, self._wal_thread.yield_gil)
        clients = client_traffic(self._config, loop, self._clock, self._log)
        deps = Dependencies(
            loop=loop,
            clock=self._clock,
            scheduler=self._scheduler,
            fs=self._fs,
            wal_thread=self._wal_thread,
            flush_thread=self._flush_thread,
            make_network=self._make_network,
            clients=clients,
            random=random.SystemRandom().randint,
            hash_password=hash_password,
            log=self._log,
            save_record=self._save_record,
            work_limits=self._limits,
            authors=self._open_author_log(),
        )
        self._core = Core(self._config, self._recovered, deps)
        self._removed = self._core.member.inbox.removed
        self._services = Services(self._core, deps, self._layout)
        registry = self._services.monitoring_app.registry
        register_certificates(registry, self._listeners.certificate_ends)

    def _open_author_log(self) -> AuthorLog | None:
        bytes_max = self._config.author_log_bytes
        if not bytes_max:
            return None
        files = AuthorFiles(self._layout.authors, bytes_max, self._config.author_log_retention)
        return AuthorLog(files, self._loop, self._clock, OPERATIONS, self._log)

    def _save_record(self, record: MemberRecord) -> None:
        def write() -> None:
            try:
                write_record(self._fs, self._layout.member, record)
            except OSError as error:
                # Continue, because only a repair needs the list. The next start tries again.
                self._log.warn("failed to store the member list", error=str(error))

        self._wal_thread.submit(write, lambda _: None)

    def _make_network(
        self, identity: Identity, membership: Membership, inbox: RaftInbox, storage: MemberStorage
    ) -> PeerNetwork:
        loop = self._loop
        store = self._directory_store
        self._gate = Gate(
            identity.member_id,
            identity.cluster_id,
            store.load(self._recovered),
            node=lambda: self._core.member.node,
            membership=membership,
            clock=self._clock,
            save=partial(store.save, self._wal_thread),
            events=self,
        )
        identity = identity._replace(gate=self._gate)
        client = HttpClient(
            loop,
            self._listeners.peer_client,
            self._local_host(),
            PEER_DIAL_SECONDS_BASE + self._config.election_timeout / 1000,
        )
        snapshots = SnapshotSender(
            self._scheduler, client, identity, inbox, storage, self._layout.snap, self._log
        )
        return PeerNetwork(
            loop=loop,
            clock=self._clock,
            identity=identity,
            client=client,
            membership=membership,
            raft=inbox,
            snapshots=snapshots,
            log=self._log,
            read_seconds_max=self._config.raft_read_timeout,
            write_seconds_max=self._config.raft_write_timeout,
        )

    def superseded(self, member_id: int) -> None:
        self._core.network.reconnect(member_id)

    def asked_by_earlier_cluster(self, peer_urls: str) -> None:
        self._set_fatal_error(Paused(self._gate.own(), peer_urls))

    def _local_host(self) -> str:
        """Return the source address for connections to peers: the advertised peer address if the
        feature gate SetMemberLocalAddr is on (spec/config.md §2.8). "" lets the system choose."""
        if not self._config.has_feature("SetMemberLocalAddr"):
            return ""
        urls = self._config.initial_advertise_peer_urls
        host = local_host(urls)
        if host:
            self._log.info("setting member local address", local_addr=host)
        else:
            self._log.warn(
                "unable to set a member local address due to lack of suitable local addresses",
                advertise_peer_urls=urls,
            )
        return host

    # -- running

    async def start(self) -> None:
        """Start the member and return once it serves clients. Raises `FatalError` if it can't
        start."""
        self._log.info(
            "starting an etcd server",
            etcd_version=SERVER_VERSION,
            keydeck_version=KEYDECK_VERSION,
            is_compiled=is_compiled(),
            local_member_id=f"{self._recovered.member_id:x}",
            data_dir=self._config.data_dir,
        )
        self._loop.set_exception_handler(self._callback_failed)
        self._wal_thread.start()
        self._flush_thread.start()
        await self._serve_failpoints()
        self._core.storage.read_ahead.start()
        services = self._services
        if self._config.has_feature("InitialCorruptCheck") and self._recovered.applied_index:
            await services.corruption.check_before_start()
        self._log.info("configuring peer listeners", listen_peer_urls=self._config.listen_peer_urls)
        await self._listeners.listen_to_peers(services.peers)
        listening_since = self._clock.monotonic()
        freeze_gc()
        is_repairing = self._core.member.node.is_repairing
        await self._join_cluster()
        if self._gate.own().is_founder:
            listened_seconds = self._clock.monotonic() - listening_since
            await asyncio.sleep(self._limits.founder_seconds - listened_seconds)
            await self.wait(self._core.cluster.published)  # raises if an earlier cluster has asked
        if self._removed.done():
            return
        self._log.info(
            "configuring client listeners", listen_client_urls=self._config.listen_client_urls
        )
        if self._core.state.auth.is_enabled and self._listeners.admits_clients_as_peers():
            self._log.warn(
                "the client and peer ports trust the same CA, so any client can bypass "
                "authentication on the peer port; use a separate CA or --peer-cert-allowed-cn"
            )
        warn_of_open_urls(self._config, self._log, is_auth_enabled=self._core.state.auth.is_enabled)
        await self._listeners.listen_to_clients(services.clients)
        services.monitoring_app.are_client_ports_open = True
        if is_repairing:
            await self._listeners.listen_to_monitoring(services.monitoring)
        self._log.info("ready to serve client requests")
        notify_ready(os.environ, self._log)

    async def _join_cluster(self) -> None:
        """Start raft, and wait until this member has published itself. If that needs a repair or
        the other members' admission, the client ports report the progress meanwhile."""
        config = self._config
        published = self._core.cluster.published
        is_repairing = self._core.member.node.is_repairing
        newcomer = Newcomer(
            self._gate,
            self._core.network,
            config.other_peer_urls,
            self._log,
            may_refill=config.self_repair,
            shortage=Disks(self._fs, self._layout).newcomer_shortage,
        )
        receiver = self._services.snapshot_receiver

        def progress() -> RepairProgress:
            reason = newcomer.reason or receiver.shortage(self._core.member.node.applied_index)
            return self._repair_progress()._replace(
                is_repairing=is_repairing or bool(reason), waiting_reason=reason
            )

        app = RepairApp(self._recovered.member_id, progress)
        async with AsyncExitStack() as status:
            if is_repairing:
                await status.enter_async_context(self._listeners.repairing(app))
            self._core.start()
            self._services.start()
            self._start_maintenance()
            self._admission = self._loop.create_task(self._run_newcomer(newcomer))
            if not is_repairing:  # /livez and /metrics don't wait for a quorum
                await self._listeners.listen_to_monitoring(self._services.monitoring)
                await self.wait(published, newcomer.has_waited, receiver.has_lacked_space)
                if not published.done():
                    client_ports = self._listeners.repairing(app, has_metrics=False)
                    await status.enter_async_context(client_ports)
            await self.wait(published)

    async def _run_newcomer(self, newcomer: Newcomer) -> None:
        try:
            await newcomer.run()
        except Exception as error:
            self._set_fatal_error(error)

    @property
    def is_being_repaired(self) -> bool:
        """Whether this member's repair is unfinished, and it knows a leader that can send the
        data."""
        node = self._core.member.node
        return node.is_repairing and node.leader != 0

    def _repair_progress(self) -> RepairProgress:
        node = self._core.member.node
        stats = self._core.network.stats.values()
        discarded_bytes = self._services.snapshot_receiver.discarded_bytes
        return RepairProgress(
            received_bytes=sum(peer.received_bytes for peer in stats) - discarded_bytes,
            pending_entries=max(node.last_replayed_index, node.committed) - node.applied_index,
        )

    def _start_maintenance(self) -> None:
        """Start the periodic search for damaged data and the automatic defragmentation. Both stop
        with the scheduler."""
        config = self._config
        storage = self._core.storage
        Scrubber(self._scheduler, storage, config.scrub_interval).start()
        if config.auto_defrag:
            member = self._core.member
            AutoDefrag(
                self._core.runtime,
                member.state,
                member.quota,
                member.defragmenter,
                storage,
                self._layout.snap,
            ).start()

    async def _serve_failpoints(self) -> None:
        """Open the failpoint endpoint if `GOFAIL_HTTP=host:port` is set. For tests only."""
        address = os.environ.get("GOFAIL_HTTP", "")
        failpoints.arm_from_variable(os.environ.get("GOFAIL_FAILPOINTS", ""))
        if address:
            self._failpoints = Transport((), answer_failpoints)
            host, _, port = address.rpartition(":")
            await self._failpoints.listen_tcp(host or "127.0.0.1", int(port), serve_grpc=False)

    async def wait(self, *other_futures: asyncio.Future[None]) -> None:
        """Wait until this member is removed or fails, or one of `other_futures` completes.
        Raises the member's fatal error, if it has one."""
        futures = (self._fatal, self._removed, *other_futures)
        await asyncio.wait(futures, return_when=asyncio.FIRST_COMPLETED)
        if self._fatal.done():
            self._fatal.result()

    async def stop(self, grace_seconds: float = 1.0) -> None:
        """Reject new requests, finish the running ones, write everything to disk and close the
        files.

        `grace_seconds` is the total time allowed for transferring the leadership and for finishing
        the running requests."""
        ends_at = self._clock.monotonic() + grace_seconds
        services = self._services
        log_fields = {"name": self._config.name, "data_dir": self._config.data_dir}
        self._log.info("closing etcd server", **log_fields)
        if not self._fatal.done():
            await services.member_changes.transfer_leadership(grace_seconds, self._log)
        seconds_left = ends_at - self._clock.monotonic()
        drain_seconds_min = min(grace_seconds, SHUTDOWN_GRACE_SECONDS_MIN)
        await services.clients.drain(max(seconds_left, drain_seconds_min))
        if self._admission is not None:
            self._admission.cancel()
        self._core.cluster.stop()
        # Without a quorum's acceptance, an old copy could catch up by being started and stopped.
        if self._core.cluster.published.done() and not self._fatal.done():
            await self._core.network.report_stop()
        services.stop_peers()
        await services.peers.drain(0)
        await services.monitoring.drain(0)
        services.stop()
        self._core.stop()
        # Flush the applied changes. Skip that while a received snapshot waits to be installed,
        # because no flush can run then. The next start installs the snapshot.
        if not (self._fatal.done() or self._core.storage.is_installing):
            durable: asyncio.Future[None] = self._loop.create_future()
            self._core.storage.when_durable(lambda: durable.set_result(None))
            await asyncio.wait((durable, self._fatal), return_when=asyncio.FIRST_COMPLETED)
        # A running flush needs the event loop, so it must end before the blocking calls below.
        await self._flush_thread.close()
        if self._core.storage.authors is not None:
            await self._core.storage.authors.close()
        self._wal_thread.stop()
        self._core.storage.read_ahead.stop()
        self._recovered.backend.close()
        self._recovered.wal.close()
        self._lock.release()
        self._log.info("closed etcd server", **log_fields)

    def _set_fatal_error(self, error: BaseException) -> None:
        if not self._fatal.done():
            self._core.member.main_loop.stop()
            self._fatal.set_exception(error)
            if DIVERGED in str(error):
                with suppress(OSError):
                    replace_file(self._fs, self._layout.diverged, f"{error}\n".encode())

    def _callback_failed(self, loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        """Handle an uncaught exception on the event loop.

        Socket errors, and expected errors of requests that were cancelled, don't stop the member.
        Any other exception does, because the member's state might be half changed."""
        error = context.get("exception")
        is_expected = isinstance(error, KeydeckError) and not isinstance(error, FatalError)
        is_socket_error = isinstance(error, OSError) or "transport" in context
        is_cancelled_request = "future" in context and is_expected
        if error is None or is_socket_error or is_cancelled_request:
            self._log.warn(str(context.get("message", "event loop")), error=repr(error))
            return
        self._set_fatal_error(error)


def freeze_gc() -> None:
    """Exclude all objects created at startup from garbage collection. They are long-lived, and a
    full collection of a million index entries would take long."""
    gc.enable()
    gc.collect()
    gc.freeze()
    gc.set_threshold(50_000, 20, 1000)


async def answer_failpoints(request: HttpRequest) -> HttpResponse:
    status, text = failpoints.handle_request(request.method, request.path, request.body.decode())
    return HttpResponse(status, {"Content-Type": "text/plain; charset=utf-8"}, text.encode())
