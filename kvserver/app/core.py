"""Builds the core of a member: raft, the state machines, storage and the main loop.

The server adds listeners, threads and LMDB. The simulator (tests/support/sim) runs the same core
with a simulated network, disk and clock. Everything that differs between the two is in
`Dependencies`."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import NamedTuple

from kvserver.app.bootstrap import Recovered, make_state
from kvserver.app.cluster_member import ClusterMember
from kvserver.app.member_parts import MemberParts
from kvserver.app.recovery.restored_data import is_from_restore
from kvserver.auth.passwords import COST_DEFAULT, COSTS
from kvserver.auth.store import AuthStore
from kvserver.auth.token_options import make_tokens
from kvserver.config import Config
from kvserver.limits import (
    APPEND_BYTES_MAX,
    APPLY_BYTES_MAX,
    INFLIGHT_APPENDS_MAX,
    WORK_LIMITS,
    WorkLimits,
)
from kvserver.member.consensus.raft_messages import RaftInbox
from kvserver.member.disk.flush_thread import FlushThread
from kvserver.member.disk.interfaces import Disk, LogThread
from kvserver.member.disk.storage import MemberStorage
from kvserver.member.loop import Plan
from kvserver.member.periodic_tasks import PROBE_SECONDS, PeriodicTasks
from kvserver.member.runtime import Runtime, Wakeup
from kvserver.membership import Membership
from kvserver.observability.logs import Logger
from kvserver.platform.clock import Clock
from kvserver.platform.scheduler import Scheduler
from kvserver.raft.config import Config as RaftConfig
from kvserver.raft.plan import plan_ready
from kvserver.raft.rawnode import RawNode
from kvserver.rafthttp.admission.identity import Identity
from kvserver.rafthttp.network import PeerNetwork
from kvserver.storage.author_log import AuthorLog
from kvserver.storage.filesystem import FileSystem
from kvserver.storage.member_record import MemberRecord
from kvserver.transport.traffic import Traffic


class RaftLimits(NamedTuple):
    """Limits of raft that have no flag. Only tests change them."""

    append_bytes_max: int = APPEND_BYTES_MAX
    inflight_appends_max: int = INFLIGHT_APPENDS_MAX
    apply_bytes_max: int = APPLY_BYTES_MAX


class Dependencies(NamedTuple):
    """The parts of a member that the test simulator replaces, such as network and disk."""

    loop: asyncio.AbstractEventLoop
    clock: Clock
    scheduler: Scheduler
    fs: FileSystem
    wal_thread: LogThread
    flush_thread: FlushThread
    make_network: Callable[[Identity, Membership, RaftInbox, MemberStorage], PeerNetwork]
    clients: Traffic
    random: Callable[[int, int], int]
    """Returns a random integer between two bounds, inclusive."""
    hash_password: Callable[[str, int], bytes]
    """Hashes a password with the given bcrypt cost."""
    log: Logger
    save_record: Callable[[MemberRecord], None]
    """Writes the file `keydeck.member` (IDs and peers), without blocking the event loop."""
    raft_limits: RaftLimits = RaftLimits()
    work_limits: WorkLimits = WORK_LIMITS
    authors: AuthorLog | None = None
    lag_probe_seconds: float = PROBE_SECONDS
    plan: Plan = plan_ready
    """Puts the steps of a raft `Ready` in a safe order."""


class Core:
    """The raft node, storage, state machines and main loop of one member, built from the data on
    its disk. Used only on the event loop."""

    def __init__(self, config: Config, recovered: Recovered, deps: Dependencies) -> None:
        self.config = config
        self.recovered = recovered
        self.bcrypt_cost = config.bcrypt_cost if config.bcrypt_cost in COSTS else COST_DEFAULT
        runtime = Runtime(
            deps.loop,
            deps.clock,
            deps.log,
            config,
            Wakeup(deps.loop),
            deps.scheduler,
            deps.work_limits,
        )
        self.runtime = runtime
        membership = Membership(recovered.backend, config.max_learners, recovered.known_members)
        auth = self._make_auth(deps, membership)
        state = make_state(recovered.backend, membership, auth, config, deps.work_limits)
        self.state = state
        interrupted_compaction = state.restore(recovered.backend)
        node = self._make_node(deps)
        disk = Disk(
            recovered.backend,
            recovered.wal,
            recovered.snapshotter,
            deps.wal_thread,
            deps.flush_thread,
            deps.authors,
        )
        storage = MemberStorage(runtime, disk, node, membership)
        self.storage = storage
        inbox = RaftInbox(runtime, node)
        urls = tuple(config.initial_advertise_peer_urls)
        identity = Identity(recovered.member_id, recovered.cluster_id, urls)
        network = deps.make_network(identity, membership, inbox, storage)
        self.network = network
        member = MemberParts(
            runtime,
            node,
            state,
            storage,
            inbox,
            network,
            deps.clients,
            deps.plan,
            self._membership_changed,
            is_restored=recovered.has_restore_marker and is_from_restore(node.storage.snapshot),
        )
        self.member = member
        if interrupted_compaction is not None:
            member.compactions.add(interrupted_compaction)
        self.cluster = self._make_cluster_member(deps)
        self.periodic = self._make_periodic_tasks(deps)
        self._save_record = deps.save_record
        self.cluster.published.add_done_callback(lambda _: self._record_members())

    def _membership_changed(self) -> None:
        self.cluster.confirm_members()
        self._record_members()

    def _record_members(self) -> None:
        """Store the member list in the file `keydeck.member`, so that a repair can find the peers
        even if the database is damaged. Nothing is stored until this member has caught up with the
        leader, because its list may be older than the stored list.

        The same write clears the `lost_index` that a repair has left."""
        record = self.recovered.record.with_members(self.state.membership.members())
        record = record._replace(lost_index=0)
        if self.cluster.published.done() and record != self.recovered.record:
            self.recovered.record = record
            self._save_record(record)

    def _make_auth(self, deps: Dependencies, membership: Membership) -> AuthStore:
        config = self.config
        cost = self.bcrypt_cost
        tokens = make_tokens(
            config.auth_token,
            simple_ttl_seconds=config.auth_token_ttl,
            read_file=deps.fs.read_file,
            monotonic=deps.clock.monotonic,
            wall=deps.clock.wall,
            warn=deps.log.warn,
        )
        return AuthStore(
            self.recovered.backend,
            tokens,
            lambda password: deps.hash_password(password, cost),
            membership.rules_version,
        )

    def _make_node(self, deps: Dependencies) -> RawNode:
        config = self.config
        recovered = self.recovered
        limits = deps.raft_limits
        return RawNode(
            RaftConfig(
                id=recovered.member_id,
                random=deps.random,
                election_ticks=config.election_ticks,
                pre_vote=config.pre_vote,
                broadcasts_commits=False,
                supports_early_commit=True,
                append_bytes_max=limits.append_bytes_max,
                inflight_appends_max=limits.inflight_appends_max,
                apply_bytes_max=limits.apply_bytes_max,
                lost_term=recovered.record.lost_term,
                only_other_voter=recovered.record.only_other_voter,
            ),
            recovered.raft_storage,
            recovered.applied_index,
        )

    def _make_cluster_member(self, deps: Dependencies) -> ClusterMember:
        member = self.member
        return ClusterMember(
            self.runtime,
            member.node,
            member.state.membership,
            member.leadership,
            member.proposals,
            member.reads,
            member.apply_loop,
            member.ticker,
            member.membership_tracker,
            member.main_loop,
            self.network,
            self.recovered.record,
            deps.save_record,
        )

    def _make_periodic_tasks(self, deps: Dependencies) -> PeriodicTasks:
        member = self.member
        return PeriodicTasks(
            self.runtime,
            member.state.store,
            member.state.lessor,
            member.state.alarms,
            member.leadership,
            member.proposals,
            member.revoker,
            member.ticker,
            self.storage,
            member.defragmenter,
            member.reserve,
            member.applier.quota_bytes,
            deps.lag_probe_seconds,
        )

    def start(self) -> None:
        """Start the periodic tasks, apply the committed raft entries, and connect to the other
        members."""
        self.periodic.start()
        self.member.quota.resume()
        self.member.main_loop.run_ready()
        self.member.ticker.campaign_if_alone()
        self.cluster.start()

    def stop(self) -> None:
        """Reject new requests and fail those that wait. Doesn't flush applied changes."""
        self.periodic.stop()
        self.member.main_loop.stop()
        self.storage.cancel_flush_timer()
