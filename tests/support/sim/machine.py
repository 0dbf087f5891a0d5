"""One machine of the cluster and the member process that runs on it.

The process runs the real code of `kvserver.app.core` and below: raft, the WAL, the member loop,
apply, store, watches, leases, membership and the gRPC services. Only files, network and clocks are
simulated.
"""

from __future__ import annotations

import asyncio
import copy
import functools
import json
import random
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any

from kvserver.app.bootstrap import NewCluster, recover
from kvserver.app.core import Core, Dependencies, RaftLimits
from kvserver.app.directory_store import DirectoryStore
from kvserver.app.recovery.disk_space import Disks
from kvserver.app.recovery.repair import DAMAGE, SelfRepair
from kvserver.config import Config
from kvserver.config.complete import complete
from kvserver.errors import FatalError
from kvserver.http.peer_app import PeerApp
from kvserver.limits import GRPC_OVERHEAD_BYTES, WORK_LIMITS, WorkLimits
from kvserver.member.applying.apply_loop import BEFORE_APPLY_FAILPOINT
from kvserver.member.consensus.raft_messages import RaftInbox
from kvserver.member.disk.storage import MemberStorage
from kvserver.membership import Membership, cluster_id, member_id
from kvserver.platform import failpoints
from kvserver.platform.scheduler import Scheduler
from kvserver.raft import plan
from kvserver.raft.ready import Ready
from kvserver.raft.types import HardState, Message
from kvserver.rafthttp.admission.entry import REPEATED_REFILL
from kvserver.rafthttp.admission.gate import Gate
from kvserver.rafthttp.admission.identity import Identity
from kvserver.rafthttp.admission.newcomer import REFILL_SECONDS, Newcomer, Refill
from kvserver.rafthttp.joining import JoinedCluster
from kvserver.rafthttp.transfer import TransferLimits
from kvserver.rpc.access import Access
from kvserver.rpc.concurrency.election import ElectionService
from kvserver.rpc.concurrency.local_client import LocalClient
from kvserver.rpc.concurrency.lock import LockService
from kvserver.rpc.concurrency.lock_queue import LockQueue
from kvserver.rpc.diagnostics.read_times import ReadTimes
from kvserver.rpc.interceptor import Interceptor
from kvserver.rpc.leader_guard import LeaderGuard
from kvserver.rpc.peers.corruption_checks import CorruptionChecks
from kvserver.rpc.peers.lease_forwarder import LeaseForwarder
from kvserver.rpc.peers.member_changes import MemberChanges
from kvserver.rpc.peers.peer_hashes import PeerHashes
from kvserver.rpc.retries import mark_writes
from kvserver.rpc.services.auth import AuthService
from kvserver.rpc.services.cluster import ClusterService
from kvserver.rpc.services.kv import KVService
from kvserver.rpc.services.lease import LeaseService
from kvserver.rpc.services.watch import WatchService
from kvserver.storage.datadir import DataDir, prepare
from kvserver.storage.member_record import MemberRecord, write_record
from kvserver.transport import HttpRequest, HttpResponse, Method
from kvserver.transport.grpc.deadlines import DeadlineWheel
from kvserver.transport.traffic import Traffic
from kvserver.transport.turns import Turns
from kvserver.version import SERVER_VERSION
from tests.support.sim import old_reads
from tests.support.sim.disk import Disk, SimAppendThread, SimFlushThread
from tests.support.sim.hashing import SimPasswordHasher
from tests.support.sim.invariants import Durable, Invariants, WatchedBackend
from tests.support.sim.loop import SimClock, SimLoop
from tests.support.sim.network import Fabric, SimHttpClient, SimNetwork
from tests.support.sim.streams import dial
from tests.support.sim.transfer import LIMITS, Transfers
from tests.support.sim.transfer_invariants import WatchedInbox
from tests.support.sim.world import Death, Violation, World

TOKEN = "sim"


