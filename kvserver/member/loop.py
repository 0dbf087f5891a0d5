"""The main loop of a member, which drives raft and the state machines.

Each iteration passes the new proposals to raft as one batch, carries out raft's `Ready`, and
applies committed entries. Two threads write to the disks; only immutable values are passed to them.

Proposals that arrive during a WAL write form the next batch (group commit)."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from functools import partial

from kvserver import errors
from kvserver.apply.applier import Applier
from kvserver.apply.auth import AuthApplier
from kvserver.apply.command import Kind
from kvserver.auth.checker import Checker
from kvserver.limits import GRPC_OVERHEAD_BYTES, REMOVED_STOP_SECONDS
from kvserver.member.applying.apply_loop import ApplyLoop, Boundary
from kvserver.member.applying.snapshot_installer import SnapshotInstaller
from kvserver.member.consensus.leader_checks import HeartbeatTimer, SlowDiskTransfer, TimeoutErrors
from kvserver.member.consensus.pause_detector import PauseDetector
from kvserver.member.consensus.raft_messages import Network, RaftInbox, RaftMessageQueue
from kvserver.member.disk.defragmenter import Defragmenter
from kvserver.member.disk.storage import MemberStorage
from kvserver.member.entry_forms import EntryForms
from kvserver.member.event_log import EventLog
from kvserver.member.failpoint_delay import FailpointDelay
from kvserver.member.maintenance.compaction_runner import CompactionRunner
from kvserver.member.maintenance.quota_alarm import QuotaAlarm
from kvserver.member.proposals import CallbackWaiter, ProposalQueue
from kvserver.member.reads import ReadIndexQueue
from kvserver.member.runtime import Runtime
from kvserver.member.sliced_reads import SlicedReads
from kvserver.member.state_machines import StateMachines
from kvserver.membership.ids import RequestIds
from kvserver.membership.member import Member
from kvserver.observability.watch_times import WatchTimes
from kvserver.platform import failpoints
from kvserver.platform.scheduler import Job
from kvserver.proto import rpc_pb2
from kvserver.raft.plan import (
    AppendEntries,
    ApplyEntries,
    NotifyReadStates,
    SaveSnapshot,
    SendAfterPersist,
    SendMessages,
    Step,
)
from kvserver.raft.rawnode import RawNode
from kvserver.raft.ready import Ready
from kvserver.raft.types import ConfChange, ConfChangeType, HardState, Snapshot
from kvserver.transport.traffic import Traffic
from kvserver.watch.hub import WatchHub
from kvserver.wire.response_header import ResponseHeaderEncoder

Plan = Callable[[Ready], Iterable[Step]]
"""A function that orders the work in a raft `Ready`: `plan_ready`, or a test's replacement."""
TRANSFER_TIMED_OUT = "etcdserver: request timed out, leader transfer took too long"


