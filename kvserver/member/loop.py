"""The main loop of a member, which drives raft and the state machines.

Each iteration does three things:

1. It gives raft its input: messages from other members, new proposals and waiting reads.
2. It carries out raft's output, a `Ready`, which lists entries to write and messages to send.
3. It applies the committed entries, and responds to the clients that wait for them.

The loop never waits for the disk. A thread writes the WAL, and the end of each write starts another
iteration. Proposals and entries that arrive during a write form the next batch (group commit).

Start reading at `_iterate`. The parts are built in `app/member_parts.py`."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from functools import partial

from kvserver.member.applying.apply_loop import ApplyLoop, Boundary
from kvserver.member.applying.snapshot_installer import SnapshotInstaller
from kvserver.member.consensus.leadership import Leadership
from kvserver.member.consensus.membership_tracker import MembershipTracker
from kvserver.member.consensus.pause_detector import PauseDetector
from kvserver.member.consensus.raft_messages import RaftInbox, RaftMessageQueue
from kvserver.member.consensus.revision_raise import RevisionRaise
from kvserver.member.disk.storage import MemberStorage
from kvserver.member.event_log import EventLog
from kvserver.member.failpoint_delay import FailpointDelay
from kvserver.member.proposals import ProposalQueue
from kvserver.member.reads import ReadIndexQueue
from kvserver.member.runtime import Runtime
from kvserver.membership.member import Member
from kvserver.platform import failpoints
from kvserver.platform.scheduler import Job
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
from kvserver.raft.types import EntryType, HardState, Snapshot
from kvserver.transport.traffic import Traffic
from kvserver.watch.hub import WatchHub

Plan = Callable[[Ready], Iterable[Step]]
"""A function that orders the work in a raft `Ready`: `plan_ready`, or a test's replacement."""


