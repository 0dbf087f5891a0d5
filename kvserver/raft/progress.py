"""Tracks how much of the leader's log one follower has, and limits how fast the leader sends more
(spec/raft.md §6.3-§6.4).

`match` is the last index that the follower has acknowledged. `next` is the index of the next entry
to send, and is always higher than `match`. Only the methods of `Progress` change `match`, `next`
and `state`.

Used only on the event loop. Every `Progress` is replaced when this member's role changes."""

from __future__ import annotations

from enum import Enum

from kvserver.limits import APPEND_BYTES_MAX
from kvserver.raft.inflights import Inflights


class ProgressState(Enum):
    PROBE = "probe"
    """One append is sent at a time, until the leader finds where the two logs match."""
    REPLICATE = "replicate"
    """Appends are sent without waiting for responses."""
    SNAPSHOT = "snapshot"
    """A snapshot is being sent."""


class Progress:
    __slots__ = (
        "inflights",
        "is_flow_paused",
        "is_learner",
        "match",
        "next",
        "pending_snapshot",
        "probe_bytes",
        "recent_active",
        "sent_commit",
        "state",
    )

    def __init__(self, next_index: int, inflights: Inflights, match: int = 0) -> None:
        self.match = match
        self.next = next_index
        self.state = ProgressState.PROBE
        self.is_flow_paused = False
        """Whether the leader waits for a response before it sends another append."""
        self.pending_snapshot = 0
        """The index of the snapshot that is being sent, or 0."""
        self.probe_bytes = 0
        """The size of the entries that were sent since the PROBE state began."""
        self.recent_active = False
        self.is_learner = False
        self.sent_commit = 0
        """The highest commit index that was sent to the follower. An early commit hint counts too:
        it lets the follower commit the entries that the leader has synced (raft/commits.py)."""
        self.inflights = inflights

    # -- transitions

    def become_probe(self) -> None:
        """Switch to the PROBE state, in which the leader searches for the last entry that the
        follower shares with it. After a snapshot, the search starts just after the snapshot."""
        snapshot_index = self.pending_snapshot if self.state is ProgressState.SNAPSHOT else 0
        self._reset(ProgressState.PROBE)
        self.next = max(self.match, snapshot_index) + 1
        self.sent_commit = min(self.sent_commit, self.next - 1)

    def become_replicate(self) -> None:
        self._reset(ProgressState.REPLICATE)
        self.next = self.match + 1

    def become_snapshot(self, snapshot_index: int) -> None:
        self._reset(ProgressState.SNAPSHOT)
        self.pending_snapshot = snapshot_index
        self.next = snapshot_index + 1
        self.sent_commit = snapshot_index

    def record_snapshot_result(self, is_success: bool) -> None:
        """Record whether the transport has sent the snapshot, and pause appends until the member
        responds."""
        if not is_success:
            self.pending_snapshot = 0
        self.become_probe()
        self.is_flow_paused = True

    def _reset(self, state: ProgressState) -> None:
        self.is_flow_paused = False
        self.pending_snapshot = 0
        self.probe_bytes = 0
        self.state = state
        self.inflights.clear()

    # -- sending

    @property
    def is_paused(self) -> bool:
        return self.state is ProgressState.SNAPSHOT or self.is_flow_paused

    @property
    def may_carry_entries(self) -> bool:
        """Whether the next append message to this follower may contain entries. It may not while
        too many earlier entries are unacknowledged.

        In the PROBE state, the leader repeats its append after each heartbeat response, and every
        read can cause a heartbeat. The copies of a large append could fill the send queue, so their
        total size (`probe_bytes`) is limited too (spec/raft.md §6.3)."""
        return not self.inflights.is_full and self.probe_bytes < APPEND_BYTES_MAX

    def record_sent_append(self, count: int, commit: int, size_bytes: int = 0) -> None:
        """Record that an append was sent, with `count` entries and the commit index `commit`."""
        if commit > self.sent_commit:
            self.sent_commit = commit
        if self.state is ProgressState.REPLICATE:
            if count:
                self.next += count
                self.inflights.add(self.next - 1, size_bytes)
            self.is_flow_paused = self.inflights.is_full
        elif count or not self.may_carry_entries:
            self.probe_bytes += size_bytes
            self.is_flow_paused = True

    def record_sent_commit(self, commit: int) -> None:
        if commit > self.sent_commit:
            self.sent_commit = commit

    def may_lack_commit(self, commit: int) -> bool:
        """Whether sending the commit index `commit` to this follower could let it commit more
        entries."""
        return commit > self.sent_commit and self.sent_commit < self.next - 1

    # -- responses

    def record_match(self, index: int) -> bool:
        """Record that the follower's log matches the leader's up to `index`. Return whether `index`
        is higher than any that the follower acknowledged before."""
        if index <= self.match:
            return False
        self.match = index
        self.next = max(self.next, index + 1)
        self.is_flow_paused = False
        return True

    def maybe_step_back(self, rejected: int, hint: int) -> bool:
        """Handle a rejected append by lowering the next index to send to this follower. Return
        False if the rejection is out of date (spec/raft.md §13.5).

        `rejected` is the index just before the rejected entries. `hint` is the last index at which
        the two logs might match."""
        if self.state is ProgressState.REPLICATE:
            if rejected <= self.match:
                return False
            self.next = self.match + 1
        else:
            if rejected != self.next - 1:
                return False
            self.next = max(min(rejected, hint + 1), self.match + 1)
            self.is_flow_paused = False
        self.sent_commit = min(self.sent_commit, self.next - 1)
        return True

    def resume(self) -> None:
        """Allow another append, because the member has responded to a heartbeat."""
        self.is_flow_paused = False