class MemberLoop:
    """Drives raft, storage and the state machines of one member."""

    def __init__(
        self,
        runtime: Runtime,
        node: RawNode,
        state: StateMachines,
        storage: MemberStorage,
        inbox: RaftInbox,
        network: Network,
        clients: Traffic,
        plan: Plan,
        on_membership: Callable[[], None],
    ) -> None:
        self.node = node
        self.member_id = node.id
        self.request_ids = RequestIds(node.id, int(runtime.clock.wall() * 1000))
        self.state = state
        self.store = state.store
        self.lessor = state.lessor
        self.alarms = state.alarms
        self.membership = state.membership
        self.inbox = inbox
        self._storage = storage
        self._network = network
        self._clients = clients
        self._plan = plan
        self._on_membership = on_membership
        self._init_runtime(runtime)
        self._init_status(node)
        self._init_reading(runtime, node, state, storage)
        self._init_writing(runtime, node, state, storage)
        self._init_applying(runtime, node, state, storage)
        self._init_consensus(runtime, node, inbox, network)
        self._wakeup.when_requested(self._woken)

    def _init_runtime(self, runtime: Runtime) -> None:
        self.loop = runtime.loop
        self.clock = runtime.clock
        self.counters = runtime.counters
        self.request_times = runtime.request_times
        self.request_timeout_seconds = runtime.request_timeout_seconds
        self.scheduler = runtime.scheduler
        self._wakeup = runtime.wakeup
        self._log = runtime.log
        self.election_seconds = runtime.election_seconds
        self._pauses = PauseDetector(
            runtime.clock.monotonic(), runtime.config.heartbeat_seconds, runtime.election_seconds
        )

    def _init_status(self, node: RawNode) -> None:
        self.leader = 0
        self.is_leader = False
        self.is_learner = node.id in node.conf_state.learners
        self.is_stopped = False
        self.revokes_in_flight = 0
        self.membership_updates = 0
        """A counter that grows with each snapshot and each applied or refused conf change."""
        self._is_conf_change_committed = False
        """Whether this follower must apply a conf change before it responds to the leader."""
        self._unsynced_hard_state: HardState | None = None
        """A raft hard state that hasn't been written yet, because losing it in a crash is harmless.
        It is written to the WAL with the next entries."""
        self._is_saving_commit = False
        """Whether raft's work waits for the write that `Ready.saves_commit_first` asks for."""
        self._started_term = 0
        """The latest term in which this member, as the leader, has applied the term's first
        entry."""
        self._leadership_changed = asyncio.Event()

    def _init_reading(
        self, runtime: Runtime, node: RawNode, state: StateMachines, storage: MemberStorage
    ) -> None:
        """Create the parts that serve reads and watches."""
        self.header = ResponseHeaderEncoder(self._network.identity.cluster_id, node.id)
        self.header.set_term(node.term)
        self.watch_times = WatchTimes(runtime.clock.monotonic)
        self.hub = WatchHub(
            state.store,
            self.header,
            runtime.config.max_request_bytes + GRPC_OVERHEAD_BYTES,
            self.watch_times,
            lambda error: runtime.log.error("cancelling a watch that failed", error=repr(error)),
            runtime.limits,
        )
        self.sliced_reads = SlicedReads(runtime.scheduler.requests, storage.read_ahead)
        self.reads = ReadIndexQueue(runtime, node, self.request_ids)

    def _init_writing(
        self, runtime: Runtime, node: RawNode, state: StateMachines, storage: MemberStorage
    ) -> None:
        """Create the parts that propose a write and execute it."""
        self.compactions = CompactionRunner(runtime, storage)
        self.applier = Applier(
            store=state.store,
            lessor=state.lessor,
            alarms=state.alarms,
            membership=state.membership,
            auth=AuthApplier(state.auth, Checker(state.auth, state.lease_keys)),
            quota_bytes=runtime.config.quota_bytes,
            on_compaction=self.compactions.add,
        )
        self.proposals = ProposalQueue(
            runtime, node, self.request_ids, EntryForms(state.membership)
        )
        self.defragmenter = Defragmenter(runtime, storage)
        self.quota = QuotaAlarm(
            runtime,
            node.id,
            self.applier,
            self.proposals,
            storage,
            self.compactions,
            self.defragmenter,
        )

    def _init_applying(
        self, runtime: Runtime, node: RawNode, state: StateMachines, storage: MemberStorage
    ) -> None:
        """Create the parts that process committed entries and received snapshots."""
        self._events = EventLog(runtime.log, self._network.identity.cluster_id, node.id, state)
        self.apply_loop = ApplyLoop(
            runtime,
            node,
            self.applier,
            storage,
            self.proposals,
            self.header,
            self.hub,
            self.sliced_reads,
            self.quota,
            self._events,
        )
        self._installer = SnapshotInstaller(
            runtime, state, storage, self.sliced_reads, self.compactions
        )
        self._applying = Job(runtime.scheduler.applying, self._apply)
        self._watch_catch_up = Job(runtime.scheduler.maintenance, self.hub.step)

    def _init_consensus(
        self, runtime: Runtime, node: RawNode, inbox: RaftInbox, network: Network
    ) -> None:
        """Create the parts that exchange raft messages and keep raft's time."""
        self.messages = RaftMessageQueue(runtime, node, inbox, network)
        self._heartbeats = HeartbeatTimer(runtime, node)
        self._slow_disk = SlowDiskTransfer(runtime, node)
        self._timeouts = TimeoutErrors(network, self.membership, runtime.election_seconds)
        self._ready_delay = FailpointDelay("raftBeforeSave", runtime)
        """The delay that a failpoint can insert before a raft `Ready` is handled. During the delay
        raft gets no ticks or messages, as in etcd. Reads and committed entries are still
        processed."""

    # -- one iteration

    def wake(self) -> None:
        """Schedule an iteration of the member's loop."""
        self._wakeup.request()

    def _woken(self, _: asyncio.Future[None]) -> None:
        self._wakeup.when_requested(self._woken)
        self._iterate()

    def _iterate(self) -> None:
        if self.is_stopped or self._ready_delay.is_active:
            return
        if self.inbox.received:
            self.messages.step_received(
                leads=self.is_leader, drops_appends=self._storage.is_disk_behind
            )
        if self.messages.forwarded:
            self.messages.step_forwarded(self._pauses.ran_at, may_append=self._storage.may_append)
        if self.proposals.new:
            self.proposals.give_to_raft(self._storage.may_append)
        if self.reads.waiting and self.leader:
            self.reads.start_round(self._pauses.ran_at)
        self.run_ready()

    def step_peer_messages(self) -> None:
        """Process the messages of other members now, so that busy clients don't delay them."""
        if self.inbox.received:
            self._iterate()

    def run_ready(self) -> None:
        """Process raft's pending Readys, then apply committed entries."""
        while self.node.has_ready() and not self._is_saving_commit:
            if failpoints.is_armed("raftBeforeSave") and self._ready_delay.holds_next_step():
                return
            ready = self.node.ready()
            if ready.soft_state is not None:
                self._events.raft_changed(ready.soft_state, self.node.term)
                self._note_leader(ready.soft_state.leader)
            if ready.saves_commit_first:
                self._is_saving_commit = True
                self._storage.append(ready.hard_state, [], partial(self._commit_saved, ready))
                break
            for step in self._plan(ready):
                self._carry_out(step)
        if (self.apply_loop.queue or self.reads.rounds) and self._apply():
            self._applying.wake()

    def _commit_saved(self, ready: Ready) -> None:
        self._is_saving_commit = False
        if not self.is_stopped:
            for step in self._plan(ready):
                self._carry_out(step)
            self.wake()

    # -- raft's steps

    def _carry_out(self, step: Step) -> None:
        if isinstance(step, AppendEntries):
            self._append_entries(step)
        elif isinstance(step, ApplyEntries):
            self._queue_entries(step)
        elif isinstance(step, SendMessages):
            self.messages.send(step.messages)
        elif isinstance(step, SendAfterPersist):
            self._send_after_persist(step)
        elif isinstance(step, NotifyReadStates):
            for state in step.read_states:
                self.reads.confirm(state.context, state.index)
        elif isinstance(step, SaveSnapshot):
            self._storage.save_received(step.snapshot)
        elif self.messages.may_install(step):
            self._install(step.snapshot)

    def _append_entries(self, step: AppendEntries) -> None:
        if not step.must_sync:
            self._unsynced_hard_state = step.hard_state
            return
        if step.entries and self.apply_loop.applied_index >= self.node.history_index:
            self.apply_loop.current_at = self._pauses.ran_at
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

    def _queue_entries(self, step: ApplyEntries) -> None:
        self.apply_loop.add(step.entries)
        if not self.is_leader and any(entry[2] for entry in step.entries):
            self._is_conf_change_committed = True
        # Clients of this member wait for these entries, but not for the next steps.
        if self.proposals.forwarded and self._apply():
            self._applying.wake()

    def _send_after_persist(self, step: SendAfterPersist) -> None:
        """Queue raft messages until the WAL write that they confirm is done. A follower first
        applies any committed conf change (spec/raft.md §2)."""
        if self._is_conf_change_committed:
            self._is_conf_change_committed = False
            while self.apply_loop.queue:
                self._apply_slice(may_wait=False)
        self.messages.send_after_persist(step)

    def _install(self, snapshot: Snapshot) -> None:
        failpoints.hit("raftBeforeApplySnap")
        self.apply_loop.queue.clear()  # these entries are in the snapshot
        self._installer.install(snapshot, lambda: self._installed(snapshot))

    def _installed(self, snapshot: Snapshot) -> None:
        self._events.state_changed(is_history=True)
        self._follow_membership()
        self.apply_loop.installed(snapshot.index, snapshot.term)
        self.hub.history_replaced()
        self.schedule_hub()
        self._log.info("applied snapshot", snapshot_index=snapshot.index)
        failpoints.hit("raftAfterApplySnap")
        failpoints.hit("raftAfterWALRelease")
        self.wake()

    # -- applying

    def _apply(self) -> bool:
        """Apply committed entries for one time slice, run the reads that waited for them, and send
        all responses. Return whether more entries can be applied."""
        if self.is_stopped:
            return False
        queue = self.apply_loop.queue
        while queue and self._apply_slice():
            continue
        if self.reads.rounds:
            self.reads.run(self.apply_loop.applied_index)
        self._clients.outbox.flush()  # now, and not after the event loop has polled all sockets
        return bool(queue) and not self.apply_loop.is_waiting

    def _apply_slice(self, *, may_wait: bool = True) -> bool:
        """Apply committed raft entries for a short time. Return whether the caller should call this
        again at once."""
        boundary = self.apply_loop.run(may_wait=may_wait)
        if self.hub.has_work:
            self.schedule_hub()
        if boundary is None:
            return False
        if boundary is Boundary.CONF_CHANGE:
            self._conf_changed()
        else:
            self._term_started()
        return True

    def schedule_hub(self) -> None:
        """Start to send past events to the watchers that are behind."""
        self._watch_catch_up.wake()

    def _conf_changed(self) -> None:
        self._events.state_changed(is_history=self.applied_index <= self.node.history_index)
        self._follow_membership()
        if self._unsynced_hard_state is not None:
            # The commit index has to reach the disk now. A member that restarts without it would
            # wait for the vote of a removed member.
            self._storage.append(self._unsynced_hard_state, [], self.wake)
            self._unsynced_hard_state = None
        self.wake()

    def confirm_members(self, listed: Iterable[Member]) -> None:
        """Adopt the member list of a peer that has applied the same conf changes."""
        for kind, number in self.membership.confirm(listed):
            self._log.warn("corrected a member from the cluster's list", member_id=f"{number:x}")
            self.node.apply_conf_change(ConfChange(0, ConfChangeType(kind), number, b""))
        self._storage.note_conf_state(self.node.conf_state, self.applied_index)
        self._storage.note_applied(self.applied_index, self.node.term_at(self.applied_index) or 0)
        self._conf_changed()

    def _follow_membership(self) -> None:
        """Update this member's components after the cluster's membership has changed."""
        self.membership_updates += 1
        self.is_learner = self.member_id in self.node.conf_state.learners
        if self.membership.get(self.member_id) and not self.node.is_repairing:
            self.membership.joined_members = ()
        self._network.reconcile()
        self._on_membership()
        if self.membership.is_removed(self.member_id):
            # Not at once: the leader's own removal has to reach the other members first.
            self.loop.call_later(REMOVED_STOP_SECONDS, self.inbox.report_removed)

    @property
    def applied_index(self) -> int:
        """The index of the last entry applied to the state machines."""
        return self.apply_loop.applied_index

    # -- leadership

    @property
    def has_leader(self) -> bool:
        return self.leader != 0

    def _note_leader(self, leader: int) -> None:
        if leader and leader != self.leader:
            self.counters.leader_changes += 1
            self._timeouts.leader_since = self.clock.monotonic()
            self.reads.fail_unconfirmed(errors.LeaderChanged())
            self.messages.release_held()
        self.leader = leader
        was_leader = self.is_leader
        self.is_leader = leader == self.member_id
        if not was_leader or not self.is_leader:
            self._pauses.note_leadership_known()
        self.header.set_term(self.node.term)
        if was_leader and not self.is_leader:
            self.lessor.demote()
            self._network.abort_snapshots()
        self._notify_leadership()

    def _term_started(self) -> None:
        """Handle the first applied entry of a raft term. If this member is the leader, start the
        lease deadlines (spec/lease.md P1).

        A rejected conf change is an empty entry too, so this can be called again in the same term.
        Restarting the deadlines then would extend leases that are being revoked."""
        if self.membership.joined_members:
            self._follow_membership()  # a repair ends with such an entry
        term = self.apply_loop.applied_term
        if self.is_leader and self._started_term < term == self.node.term:
            self._started_term = term
            self.lessor.promote(self.clock.monotonic(), self.election_seconds)
            self._notify_leadership()

    def _notify_leadership(self) -> None:
        self._leadership_changed.set()
        self._leadership_changed.clear()

    async def leader_known(self) -> None:
        while not self.leader:
            await self._leadership_changed.wait()

    async def term_started(self, after: int) -> int:
        """Wait until this member is the leader in a term greater than `after`, and has applied all
        entries that earlier leaders committed. Return that term."""
        while self._started_term <= after:
            await self._leadership_changed.wait()
        return self._started_term

    async def move_leader(self, target: int) -> None:
        """Transfer the leadership to `target`. Raises `RequestError` when it takes too long."""
        self.node.transfer_leader(target)
        self.wake()
        try:
            async with asyncio.timeout(self.request_timeout_seconds):
                while self.leader != target:
                    await self._leadership_changed.wait()
        except TimeoutError:
            raise errors.RequestError(TRANSFER_TIMED_OUT) from None

    def is_active_leader(self, now: float) -> bool:
        """Whether this leader can be sure that no other member has been elected. After its process
        was paused for several ticks, the result is False until a quorum confirms the leadership
        (spec/lease.md K7). The caller must check that this member is the leader."""
        return not self._pauses.is_leadership_doubtful(now)

    def is_blocked(self, now: float) -> bool:
        """Whether this member's raft has stalled for so long that others may have a new leader."""
        return (
            self._ready_delay.is_active
            and self._pauses.is_tick_overdue(now)
            and not self.node.is_alone
        )

    async def responsive(self) -> None:
        """Wait until this member can serve a linearizable read and its current WAL writes have
        finished. As in etcd, the call doesn't return while the disk is stalled. Raises
        `RequestError`."""
        await self.reads.readable()
        written = asyncio.Event()
        self._storage.after_appends(written.set)
        try:
            async with asyncio.timeout(self.request_timeout_seconds):
                await written.wait()
        except TimeoutError:
            raise errors.Timeout from None

    async def confirm_leadership(self) -> None:
        """Check with a quorum whether this member still leads, so that `is_leader` is up to date.
        Raises `RequestError`."""
        pauses = self._pauses
        pauses.note_running(self.clock.monotonic(), is_leader=True)
        before = (self.node.term, pauses.long_pauses)
        if not self.node.is_alone:
            await self.reads.readable()
        # Responses that waited in a socket during a pause prove nothing about later requests.
        if self.node.is_leader and (self.node.term, pauses.long_pauses) == before:
            pauses.note_leadership_known()

    # -- expired leases

    def revoke_expired(self, lease_id: int) -> None:
        """Propose to revoke an expired lease. If that fails, it becomes due again later."""
        request = rpc_pb2.LeaseRevokeRequest(ID=lease_id)
        waiter = CallbackWaiter(self._revoked)
        root = self.applier.auth.store.internal_root  # spec/auth.md §3
        self.revokes_in_flight += 1
        try:
            self.proposals.propose_as_leader(Kind.LEASE_REVOKE, request, waiter, root)
        except errors.RequestError as error:
            self._revoked(error)

    def _revoked(self, error: errors.RequestError | None) -> None:
        self.revokes_in_flight -= 1
        if error is None:
            self.counters.leases_expired += 1

    # -- time

    def start(self) -> None:
        """Apply the committed entries, and campaign at once if this member is the only voter."""
        self.quota.resume()
        self.run_ready()
        self._campaign_alone()

    def _campaign_alone(self) -> None:
        """Campaign at once if this member is the only voter (spec/cluster.md §4)."""
        is_sole_voter = self.node.conf_state.voters == (self.member_id,)
        if is_sole_voter and not self.leader and not self._storage.appends_under_way:
            self.node.campaign()
            self.wake()

    def _tick_raft(self) -> None:
        """Advance raft's clock by one tick. A follower or candidate skips the tick while a WAL
        write is in progress.

        Otherwise, with a very slow disk, each election would time out before the votes are written,
        and no leader would ever be elected."""
        if self.node.is_leader or not self._storage.appends_under_way:
            self.node.tick()

    def fast_forward(self, ticks: int) -> None:
        """Advance raft's clock by `ticks` at startup if no leader is known, to start the first
        election sooner (spec/cluster.md §4)."""
        if not self.leader and not self.is_stopped:
            for _ in range(ticks):
                self._tick_raft()
            self.wake()

    def tick(self, now: float) -> None:
        """Advance raft and the timeouts by one heartbeat interval."""
        before = now - self.request_timeout_seconds
        timeout_error = partial(self._timeouts.choose, self.leader)
        self.proposals.expire(before, now - self.election_seconds, timeout_error)
        self.messages.expire(before)
        self.reads.expire(now)
        if self._ready_delay.is_active:
            return
        self._pauses.note_running(now, is_leader=self.node.leader == self.member_id)
        self._heartbeats.tick(now)
        self._tick_raft()
        self._campaign_alone()
        self._slow_disk.tick(now)
        if self.node.is_leader:
            self.messages.release_held()  # after a leadership transfer that failed
        if self.leader:
            self.reads.retry_rounds(now)
        self.wake()

    def stop(self) -> None:
        """Reject new requests and fail those that wait (spec/kv.md E6)."""
        self.is_stopped = True
        self.scheduler.stop()
        self.messages.stop()
        self.proposals.stop()
        self.reads.stop()