@dataclass(frozen=True)
class Settings:
    """Settings that all members of a run share."""

    snapshot_entries: int = 10_000
    catch_up_entries: int = 5000
    segment_bytes: int = 1 << 16
    work_limits: WorkLimits = WORK_LIMITS
    raft_limits: RaftLimits = field(default_factory=RaftLimits)
    compaction_batch: int = 1000
    fsync_seconds: float = 0.0005
    """The typical duration of an fsync. Some faults increase it temporarily."""
    auto_compaction_revisions: int = 0
    max_wals: int = 5
    is_strict: bool = True
    election_ms: int = 1000
    corruption_check_seconds: float = 0.0
    stutter_seconds: float = 0.0
    quota_bytes: int = 0
    """The backend quota. 0 selects etcd's default, which no run reaches."""
    transfer_limits: TransferLimits = LIMITS
    sends_images: bool = False
    """Whether databases are sent in etcd's format, as in a mixed cluster."""
    has_damage: bool = False
    """Whether files are damaged, which the members must repair themselves (damage.py)."""
    has_admission: bool = False
    """Whether members check each other's data directories, and damage includes lost disks."""
    refill_seconds: float = REFILL_SECONDS
    may_need_damaged: bool = False
    """Whether a change of members can leave the others without a majority (shapes.py)."""
    has_old_reads: bool = False
    """Whether leaders confirm reads as etcd 3.6 does (old_reads.py)."""


class Log:
    """Writes the member's log to the trace."""

    def __init__(self, world: World, name: str) -> None:
        self._world = world
        self._name = name
        self.member_names: dict[str, str] = {}

    def summarize_if_due(self) -> None:
        """Do nothing: the trace omits no line."""

    def info(self, msg: str, **fields: Any) -> None:
        if self._world.lines is not None:
            shown = " ".join(f"{key}={value}" for key, value in fields.items())
            self._world.trace(self._name, f"log: {msg} {shown}")

    debug = warn = fatal = info

    def warn_from(self, source: object, msg: str, **fields: Any) -> bool:
        self.warn(msg, **fields)
        return True

    def error(self, msg: str, **fields: Any) -> None:
        self.info(msg, **fields)
        assert msg != "cancelling a watch that failed", fields


