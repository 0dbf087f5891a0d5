"""Queues raft messages that can't be processed or sent yet.

- A received message waits for the next iteration of the member's loop.
- A proposal from another member is "held" while there is no leader to accept it.
- A received snapshot waits to be installed until the WAL has recorded it.
- An outgoing vote or acknowledgement waits until the state that it confirms is on disk. Otherwise a
  member that crashes could vote twice in one term, or lose an entry that the leader has counted for
  a commit (spec/raft.md §2).

Clients wait at a follower that has forwarded a proposal or a read. `CommitBroadcaster.expect` makes
the leader send the commit index to that follower without delay. With "early commit", the leader
also reports how much of its log is on disk, so that the follower can compute that index itself."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Sequence
from typing import Final, Protocol

from kvserver.apply.command import decode_command
from kvserver.errors import FatalError
from kvserver.limits import PEER_FOREIGN_PROPOSALS_MAX, PEER_STREAM_MESSAGES_MAX
from kvserver.member.applying.conf_changes import is_readable_conf_change
from kvserver.member.consensus.commit_broadcaster import CommitBroadcaster
from kvserver.member.consensus.revision_raise import RevisionRaise
from kvserver.member.runtime import Runtime
from kvserver.platform import failpoints
from kvserver.raft.errors import DropReason, ProposalDropped
from kvserver.raft.plan import InstallSnapshot, SendAfterPersist
from kvserver.raft.rawnode import RawNode
from kvserver.raft.types import (
    SUPPORTS_EARLY_COMMIT,
    Entry,
    EntryType,
    Message,
    MessageType,
    Snapshot,
)
from kvserver.rafthttp.admission.identity import Identity

TEMPORARY_DROP_REASONS: Final = (DropReason.NO_LEADER, DropReason.CANDIDATE, DropReason.TRANSFER)
"""The reasons for which raft drops a proposal that it may accept a moment later."""


class Network(Protocol):
    """The event loop's interface to the other members (rafthttp/network.py)."""

    identity: Identity

    def reconcile(self) -> None:
        """Connect to the current members and disconnect from all others."""

    def send(self, messages: Sequence[Message]) -> None: ...

    def abort_snapshots(self) -> None:
        """Stop sending databases, because this member is no longer the leader."""

    def active_since(self, number: int) -> float | None:
        """Return the monotonic time since which the member with the ID `number` has been connected,
        or None if it isn't connected."""


class RaftInbox:
    """Collects messages and delivery reports from the network. Used only on the event loop."""

    def __init__(self, runtime: Runtime, node: RawNode) -> None:
        self.received: list[Message] = []
        """Messages that wait for the next iteration of the loop."""
        self.removed: asyncio.Future[None] = runtime.loop.create_future()
        """A future that completes when this member has been removed from the cluster."""
        self.is_stopped = False
        self._node = node
        self._wakeup = runtime.wakeup
        self._log = runtime.log

    def receive(self, messages: Sequence[Message]) -> None:
        """Queue raft messages from other members. If the queue is full, they are dropped; raft
        tolerates lost messages."""
        if self.is_stopped or len(self.received) >= PEER_STREAM_MESSAGES_MAX:
            return
        if failpoints.is_armed("raftDropHeartbeat") and _failpoint_drops(messages):
            return
        self.received.extend(messages)
        self._wakeup.request()

    def report_unreachable(self, member: int) -> None:
        """Report to raft that a message to `member` was dropped."""
        if not self.is_stopped:
            self._node.report_unreachable(member)
            self._wakeup.request()

    def report_snapshot(self, member: int, is_success: bool) -> None:
        """Report to raft whether a snapshot was delivered to `member`."""
        if not self.is_stopped:
            self._node.report_snapshot(member, is_success)
            self._wakeup.request()

    def report_removed(self) -> None:
        """Signal that this member has been removed from the cluster and must stop permanently
        (spec/cluster.md §3.2)."""
        if not self.removed.done():
            self._log.error("the member has been permanently removed from the cluster")
            self.removed.set_result(None)


def _failpoint_drops(messages: Sequence[Message]) -> bool:
    """Whether the failpoint `raftDropHeartbeat` drops these received messages. As in etcd, it drops
    all types except snapshots."""
    has_snapshot = any(message.type is MessageType.SNAPSHOT for message in messages)
    return not has_snapshot and failpoints.fires("raftDropHeartbeat")


