"""The event loop of a member: it owns raft, the state machines and everything that changes them.

In one iteration the new proposals become one batch of raft entries, raft's `Ready` is carried out
in the order that `plan_ready` gives, and committed entries are applied. Two threads write to the
disks; only immutable values are passed to them.

Proposals that arrive while entries are being written are the next batch (group commit).
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any

from kvserver import errors
from kvserver.apply.applier import Applier
from kvserver.apply.auth import AuthApplier
from kvserver.apply.command import Kind
from kvserver.auth import Checker
from kvserver.limits import GRPC_OVERHEAD_BYTES, MISSED_TICKS_MAX, REMOVED_STOP_SECONDS
from kvserver.member.applying.apply_loop import NO_CHANGE, ApplyLoop
from kvserver.member.applying.snapshot_installer import SnapshotInstaller
from kvserver.member.consensus.heartbeat_timer import HeartbeatTimer
from kvserver.member.consensus.raft_messages import Network, RaftInbox, RaftMessageQueue
from kvserver.member.consensus.slow_disk_transfer import SlowDiskTransfer
from kvserver.member.disk.storage import MemberStorage
from kvserver.member.entry_forms import EntryForms
from kvserver.member.failpoint_delay import FailpointDelay
from kvserver.member.maintenance.compaction_runner import CompactionRunner
from kvserver.member.proposals import CallbackWaiter, ProposalQueue
from kvserver.member.reads import ReadIndexQueue
from kvserver.member.runtime import Runtime
from kvserver.member.sliced_reads import Background
from kvserver.member.state_machines import StateMachines
from kvserver.membership.ids import RequestIds
from kvserver.observability.watch_times import WatchTimes
from kvserver.platform import failpoints
from kvserver.proto import rpc_pb2
from kvserver.raft import RawNode, Ready, plan_ready
from kvserver.raft.plan import (
    AppendEntries,
    ApplyEntries,
    InstallSnapshot,
    NotifyReadStates,
    SaveSnapshot,
    SendAfterPersist,
    SendMessages,
    Step,
)
from kvserver.raft.status import Status
from kvserver.raft.types import HardState, Snapshot
from kvserver.transport.traffic import Traffic
from kvserver.watch import WatchHub
from kvserver.wire.response_header import ResponseHeaderEncoder

Plan = Callable[[Ready], Iterable[Step]]
"""`plan_ready`, or that of the simulator, which may end the member between any two steps."""


class MemberLoop:
    """A running member."""

    def __init__(
        self,
        runtime: Runtime,
        node: RawNode,
        state: StateMachines,
        storage: MemberStorage,
        inbox: RaftInbox,
        network: Network,
        clients: Traffic,
        plan: Plan = plan_ready,
    ) -> None:
        config = runtime.config
        self.loop = runtime.loop
        self.clock = runtime.clock
        self.counters = runtime.counters
        self.request_times = runtime.request_times
        self.request_timeout_seconds = runtime.request_timeout_seconds
        self.node = node
        self.member_id = node.id
        self.request_ids = RequestIds(node.id, int(runtime.clock.wall() * 1000))
        self.leader = 0
        self.is_leader = False
        self.is_learner = node.id in node.conf_state.learners
        self.is_stopped = False
        # The parts.
        self.store = state.store
        self.lessor = state.lessor
        self.alarms = state.alarms
        self.membership = state.membership
        self.header = ResponseHeaderEncoder(network.identity.cluster_id, node.id)
        self.header.set_term(node.term)
        self.watch_times = WatchTimes(runtime.clock.monotonic)
        self.hub = WatchHub(
            state.store,
            self.header,
            config.max_request_bytes + GRPC_OVERHEAD_BYTES,
            self.watch_times,
            lambda error: runtime.log.error("cancelling a watch that failed", error=repr(error)),
        )
        self.background = Background(runtime, storage)
        self.compactions = CompactionRunner(runtime, storage)
        self.applier = Applier(
            store=state.store,
            lessor=state.lessor,
            alarms=state.alarms,
            membership=state.membership,
            auth=AuthApplier(state.auth, Checker(state.auth, self.lease_keys)),
            space=storage.backend,
            quota_bytes=config.quota_bytes,
            on_compaction=self.compactions.add,
        )
        self.proposals = ProposalQueue(
            runtime, node, self.request_ids, EntryForms(state.membership)
        )
        self.reads = ReadIndexQueue(runtime, node, self.request_ids)
        self.inbox = inbox
        self.messages = RaftMessageQueue(runtime, node, inbox, network)
        self.apply_loop = ApplyLoop(
            runtime,
            node,
            self.applier,
            storage,
            self.proposals,
            self.header,
            self.hub,
            self.background,
        )
        self._heartbeats = HeartbeatTimer(runtime, node)
        self._slow_disk = SlowDiskTransfer(runtime, node)
        self._ready_delay = FailpointDelay("raftBeforeSave", runtime)
        """While it is active, this member neither ticks nor steps messages, like etcd's raft loop;
        it still reads and applies."""
        self._installer = SnapshotInstaller(
            runtime, state, storage, self.background, self.compactions
        )
        self._storage = storage
        self._network = network
        self._clients = clients
        self._plan = plan
        self._wakeup = runtime.wakeup
        self._log = runtime.log
        self._election_seconds = runtime.election_seconds
        self._stall_seconds = MISSED_TICKS_MAX * config.heartbeat_seconds
        self._is_conf_change_committed = False
        """Whether this follower has to apply before it responds to the leader."""
        self._unsynced_hard_state: HardState | None = None
        """Can be written together with the next entries, because it may be lost in a crash."""
        self._leader_since = 0.0
        self._started_term = 0
        """The last term in which this member was leader and had applied its first entry."""
        self._leadership_waiters: list[asyncio.Future[None]] = []
        self._has_stalled = False
        """Whether this leader was paused for so long that another may have been elected."""
        self._is_apply_scheduled = False
        self._is_hub_scheduled = False
        self._is_nospace_proposed = False
        self._step_handlers: dict[type, Callable[[Any], None]] = {
            AppendEntries: self._append_entries,
            ApplyEntries: self._apply_entries,
            NotifyReadStates: self._notify_read_states,
            SendMessages: self.messages.send,
            SendAfterPersist: self._send_after_persist,
            SaveSnapshot: self._save_snapshot,
            InstallSnapshot: self._install_snapshot,
        }
        self._wakeup.when_requested(self._woken)

    # -- one iteration

    def wake(self) -> None:
        """Run an iteration soon."""
        self._wakeup.request()

    def _woken(self, _: asyncio.Future[None]) -> None:
        self._wakeup.when_requested(self._woken)
        self._iterate()

    def _iterate(self) -> None:
        if self.is_stopped or self._ready_delay.is_active:
            return
        if self.inbox.received:
            self.messages.step_received(self.proposals.now, leads=self.is_leader)
        if self.proposals.new:
            self.proposals.give_to_raft(self._storage.may_append)
        if self.reads.waiting and self.leader:
            self.reads.ask(self.proposals.now)
        self.run_ready()

    def run_before_clients(self) -> None:
        """Writes to the log and messages of other members, which busy clients must not delay."""
        self._storage.let_append_run()
        if self.inbox.received:
            self._iterate()

    def run_ready(self) -> None:
        """Carry out everything that raft requires now, then apply."""
        while self.node.has_ready():
            if failpoints.is_armed("raftBeforeSave") and self._ready_delay.holds_next_step():
                self.reads.is_immediate = False
                return
            ready = self.node.ready()
            if ready.soft_state is not None:
                self._note_leader(ready.soft_state.leader)
            for step in self._plan(ready):
                self._step_handlers[type(step)](step)
        if not self.reads.is_immediate:
            self.reads.is_immediate = self.node.read_index_now() is not None
        if self.apply_loop.queue or self.reads.rounds:
            self._apply()

    # -- raft's steps

    def _append_entries(self, step: AppendEntries) -> None:
        if not step.must_sync:
            self._unsynced_hard_state = step.hard_state
            return
        hard_state = step.hard_state or self._unsynced_hard_state
        self._unsynced_hard_state = None
        self._storage.append(hard_state, step.entries, partial(self._appended, step.number))

    def _appended(self, number: int) -> None:
        if not self.is_stopped:
            self._persisted(number)
            self._iterate()

    def _persisted(self, number: int) -> None:
        self.node.persisted(number)
        for snapshot in self.messages.persisted(number, leads=self.is_leader):
            self._install(snapshot)

    def _apply_entries(self, step: ApplyEntries) -> None:
        self.apply_loop.add(step.entries)
        if not self.is_leader and any(entry[2] for entry in step.entries):
            self._is_conf_change_committed = True
        if self.proposals.forwarded:
            self._apply()  # clients of this member wait for it, but none for the next steps

    def _notify_read_states(self, step: NotifyReadStates) -> None:
        for state in step.read_states:
            self.reads.confirm(state.context, state.index)

    def _send_after_persist(self, step: SendAfterPersist) -> None:
        """A conf change takes effect before this member confirms the entries after it
        (spec/raft.md §2)."""
        if self._is_conf_change_committed:
            self._is_conf_change_committed = False
            while self.apply_loop.queue:
                self._apply_slice(may_wait=False)
        self.messages.send_after_persist(step)

    def _save_snapshot(self, step: SaveSnapshot) -> None:
        self._storage.save_received(step.snapshot)

    def _install_snapshot(self, step: InstallSnapshot) -> None:
        snapshot = self.messages.take_installable(step)
        if snapshot is not None:
            self._install(snapshot)

    def _install(self, snapshot: Snapshot) -> None:
        failpoints.hit("raftBeforeApplySnap")
        self.apply_loop.queue.clear()  # these entries are in the snapshot
        self._installer.install(snapshot, lambda: self._installed(snapshot))

    def _installed(self, snapshot: Snapshot) -> None:
        self._follow_membership()
        self.apply_loop.installed(snapshot.index, snapshot.term)
        self.hub.history_replaced()
        self.schedule_hub()
        self._log.info("applied snapshot", snapshot_index=snapshot.index)
        failpoints.hit("raftAfterApplySnap")
        failpoints.hit("raftAfterWALRelease")
        self.wake()

    # -- applying

    def _apply(self) -> None:
        """Apply committed entries for one slice, run the reads that waited for them, and send all
        responses."""
        if self.is_stopped:
            return
        queue = self.apply_loop.queue
        while queue and self._apply_slice():
            continue
        if self.reads.rounds:
            self.reads.run(self.apply_loop.applied_index)
        self._clients.outbox.flush()  # now, and not after the event loop has polled all sockets
        if queue and not self._is_apply_scheduled and not self.apply_loop.delay.is_active:
            self._is_apply_scheduled = True
            self.loop.call_soon(self._apply_next)

    def _apply_next(self) -> None:
        self._is_apply_scheduled = False
        self._storage.let_append_run()
        self._apply()

    def _apply_slice(self, *, may_wait: bool = True) -> bool:
        """Whether the slice ended early, and the next one is to follow at once."""
        result = self.apply_loop.run(may_wait=may_wait)
        if self.hub.has_work:
            self.schedule_hub()
        if result is NO_CHANGE:
            return False
        if result.is_conf_changed:
            self._conf_changed()
        if result.is_term_started:
            self._term_started()
        if result.is_over_quota:
            self.raise_nospace()
        return result.is_conf_changed or result.is_term_started

    def _conf_changed(self) -> None:
        self._follow_membership()
        if self._unsynced_hard_state is not None:
            # The commit index has to reach the disk now. A member that restarts without it would
            # wait for the vote of one that was removed.
            self._storage.append(self._unsynced_hard_state, [], self.wake)
            self._unsynced_hard_state = None
        self.wake()

    def _follow_membership(self) -> None:
        """Raft's configuration and the membership have changed."""
        self.reads.is_immediate = False  # until the next iteration
        self.is_learner = self.member_id in self.node.conf_state.learners
        self._network.reconcile()
        if self.membership.is_removed(self.member_id):
            # Not at once: the leader's own removal has to reach the other members first.
            self.loop.call_later(REMOVED_STOP_SECONDS, self.inbox.note_removed)

    @property
    def applied_index(self) -> int:
        """The last entry whose effects are in the state machines."""
        return self.apply_loop.applied_index

    def lease_keys(self, lease_id: int) -> Sequence[bytes]:
        """The keys of a lease, in ascending order; none of an unknown one. Valid until the next
        entry is applied: permission checks of every put can't afford a copy."""
        keys = self.lessor.keys(lease_id)
        if keys and self.store.index.pending_count(keys[0], keys[-1] + b"\0"):
            return self.store.still_attached(list(keys))
        return keys

    # -- leadership

    @property
    def has_leader(self) -> bool:
        return self.leader != 0

    def _note_leader(self, leader: int) -> None:
        self.reads.is_immediate = False  # until the end of this iteration
        if leader and leader != self.leader:
            self.counters.leader_changes += 1
            self._leader_since = self.clock.monotonic()
            self.reads.fail_unconfirmed(errors.LeaderChanged())
            self.messages.release_held()
        self.leader = leader
        was_leader, self.is_leader = self.is_leader, leader == self.member_id
        if not was_leader or not self.is_leader:
            self._has_stalled = False
        self.header.set_term(self.node.term)
        if was_leader and not self.is_leader:
            self.lessor.demote()
        self._notify_leadership()

    def _term_started(self) -> None:
        """A leader's first entry is applied. If it is this member's, its leases get their deadlines
        (spec/lease.md P1).

        Only once in a term: a rejected conf change is an empty entry too, and new deadlines would
        extend leases that are being revoked.
        """
        term = self.apply_loop.applied_term
        if self.is_leader and self._started_term < term == self.node.term:
            self._started_term = term
            self.lessor.promote(self.clock.monotonic(), self._election_seconds)
            self._notify_leadership()

    def _notify_leadership(self) -> None:
        waiters, self._leadership_waiters = self._leadership_waiters, []
        for waiter in waiters:
            if not waiter.done():
                waiter.set_result(None)

    async def _leadership_changed(self) -> None:
        waiter: asyncio.Future[None] = self.loop.create_future()
        self._leadership_waiters.append(waiter)
        await waiter

    async def leader_known(self) -> None:
        while not self.leader:
            await self._leadership_changed()

    async def term_started(self, after: int) -> int:
        """Wait until this member leads in a term after `after`, and has applied everything that
        earlier leaders committed. Returns the term."""
        while self._started_term <= after:
            await self._leadership_changed()
        return self._started_term

    async def move_leader(self, target: int) -> None:
        """Transfer the leadership to `target`. Raises `RequestError` when it takes too long."""
        self.node.transfer_leader(target)
        self.wake()
        try:
            async with asyncio.timeout(self.request_timeout_seconds):
                while self.leader != target:
                    await self._leadership_changed()
        except TimeoutError:
            raise errors.RequestError(
                "etcdserver: request timed out, leader transfer took too long"
            ) from None

    def is_active_leader(self, now: float) -> bool:
        """Whether this leader hasn't been paused for more than a few ticks since it last knew that
        it leads: no other member can have been elected meanwhile (spec/lease.md K7)."""
        return not self._has_stalled and now - self.proposals.now <= self._stall_seconds

    def is_blocked(self, now: float) -> bool:
        """Whether raft hasn't run for so long that the other members may have another leader."""
        return (
            self._ready_delay.is_active
            and now - self.proposals.now > self._stall_seconds
            and not self.node.is_alone
        )

    async def responsive(self) -> None:
        """Wait until a linearizable read may run and the disk has finished the appends under way:
        etcd answers no such read while its disk stalls. Raises `RequestError`."""
        await self.reads.readable()
        written = asyncio.Event()
        self._storage.after_appends(written.set)
        try:
            async with asyncio.timeout(self.request_timeout_seconds):
                await written.wait()
        except TimeoutError:
            raise errors.Timeout from None

    async def confirm_leadership(self) -> None:
        """Ask a quorum whether this member still leads. Raises `RequestError`, or returns:
        `is_leader` is up to date then."""
        now = self.clock.monotonic()
        self._has_stalled = not self.is_active_leader(now)
        self.proposals.now = now
        term = self.node.term
        if not self.node.is_alone:
            await self.reads.readable()
        if self.node.is_leader and self.node.term == term:
            self._has_stalled = False

    # -- space

    def check_quota(self, cost: int) -> None:
        """Reject a request that doesn't fit the quota, and raise the alarm (spec/kv.md L5)."""
        if not self.applier.has_room_for(cost):
            self.raise_nospace()
            raise errors.NoSpace

    def raise_nospace(self) -> None:
        """Propose the NOSPACE alarm for this member, unless it is proposed already."""
        if self._is_nospace_proposed:
            return
        self._is_nospace_proposed = True

        def settled(error: errors.RequestError | None) -> None:
            self._is_nospace_proposed = False

        request = rpc_pb2.AlarmRequest(
            action=rpc_pb2.AlarmRequest.ACTIVATE,
            memberID=self.member_id,
            alarm=rpc_pb2.NOSPACE,
        )
        self._log.warn("database space exceeded", quota_bytes=self.applier.quota_bytes)
        waiter = CallbackWaiter(settled)
        self.proposals.propose(Kind.ALARM, request, waiter)

    # -- watching

    def schedule_hub(self) -> None:
        """Send past events to slow watchers, slice by slice, between other work."""
        if not self._is_hub_scheduled and not self.is_stopped:
            self._is_hub_scheduled = True
            self.loop.call_soon(self._step_hub)

    def _step_hub(self) -> None:
        self._is_hub_scheduled = False
        if self.hub.step():
            self._storage.let_append_run()
            self.schedule_hub()

    # -- time

    def start(self) -> None:
        """Apply what is committed already; the only voter campaigns at once."""
        self.run_ready()
        self._campaign_alone()

    def _campaign_alone(self) -> None:
        """The only voter campaigns at once, because no other member can lead (spec/cluster.md
        §4)."""
        is_sole_voter = self.node.conf_state.voters == (self.member_id,)
        if is_sole_voter and not self.leader and not self._storage.appends_under_way:
            self.node.campaign()
            self.wake()

    def _tick_raft(self) -> None:
        """Count a tick, unless it could start an election while this member's own disk is writing.

        A campaign needs that disk for the new term and the vote. One that starts before the
        previous vote is written makes the vote worthless, and a disk slower than the ticks would
        never elect a leader. A leader sends heartbeats whatever its disk does.
        """
        if self.node.is_leader or not self._storage.appends_under_way:
            self.node.tick()

    def fast_forward(self, ticks: int) -> None:
        """Spend most of the first election timeout at once: an existing leader would have sent a
        heartbeat by now (spec/cluster.md §4)."""
        if not self.leader and not self.is_stopped:
            for _ in range(ticks):
                self._tick_raft()
            self.wake()

    def tick(self, now: float) -> None:
        """One heartbeat interval has passed."""
        before = now - self.request_timeout_seconds
        self.proposals.expire(before, now - self._election_seconds, self._timeout_of)
        self.messages.expire(before)
        self.reads.expire(now)
        if self._ready_delay.is_active:
            return
        if now - self.proposals.now > self._stall_seconds and self.node.leader == self.member_id:
            self._has_stalled = True
        self.proposals.now = now
        self._heartbeats.tick(now)
        self._tick_raft()
        self._campaign_alone()
        self._slow_disk.tick(now)
        if self.node.is_leader:
            self.messages.release_held()  # after a leadership transfer that failed
        if self.leader:
            self.reads.ask_again(now)
        self.wake()

    def _timeout_of(self, started_at: float) -> errors.RequestError:
        """The error for a write of unknown outcome (spec/kv.md E5)."""
        earliest = self._leader_since - 2 * self._election_seconds
        if earliest < started_at < self._leader_since:
            return errors.TimeoutDueToLeaderFail()
        if self.leader and not self._was_connected_since(started_at):
            return errors.TimeoutDueToConnectionLost()
        return errors.Timeout()

    def _was_connected_since(self, time: float) -> bool:
        """Whether the connection to the leader, or a leader's connections to a quorum, have been up
        since `time`."""

        def is_connected(member: int) -> bool:
            since = self._network.active_since(member)
            return since is not None and since < time

        if self.leader != self.member_id:
            return is_connected(self.leader)
        members = [member.id for member in self.membership.members()]
        connected = sum(member == self.member_id or is_connected(member) for member in members)
        return connected > len(members) // 2

    def raft_status(self) -> Status:
        return self.node.status()

    def stop(self) -> None:
        """Reject new requests and fail those that wait (spec/kv.md E6)."""
        self.is_stopped = True
        self.background.stop()
        self.compactions.stop()
        self.messages.stop()
        self.proposals.stop()
        self.reads.stop()