class Machine:
    """A disk, clocks and a network address, with at most one process."""

    def __init__(
        self,
        world: World,
        fabric: Fabric,
        invariants: Invariants,
        settings: Settings,
        name: str,
        founders: Sequence[str],
    ) -> None:
        self.world = world
        self.fabric = fabric
        self.invariants = invariants
        self.settings = settings
        self.name = name
        self.url = peer_url(name)
        self.founders = founders
        self.clock = SimClock(world)
        self.clock.stutter = settings.stutter_seconds
        self.disk = Disk(f"/{name}", may_be_damaged=settings.has_damage)
        self.rng = world.rng(name)
        self._latencies = world.rng(f"{name}/disk")
        self.process: Process | None = None
        self.start_count = 0
        self.is_removed = False
        """Whether the member on this machine was removed from the cluster."""
        self.fsync_seconds = settings.fsync_seconds
        self.disk_fault_due = False
        """Whether an injected disk error is expected to end the process."""
        self.has_bit_rot = False
        """Whether bits of its log or snapshots were flipped."""
        self.is_lost = False
        """Whether the member refuses to start because its disk is damaged."""
        self.has_served = False
        self.has_damaged_file = False
        """Whether a file was damaged after the last successful start."""
        self.is_damaged = False
        """Whether a file was damaged, and the member hasn't begun to serve clients again since."""
        self.repairing: Process | None = None
        """The process that has found damage and waits for a healthy majority."""
        self.repairs = 0
        self.repaired_at = 0.0
        """When the member last began to serve clients again after damage."""
        self.needs_majority = False
        """Whether the member has found damage and has kept its files so far."""
        self.failed_joins = 0
        self.joins = name not in founders
        """Whether the member is started with `--initial-cluster-state existing`."""
        self.refills = 0
        self.lost_disk: tuple[Disk, Durable | None] | None = None
        """The disk that was last taken out, and what was durable on it."""
        self.is_forced = False
        """Whether the member is started with `--force-new-cluster`, until a start succeeds."""
        self.after_start: Callable[[Process], None] = lambda process: None
        fabric.urls[self.url] = name

    @property
    def is_up(self) -> bool:
        return self.process is not None

    def start(self) -> None:
        """Start a process from the contents of the disk. A joining member fails if it can't reach
        the cluster."""
        assert self.process is None
        self.start_count += 1
        self.world.trace(self.name, f"start (life {self.start_count})")
        process = Process(self)
        try:
            process.run()
            self.is_forced = False
            self.after_start(process)
        except Death as death:
            process.on_death(str(death))
        except FatalError as error:
            if self.is_damaged and isinstance(error, DAMAGE):
                process.on_failure(error)
                return
            self.is_lost = self.is_removed = self.has_bit_rot
            self.failed_joins += isinstance(error, NoMemberToJoin)
            is_expected = self.has_bit_rot or isinstance(error, NoMemberToJoin)
            process.exit(f"cannot start: {error}", is_expected=is_expected)

    def crash(self, reason: str = "crash") -> None:
        if (process := self.process or self.repairing) is not None:
            process.on_death(reason)

    def swap_disk(self, *, is_back: bool = False) -> None:
        """Stop the member, and give it an empty disk, or with `is_back` the one it had before."""
        self.crash("its disk is back" if is_back else "its disk is lost")
        durable = self.invariants.durable
        present = self.disk, durable.pop(self.name, None)
        empty = Disk(self.disk.root, may_be_damaged=self.settings.has_damage), None
        self.disk, known = self.lost_disk if is_back else empty
        if known is not None:
            durable[self.name] = known
        self.lost_disk = present
        self.joins = self.is_damaged = True

    def copy_disk(self) -> None:
        """Stop the member, and keep a copy of its disk for `swap_disk(is_back=True)`."""
        self.crash("its disk is copied")
        self.lost_disk = copy.deepcopy((self.disk, self.invariants.durable.get(self.name)))

    @property
    def is_refused_as_repetition(self) -> bool:
        newcomer = getattr(self.process, "newcomer", None)
        return newcomer is not None and REPEATED_REFILL in newcomer.reason

    def latency(self) -> float:
        """Seconds that one disk operation takes."""
        return self._latencies.uniform(0.5, 1.5) * self.fsync_seconds


class NoMemberToJoin(FatalError):
    """A joining member can't reach any member of its cluster."""


def peer_url(name: str) -> str:
    return f"http://{name}:2380"


def name_of(peer_urls: Sequence[str]) -> str:
    return peer_urls[0].removeprefix("http://").removesuffix(":2380")