class RaftMessageQueue:
    """Passes messages between the network and raft. Used only on the event loop."""

    def __init__(
        self,
        runtime: Runtime,
        node: RawNode,
        inbox: RaftInbox,
        network: Network,
        revision_raise: RevisionRaise,
    ) -> None:
        self.pending_persist: deque[SendAfterPersist | InstallSnapshot] = deque()
        """Message sends and snapshot installations that wait for a WAL write, oldest first."""
        self.peer_proposals: list[Message] = []
        """Proposals of other members that wait for `step_peer_proposals`."""
        self._node = node
        self._inbox = inbox
        self._network = network
        self._raise = revision_raise
        self._held: deque[tuple[float, Message]] = deque()
        """Proposals of other members that wait for a leader, each with its arrival time."""
        self._persisted_number = 0
        self._wakeup = runtime.wakeup
        self._commits = CommitBroadcaster(runtime.loop, node, runtime.wakeup)

    def stop(self) -> None:
        self._inbox.is_stopped = True
        self._commits.stop()

    # -- in

    def step_received(self, *, is_leader: bool, drops_appends: bool) -> None:
        """Pass the queued messages from other members to raft. Their proposals are moved to
        `peer_proposals` instead. `is_leader` says whether this member was the leader when its loop
        last ran.

        With `drops_appends`, the leader's append messages are discarded; the leader sends them
        again later. This keeps entries from filling the memory while the disk is too slow."""
        inbox = self._inbox
        received = inbox.received
        inbox.received = []
        if self._raise.is_active:
            received = self._raise.incoming(received)
        step = self._node.step
        for message in received:
            kind = message.type
            if kind is MessageType.PROPOSE:
                self.peer_proposals.append(message)
            elif not (drops_appends and kind is MessageType.APPEND):
                if kind is MessageType.READ_INDEX:
                    self._commits.expect(message.from_)
                step(message)
        if is_leader:
            self._commits.check_commit()

    def step_peer_proposals(self, now: float, *, may_append: bool) -> None:
        """Pass the proposals of other members to raft.

        A leader waits until `may_append` is true, and then appends all of them as one batch. It
        drops entries that it can't decode, because such an entry would stop every member once it is
        committed."""
        messages = self.peer_proposals
        if not self._node.is_leader:
            self.peer_proposals = []
            for message in messages:
                self._propose(message, [message], now)
        elif may_append:
            self.peer_proposals = []
            entries: list[Entry] = []
            for message in messages:
                for entry in message.entries:
                    if _can_decode(entry):
                        entries.append(entry)
            if entries:
                self._propose(messages[0]._replace(entries=tuple(entries)), messages, now)
            for message in messages:
                supports_early_commit = message.context == SUPPORTS_EARLY_COMMIT
                self._commits.expect(message.from_, supports_early_commit=supports_early_commit)

    def _propose(self, batch: Message, originals: list[Message], now: float) -> None:
        """Pass `batch`, which combines the proposals in `originals`, to raft.

        Raft rejects the batch while there is no leader, and during a leadership transfer. The
        proposals are then held for the next leader (spec/raft.md §8). This retry can't apply them
        twice, because they haven't reached the log."""
        try:
            self._node.step(batch)
        except ProposalDropped as dropped:
            for message in originals:
                if (
                    dropped.reason in TEMPORARY_DROP_REASONS
                    and len(self._held) < PEER_FOREIGN_PROPOSALS_MAX
                ):
                    self._held.append((now, message))

    def retry_held_proposals(self) -> None:
        """Pass to raft the proposals of other members that have waited for a leader."""
        if self._held:
            self._inbox.received += [message for _, message in self._held]
            self._held.clear()
            self._wakeup.request()

    def expire(self, before: float) -> None:
        """Drop the held proposals of other members that arrived earlier than the time `before`."""
        while self._held:
            arrived_at, _ = self._held[0]
            if arrived_at >= before:
                break
            self._held.popleft()

    # -- out

    def send(self, messages: Sequence[Message]) -> None:
        is_leader = self._node.is_leader
        failpoints.hit("raftBeforeLeaderSend" if is_leader else "raftBeforeFollowerSend")
        if self._raise.is_active:
            messages = self._raise.outgoing(messages)
        self._network.send(messages)

    def send_after_persist(self, step: SendAfterPersist) -> None:
        """Send the messages of `step` as soon as the state that they confirm is on disk."""
        if step.after_persist <= self._persisted_number:
            self.send(step.messages)
        else:
            self.pending_persist.append(step)

    def defer_install(self, step: InstallSnapshot) -> bool:
        """Queue the installation of a snapshot if a WAL write must finish first, and return whether
        it was queued. The method `persisted` returns a queued snapshot after that write."""
        if step.after_persist > self._persisted_number:
            self.pending_persist.append(step)
        return step.after_persist > self._persisted_number

    def persisted(self, number: int, *, is_leader: bool) -> Sequence[Snapshot]:
        """Handle a finished WAL write: every `Ready` up to the sequence number `number` is on disk.

        Send the raft messages that waited for this write. Return the received snapshots that can
        now be installed."""
        self._persisted_number = number
        if is_leader and not self._node.is_alone:
            early_commit_hints = self._commits.early_commit_hints()
            if early_commit_hints:
                self.send(early_commit_hints)
            self._commits.check_commit()
        pending_persist = self.pending_persist
        if not pending_persist:
            return ()
        messages: list[Message] = []
        snapshots: list[Snapshot] = []
        while pending_persist and pending_persist[0].after_persist <= number:
            step = pending_persist.popleft()
            if isinstance(step, InstallSnapshot):
                snapshots.append(step.snapshot)
            else:
                messages += step.messages
        if messages:
            self.send(messages)
        return snapshots


def _can_decode(entry: Entry) -> bool:
    if entry.type != EntryType.NORMAL:
        return is_readable_conf_change(entry)
    try:
        if entry.data:
            decode_command(entry.data, entry.index)
    except FatalError:
        return False
    return True