class MemberLoop:
    """Drives raft, storage and the state machines of one member. Used only on the event loop."""

    def __init__(
        self,
        *,
        runtime: Runtime,
        node: RawNode,
        plan: Plan,
        storage: MemberStorage,
        inbox: RaftInbox,
        messages: RaftMessageQueue,
        revision_raise: RevisionRaise,
        proposals: ProposalQueue,
        reads: ReadIndexQueue,
        apply_loop: ApplyLoop,
        installer: SnapshotInstaller,
        hub: WatchHub,
        watch_catch_up: Job,
        clients: Traffic,
        leadership: Leadership,
        membership_tracker: MembershipTracker,
        events: EventLog,
        pauses: PauseDetector,
        ready_delay: FailpointDelay,
    ) -> None:
        self._runtime = runtime
        self._node = node
        """The raft state machine."""
        self._plan = plan
        self._storage = storage
        """Writes the WAL and the database in threads."""
        self._inbox = inbox
        """The received raft messages that raft hasn't seen yet."""
        self._messages = messages
        """Passes received messages to raft, and sends raft's messages."""
        self._raise = revision_raise
        """Raises the revision after a restore."""
        self._proposals = proposals
        """The writes of this member's clients, until they are applied."""
        self._reads = reads
        """The linearizable reads that can't run yet."""
        self._apply_loop = apply_loop
        """Queues and applies committed entries."""
        self._installer = installer
        """Replaces this member's state with a snapshot from the leader."""
        self._hub = hub
        """Sends events to watchers."""
        self._watch_catch_up = watch_catch_up
        """Sends past events to the watchers that are behind."""
        self._clients = clients
        """The calls on the client port, and their unsent responses."""
        self._leadership = leadership
        """Tracks which member is the leader."""
        self._membership_tracker = membership_tracker
        """Updates the connections to peers when the member list changes."""
        self._events = events
        """Logs changes of the leader, the members and the alarms."""
        self._pauses = pauses
        """Provides the time of the last tick."""
        self._ready_delay = ready_delay
        """Lets tests delay raft's output with the failpoint `raftBeforeSave`."""
        self._is_stopped = False
        self._is_conf_change_committed = False
        """Whether this follower must apply a conf change before it responds to the leader."""
        self._unsynced_hard_state: HardState | None = None
        """A raft hard state that hasn't been written yet, because losing it in a crash is harmless.
        It is written to the WAL with the next entries."""
        self._is_saving_commit = False
        """Whether all of raft's output waits until the commit index is on disk."""
        self._continue_applying = Job(runtime.scheduler.applying, self._apply_and_respond)
        """Continues to apply entries if one time slice wasn't enough."""
        runtime.wakeup.when_requested(self._woken)

    # -- one iteration

    def wake(self) -> None:
        """Schedule an iteration of the member's loop."""
        self._runtime.wakeup.request()

    def _woken(self, _: asyncio.Future[None]) -> None:
        self._runtime.wakeup.when_requested(self._woken)
        self._iterate()

    def _iterate(self) -> None:
        """Give raft all waiting input, then carry out its output."""
        if self._is_stopped or self._ready_delay.is_active:
            return
        # Use the time of the last tick instead of the clock. It is precise enough for timeouts.
        now = self._pauses.last_running_at
        if self._inbox.received:
            self._messages.step_received(
                is_leader=self._leadership.is_leader, drops_appends=self._storage.is_disk_behind
            )
        if self._raise.is_active:
            self._raise.advance()
        if self._messages.peer_proposals:
            self._messages.step_peer_proposals(now, may_append=self._storage.may_append)
        if self._proposals.new:
            self._proposals.give_to_raft(self._storage.may_append)
        if self._reads.waiting and self._leadership.leader:
            self._reads.start_round(now)
        self.run_ready()

    def step_peer_messages(self) -> None:
        """Process the messages of other members now, so that busy clients don't delay them."""
        if self._inbox.received:
            self._iterate()

    def run_ready(self) -> None:
        """Carry out each `Ready` that raft has, then apply committed entries."""
        while self._node.has_ready() and not self._is_saving_commit:
            if failpoints.is_armed("raftBeforeSave") and self._ready_delay.trigger_and_must_wait():
                return
            ready = self._node.ready()
            if ready.soft_state is not None:
                self._events.raft_changed(ready.soft_state, self._node.term)
                self._leadership.note_leader(ready.soft_state.leader)
            # The following case is rare: `ready` removes one of two voters.
            if ready.saves_commit_first:
                self._save_commit_first(ready)
                break
            for step in self._plan(ready):
                self._carry_out(step)
        if self._apply_loop.queue or self._reads.rounds:
            has_more = self._apply_and_respond()
            if has_more:
                self._continue_applying.wake()

    # -- raft's steps

    def _carry_out(self, step: Step) -> None:
        if isinstance(step, AppendEntries):
            self._append_entries(step)
        elif isinstance(step, ApplyEntries):
            self._queue_entries(step)
        elif isinstance(step, SendMessages):
            self._messages.send(step.messages)
        elif isinstance(step, SendAfterPersist):
            self._send_after_persist(step)
        elif isinstance(step, NotifyReadStates):
            for state in step.read_states:
                self._reads.confirm(state.context, state.index)
        elif isinstance(step, SaveSnapshot):
            self._storage.save_received(step.snapshot)
        elif not self._messages.defer_install(step):  # `step` is an InstallSnapshot
            self._install(step.snapshot)

    def _append_entries(self, step: AppendEntries) -> None:
        """Append to the WAL. If only the commit index has changed, write nothing now; the next
        append includes that index."""
        if not step.must_sync:
            self._unsynced_hard_state = step.hard_state
            return
        if step.entries and self._apply_loop.applied_index >= self._node.last_replayed_index:
            # This member is up to date. If it falls behind, it will apply logins late, which must
            # not revive expired auth tokens. So the TTL of those tokens will count from now.
            self._apply_loop.replayed_token_ttl_start = self._pauses.last_running_at
        hard_state = step.hard_state or self._unsynced_hard_state
        self._unsynced_hard_state = None
        done = partial(self._appended, step.number)
        self._storage.appender.append(hard_state, step.entries, done)

    def _appended(self, number: int) -> None:
        """Handle the end of a WAL write, and start the next batch."""
        if not self._is_stopped:
            self._persisted(number)
            self._iterate()

    def _persisted(self, number: int) -> None:
        """Report to raft that each `Ready` up to `number` is on disk. Then send the messages and
        install the snapshots that waited for this write."""
        self._node.persisted(number)
        for snapshot in self._messages.persisted(number, is_leader=self._leadership.is_leader):
            self._install(snapshot)

    def _queue_entries(self, step: ApplyEntries) -> None:
        """Queue committed entries for applying."""
        self._apply_loop.add(step.entries)
        is_follower = not self._leadership.is_leader
        if is_follower and any(entry.type != EntryType.NORMAL for entry in step.entries):
            self._is_conf_change_committed = True
        if self._proposals.forwarded:
            # Clients of this follower may wait for these entries, so apply them before other steps.
            has_more = self._apply_and_respond()
            if has_more:
                self._continue_applying.wake()

    def _send_after_persist(self, step: SendAfterPersist) -> None:
        """Queue raft messages until the WAL write that they confirm is done.

        A follower first applies any committed conf change, because raft uses a new configuration
        only once it is applied. Otherwise the follower could count the vote of a removed member,
        and win an election without a real majority (spec/raft.md §2)."""
        if self._is_conf_change_committed:
            self._is_conf_change_committed = False
            while self._apply_loop.queue:
                self._apply_until_boundary(may_wait=False)
        self._messages.send_after_persist(step)

    def _install(self, snapshot: Snapshot) -> None:
        """Start to replace this member's state with a snapshot from the leader."""
        failpoints.hit("raftBeforeApplySnap")
        self._apply_loop.queue.clear()  # these entries are in the snapshot
        self._installer.install(snapshot, lambda: self._installed(snapshot))

    def _installed(self, snapshot: Snapshot) -> None:
        """Update the parts that depend on the state that `snapshot` has replaced."""
        self._events.state_changed(is_history=True)
        self._membership_tracker.update()
        self._apply_loop.installed(snapshot.index, snapshot.term)
        self._hub.history_replaced()
        self._watch_catch_up.wake()
        self._runtime.log.info("applied snapshot", snapshot_index=snapshot.index)
        failpoints.hit("raftAfterApplySnap")
        failpoints.hit("raftAfterWALRelease")
        self.wake()

    # -- applying

    def _apply_and_respond(self) -> bool:
        """Apply committed entries for one time slice, run the reads that waited for them, and send
        all responses. Return whether more entries can be applied."""
        if self._is_stopped:
            return False
        queue = self._apply_loop.queue
        while queue and self._apply_until_boundary():
            continue
        if self._reads.rounds:
            self._reads.run(self._apply_loop.applied_index)
        self._clients.outbox.flush()  # now, and not after the event loop has polled all sockets
        return bool(queue) and not self._apply_loop.is_waiting

    def _apply_until_boundary(self, *, may_wait: bool = True) -> bool:
        """Apply committed entries until the time slice ends, or up to a `Boundary`: a conf change
        or the start of a term. Return True after a boundary, so that the caller continues at once.

        With `may_wait=False`, entries are applied even if the backend should be flushed first."""
        boundary = self._apply_loop.run(may_wait=may_wait)
        if self._hub.has_work:
            self._watch_catch_up.wake()
        if boundary is None:
            return False
        if boundary is Boundary.CONF_CHANGE:
            self._conf_changed()
        else:
            self._membership_tracker.note_term_started()
            self._leadership.note_term_started(self._apply_loop.applied_term)
        return True

    def _conf_changed(self) -> None:
        """Update the parts that depend on the member list, and save the commit index."""
        is_history = self._apply_loop.applied_index <= self._node.last_replayed_index
        self._events.state_changed(is_history=is_history)
        self._membership_tracker.update()
        if self._unsynced_hard_state is not None:
            # The commit index has to reach the disk now. Otherwise the member wouldn't apply this
            # conf change after a restart, and could wait for the vote of a removed member.
            self._storage.appender.append_separately(self._unsynced_hard_state, [], self.wake)
            self._unsynced_hard_state = None
        self.wake()

    # -- a rare case: removing one of two voters

    def _save_commit_first(self, ready: Ready) -> None:
        """Sync the commit index before any step of `ready`, which removes one of two voters.

        The removed voter stops when it learns of the commit. If this leader then lost the commit
        index in a crash, it would count two voters again, and could never win an election
        (spec/raft.md §10)."""
        self._is_saving_commit = True
        done = partial(self._commit_saved, ready)
        self._storage.appender.append_separately(ready.hard_state, [], done)

    def _commit_saved(self, ready: Ready) -> None:
        self._is_saving_commit = False
        if not self._is_stopped:
            for step in self._plan(ready):
                self._carry_out(step)
            self.wake()

    # -- called by app/

    def confirm_members(self, listed: Iterable[Member]) -> None:
        """Adopt the member list of a peer that has applied the same conf changes."""
        self._membership_tracker.adopt(listed, self._apply_loop.applied_index)
        self._conf_changed()

    def stop(self) -> None:
        """Reject new requests and fail those that wait (spec/kv.md E6)."""
        self._is_stopped = True
        self._runtime.scheduler.stop()
        self._messages.stop()
        self._proposals.stop()
        self._reads.stop()