class Process:
    """One process of a member."""

    def __init__(self, machine: Machine) -> None:
        self.machine = machine
        self.name = machine.name
        self.label = f"{machine.name}#{machine.start_count}"
        self.world = machine.world
        self.fabric = machine.fabric
        self.invariants = machine.invariants
        self.clock = machine.clock
        self.rng = random.Random(machine.rng.getrandbits(64))
        self.loop = SimLoop(self.world, machine.clock, self.on_death, self.on_failure)
        self.scheduler = Scheduler(self.loop, machine.clock.monotonic)
        self.deadlines = DeadlineWheel(self.loop, machine.clock.monotonic)
        self.log = Log(self.world, machine.name)
        self.steps_left: int | None = None
        """The number of Raft steps until this process crashes, or None if no crash is scheduled."""
        """Number of received databases that were stored in files."""
        self.on_end: list[Callable[[], None]] = []
        """Callbacks that break this process's connections when it ends."""
        self.open_calls: dict[Any, Callable[[], None]] = {}
        """Open client calls, with a function that breaks each of them."""
        self.member_id = 0
        self._is_over = False

    # -- building

    def run(self) -> None:
        before, self.world.running = self.world.running, self.loop
        asyncio._set_running_loop(self.loop)
        try:
            self._build()
            self.fabric.processes[self.name] = self
            self.fabric.note_start(self.name)
            self.machine.process = self
            self.machine.has_damaged_file = False
            self.core.cluster.published.add_done_callback(self._published)
            self.core.start()
            self.transfers.listen(self._peer_app)
            if self.network.identity.gate:
                self.loop.create_task(self._get_admitted())
            checks = self.machine.settings.corruption_check_seconds
            self.corruption.start(checks, checks)
        finally:
            self.world.running = before
            asyncio._set_running_loop(before if isinstance(before, SimLoop) else None)

    def _published(self, future: asyncio.Future[None]) -> None:
        self.machine.has_served = True
        if self.machine.is_damaged:
            self.machine.repaired_at = self.world.now
        self.machine.is_damaged = self.machine.has_damaged_file

    async def _get_admitted(self) -> None:
        """Do what `kvserver.app.server` and `command` do for a new or outdated directory."""
        machine, network = self.machine, self.network
        layout = DataDir.at(f"{machine.disk.root}/data")
        disks = Disks(machine.disk.fs, layout, machine.settings.segment_bytes)
        self.newcomer = Newcomer(
            network.identity.gate,
            network,
            (),
            self.log,
            may_refill=True,
            shortage=disks.newcomer_shortage,
            refill_seconds=machine.settings.refill_seconds,
        )
        try:
            await self.newcomer.run()
        except Refill as refill:
            self.world.call_soon(self.fabric, self._refill, refill)
            machine.is_damaged = True

    def _refill(self, refill: Refill) -> None:
        if self._is_over:
            return
        machine = self.machine
        self.on_death("starts again for a refill")
        self._self_repair().refill(refill)
        machine.refills += 1
        self.invariants.durable[self.name] = Durable(HardState(refill.lost_term + 1, 0, 0), 0, 0)
        machine.start()

    def superseded(self, member_id: int) -> None:
        """Do nothing: the simulated network checks every packet."""

    def asked_by_earlier_cluster(self, peer_urls: str) -> None:
        raise Violation(f"{self.name} pauses, although no cluster was founded again")

    def _self_repair(self) -> SelfRepair:
        machine = self.machine
        return SelfRepair(
            self._config(),
            machine.disk.fs,
            DataDir.at(f"{machine.disk.root}/data"),
            SimHttpClient(self),
            self.clock,
            self.log,  # type: ignore[arg-type]
            machine.settings.segment_bytes,
            machine.disk.read_table,
        )

    async def repair(self, damage: FatalError) -> None:
        """Do what `kvserver.app.command` does after damage has stopped a member."""
        machine, repair = self.machine, self._self_repair()
        machine.needs_majority = True
        try:
            await repair.run(damage)
        except FatalError as error:
            machine.is_removed = "was removed" in str(error)
            is_needed = machine.settings.may_need_damaged and "no majority without" in str(error)
            is_expected = machine.is_removed or is_needed
            self.loop.call_soon(functools.partial(self.exit, str(error), is_expected=is_expected))
            return
        machine.needs_majority = False
        machine.repairs += 1
        self.invariants.log_discarded(self)
        self.loop.call_soon(self._start_again)

    def _start_again(self) -> None:
        self.on_death("starts again after a repair")
        self.machine.start()

    def _build(self) -> None:
        machine, settings, loop = self.machine, self.machine.settings, self.loop
        disk, config = machine.disk, self._config()
        layout = DataDir.at(f"{disk.root}/data")
        prepare(disk.fs, layout, self.log)  # type: ignore[arg-type]
        found = recover(
            disk.fs,
            layout.snap,
            layout.wal,
            self._founding(config),
            config.quota_bytes,
            self.log,  # type: ignore[arg-type]
            disk.open_backend,
            settings.segment_bytes,
            disk.records_fs,
        )
        self.member_id = found.member_id
        self._found = found
        self.fabric.names[found.member_id] = self.name
        found.wal = self.invariants.watch_log(self, found)
        found.backend = WatchedBackend(self, found.backend)  # type: ignore[assignment]
        self.append = SimAppendThread(loop, disk.fs, self.fatal, machine.latency)
        self.flush = SimFlushThread(loop, self.fatal, machine.latency)
        self.transfers = Transfers(self, layout.snap)
        deps = Dependencies(
            loop=loop,
            clock=machine.clock,
            scheduler=self.scheduler,
            fs=disk.fs,
            wal_thread=self.append,
            flush_thread=self.flush,  # type: ignore[arg-type]
            make_network=self._make_network,  # type: ignore[arg-type]
            clients=Traffic(loop),
            random=self.rng.randint,
            hash_password=lambda password, cost: password.encode(),
            log=self.log,  # type: ignore[arg-type]
            save_record=self._save_record,
            raft_limits=settings.raft_limits,
            work_limits=settings.work_limits,
            lag_probe_seconds=3600.0,
            plan=self._plan,
        )
        self.core = Core(config, found, deps)
        self.core.member.inbox.removed.add_done_callback(self._removed)
        loop.dial = functools.partial(dial, self)
        self.transfers.receive_databases(self.core)
        self._build_services(config)
        self.invariants.started(self)

    def _save_record(self, record: MemberRecord) -> None:
        disk = self.machine.disk
        write_record(disk.records_fs, f"{disk.root}/data/member", record)

    def _config(self) -> Config:
        machine, settings = self.machine, self.machine.settings
        names = [*machine.founders, *([] if machine.name in machine.founders else [machine.name])]
        return complete(
            {
                "name": machine.name,
                "data-dir": "/data",
                "initial-advertise-peer-urls": (machine.url,),
                "listen-peer-urls": ("http://0.0.0.0:2380",),
                "listen-client-urls": ("http://0.0.0.0:2379",),
                "advertise-client-urls": (f"http://{machine.name}:2379",),
                "initial-cluster": ",".join(f"{name}={peer_url(name)}" for name in names),
                "initial-cluster-token": TOKEN,
                "snapshot-count": settings.snapshot_entries,
                "snapshot-catchup-entries": settings.catch_up_entries,
                "compaction-batch-limit": settings.compaction_batch,
                "max-wals": settings.max_wals,
                "quota-backend-bytes": settings.quota_bytes,
                "strict-reconfig-check": settings.is_strict,
                "election-timeout": settings.election_ms,
            }
        )

    def _founding(self, config: Config) -> NewCluster:
        machine = self.machine
        cluster = {name: (peer_url(name),) for name in machine.founders}
        urls = (machine.url,)
        join = self._join if machine.joins else None
        lone_id = cluster_id([member_id(urls, TOKEN)])  # a random ID would make runs differ
        return NewCluster(
            machine.name,
            urls,
            TOKEN,
            cluster,
            join,
            is_forced=machine.is_forced,
            lone_cluster_id=lone_id,
        )

    def _join(self) -> JoinedCluster:
        """Fetch the cluster's data for a new member from the first member that responds
        (spec/cluster.md §2.2)."""
        for name in sorted(self.fabric.processes):
            other = self.fabric.processes[name]
            if (name, self.name) in self.fabric.cut:
                continue
            members = other.core.state.membership.known_members()
            for member in members:
                if self.machine.url in member.peer_urls:
                    return JoinedCluster(member.id, other.core.recovered.cluster_id, tuple(members))
        raise NoMemberToJoin("no member knows this one")

    def _make_network(
        self, identity: Identity, membership: Membership, inbox: RaftInbox, storage: MemberStorage
    ) -> SimNetwork:
        if self.machine.settings.has_admission:
            identity = identity._replace(gate=self._make_gate(identity, membership))
        client = SimHttpClient(self)
        watched = WatchedInbox(self, inbox)
        snapshots = self.transfers.make_sender(client, identity, watched, storage)
        self.network = SimNetwork(self, identity, client, membership, watched, snapshots)
        return self.network

    def _make_gate(self, identity: Identity, membership: Membership) -> Gate:
        disk = self.machine.disk
        store = DirectoryStore(disk.records_fs, f"{disk.root}/data/member", self.clock, self.log)
        return Gate(
            identity.member_id,
            identity.cluster_id,
            store.load(self._found),
            node=lambda: self.core.member.node,
            membership=membership,
            clock=self.clock,
            save=functools.partial(store.save, self.append),
            events=self,
        )

    def _build_services(self, config: Config) -> None:
        core, loop = self.core, self.loop
        member = core.member
        access = Access(
            member.applier.auth.checker, member.reads, member.apply_loop, True, self.log
        )  # type: ignore[arg-type]
        interceptor = Interceptor(member.leadership, access)
        guard = LeaderGuard(member.leadership, loop, config.election_timeout / 1000)
        changes = MemberChanges(
            member.runtime,
            member.node,
            member.state.membership,
            member.leadership,
            member.proposals,
            member.reads,
            member.inbox,
            self.network,
            config.strict_reconfig_check,
        )  # type: ignore[arg-type]
        leases = LeaseService(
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
            interceptor,
            guard,
            LeaseForwarder(
                member.runtime,
                member.node,
                member.state.lessor,
                member.state.membership,
                member.leadership,
                self.network,
            ),
            access.permit_lease_keys,  # type: ignore[arg-type]
        )
        interval = 1.0
        times = ReadTimes(
            self.clock, self.log, member.runtime.request_times, member.runtime.counters, 1.0
        )  # type: ignore[arg-type]
        turns = Turns(self.scheduler)
        kv = KVService(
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
            interceptor,
            access,
            config.max_txn_ops,
            times,
            turns,
        )
        queues = LockQueue(LocalClient(member.hub, member.watch_catch_up, kv, leases, access))
        services = (
            kv,
            LockService(queues, interceptor),
            ElectionService(queues, interceptor, guard),
            WatchService(
                member.runtime,
                member.hub,
                member.watch_catch_up,
                interceptor,
                guard,
                self.rng.random,
                interval,
                access.permit_watch,
            ),
            leases,
            ClusterService(
                member.state.membership, member.reads, member.header, interceptor, changes
            ),
            AuthService(
                member.state.store,
                member.proposals,
                member.reads,
                member.header,
                member.applier.auth,
                access,
                interceptor,
                SimPasswordHasher(loop),  # type: ignore[arg-type]
                core.bcrypt_cost,
                self.rng.choice,
            ),
        )
        size = config.max_request_bytes + GRPC_OVERHEAD_BYTES
        self.methods: dict[str, Method] = {
            method.path: method for service in services for method in service.methods(size)
        }
        mark_writes(self.methods.values())
        hashes = PeerHashes(self.network, self.log)  # type: ignore[arg-type]
        self.corruption = CorruptionChecks(
            member.runtime,
            member.node,
            member.state.store,
            member.state.membership,
            member.leadership,
            member.proposals,
            member.reads,
            member.sliced_reads,
            hashes,
            self.log,
        )  # type: ignore[arg-type]
        self._peer_app = PeerApp(
            member.runtime,
            member.node,
            member.state,
            member.reads,
            member.sliced_reads,
            member.apply_loop,
            self.network.identity,
            changes,
            leases,
            self.transfers.http,
            _version,
        )

    # -- incoming requests

    @property
    def is_serving(self) -> bool:
        """Whether the client port is open: the member knows the cluster (spec/cluster.md §2.1)."""
        return bool(self.core.cluster.published.done())

    def receive(self, sender: int, messages: Iterable[Message]) -> None:
        self.network.add_remote(sender)
        if self.machine.settings.has_old_reads:
            messages = old_reads.incoming(self.core.member.node, messages)
        self.core.member.inbox.receive(list(messages))

    def serve_http(self, request: HttpRequest, reply: Callable[[HttpResponse], None]) -> None:
        async def work() -> None:
            reply(await self._peer_app(request))

        self.loop.create_task(work())

    def stall_applying(self, seconds: float) -> None:
        """Apply no normal entry for `seconds`, as if one took that long. Raft continues."""
        self.world.trace(self.name, f"applies nothing for {seconds} s")
        member = self.core.member
        if not failpoints.is_armed(BEFORE_APPLY_FAILPOINT):  # which is shared by all members
            failpoints.arm_call(BEFORE_APPLY_FAILPOINT, lambda: None)
        member.apply_loop.delay.is_active = True

        def resume() -> None:
            member.apply_loop.delay.is_active = False
            member.main_loop.wake()

        self.loop.call_later(seconds, resume)

    # -- plans, step by step

    def _plan(self, ready: Ready) -> Iterator[plan.Step]:
        self.invariants.ready(self, ready)
        for step in plan.plan_ready(ready):
            if self.steps_left is not None:
                self._count_down(type(step).__name__)
            self.invariants.step(self, step)
            yield step

    def _count_down(self, before: str) -> None:
        assert self.steps_left is not None
        self.steps_left -= 1
        if self.steps_left <= 0:
            raise Death(f"crash before {before}")

    # -- the end

    def fatal(self, error: BaseException) -> None:
        self.exit(f"fatal: {error}", is_expected=self.machine.disk_fault_due)

    def on_failure(self, error: BaseException) -> None:
        """Stop the process, as an unhandled exception stops a real server."""
        machine = self.machine
        is_old_copy = machine.lost_disk and self._self_repair().is_old_copy(error)
        if machine.is_damaged and isinstance(error, DAMAGE) and not is_old_copy:
            self.on_death(f"finds damage: {error}")
            machine.repairing = Process(machine)
            machine.repairing.loop.create_task(machine.repairing.repair(error))
            return
        if is_old_copy:
            self.on_death("finds that its disk is an old copy")
            self._self_repair().supersede(error)
            self.world.call_soon(self.fabric, machine.start)
            return
        if machine.disk_fault_due and isinstance(error, FatalError | OSError):
            self.fatal(error)
            return
        raise Violation(f"{self.name}: {type(error).__name__}: {error}") from error

    def exit(self, reason: str, *, is_expected: bool) -> None:
        if not is_expected:
            raise Violation(f"{self.name}: {reason}")
        self.on_death(reason)

    def _removed(self, future: asyncio.Future[None]) -> None:
        self.machine.is_removed = True
        self.exit("removed from the cluster", is_expected=True)

    def on_death(self, reason: str) -> None:
        """End the process; unsynced data may be lost."""
        if self._is_over:
            return
        self._is_over = True
        machine = self.machine
        self.world.trace(self.name, f"dies: {reason}")
        self.loop.is_dead = True
        if self.fabric.processes.get(self.name) is self:
            del self.fabric.processes[self.name]
        machine.process = machine.repairing = None
        if hasattr(self, "flush"):
            self.flush.crash(machine.rng)
        if hasattr(self, "transfers"):
            self.transfers.crash(machine.rng)
        machine.disk.crash(machine.rng)
        self.kill()  # its cleanup code must not touch files of the next process
        machine.disk_fault_due = False
        self.invariants.died(self)
        callbacks = [*self.on_end, *self.open_calls.values()]
        self.on_end, self.open_calls = [], {}
        for callback in callbacks:
            callback()

    def kill(self) -> None:
        """End this process's coroutines and the job of its WAL thread."""
        self.loop.kill()
        if hasattr(self, "append"):
            self.append.kill()

    def trace_sent(self, to: int, messages: Sequence[Message]) -> None:
        if self.world.lines is not None:
            shown = " ".join(map(brief, messages))
            self.world.trace(self.name, f"-> {self.fabric.names.get(to, to)}: {shown}")


async def _version(request: HttpRequest) -> HttpResponse:
    body = json.dumps({"etcdserver": SERVER_VERSION, "etcdcluster": "3.0.0"}).encode()
    return HttpResponse(200, {"Content-Type": "application/json"}, body)


def brief(message: Message) -> str:
    """A short description of a message."""
    words = [message.type.name, f"t{message.term}"]
    if message.index:
        words.append(f"i{message.index}:{message.log_term}")
    if message.entries:
        words.append(f"+{len(message.entries)}")
    if message.commit:
        words.append(f"c{message.commit}")
    if message.reject:
        words.append("reject")
    return "/".join(words)
