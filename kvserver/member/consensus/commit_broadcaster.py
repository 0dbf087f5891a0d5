"""Briefly delays the leader's announcement of a new commit index, so that the index can be sent
together with the next entries.

Raft normally announces each commit in an append message without entries. If a client writes one key
after another, half of all append messages are such announcements. To save them, the leader delays
an announcement by up to 2 ms. This is safe, because raft tolerates even lost messages.

A commit is announced without delay:

- if the previous commit was more than 2 ms ago;
- to a follower whose client waits for the commit;
- during a conf change, because a removed member may get no further message.

Used only on the event loop."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Sequence
from typing import Final

from kvserver.limits import COMMIT_DELAY_SECONDS
from kvserver.member.runtime import Wakeup
from kvserver.raft.rawnode import RawNode
from kvserver.raft.types import Message

_OVERDUE_SECONDS: Final = COMMIT_DELAY_SECONDS * 0.9
"""Age at which a delayed commit index is sent: a little less than `COMMIT_DELAY_SECONDS`, because
timers may fire early."""


class CommitBroadcaster:
    """Decides when the leader sends a new commit index to its followers."""

    def __init__(self, loop: asyncio.AbstractEventLoop, node: RawNode, wakeup: Wakeup) -> None:
        self._loop = loop
        self._node = node
        self._wakeup = wakeup
        self._committed = node.committed
        self._committed_at = 0.0
        self._delayed_commits: deque[tuple[int, float]] = deque()
        """Commit indexes that a follower may not have received, each with the time of the
        commit."""
        self._awaited_indexes: dict[int, int] = {}
        """For each follower with waiting clients, the last index that they wait for."""
        self._early_commit_members: set[int] = set()
        """The followers that have waiting clients, and that can derive the commit index from the
        leader's last synced index (raft/commits.py)."""
        self._timer: asyncio.TimerHandle | None = None

    def check_commit(self) -> None:
        """If the commit index has advanced, send it to the followers now or after a short delay.
        Hot path: called after every raft message and every WAL write."""
        node = self._node
        committed = node.committed
        if committed == self._committed:
            return
        self._committed = committed
        if not node.is_leader or node.is_alone:
            return
        now = self._loop.time()
        is_quiet = now - self._committed_at > COMMIT_DELAY_SECONDS
        self._committed_at = now
        for member, index in list(self._awaited_indexes.items()):
            node.send_commit(member)
            if index <= committed:
                del self._awaited_indexes[member]
                self._early_commit_members.discard(member)
        if is_quiet or node.has_pending_conf_change:
            node.broadcast_commit()
            return
        self._delayed_commits.append((committed, now))
        if self._timer is None:
            self._timer = self._loop.call_later(COMMIT_DELAY_SECONDS, self._send_delayed)

    def early_commit_hints(self) -> Sequence[Message]:
        """Return messages that tell followers how much of the log this leader has on disk. A
        follower with waiting clients computes the commit index from that (raft/commits.py)."""
        hints = [self._node.early_commit_hint(member) for member in self._early_commit_members]
        return [message for message in hints if message is not None]

    def expect(self, member: int, *, supports_early_commit: bool = False) -> None:
        """Record that clients of the follower `member` wait for the entries that are in the log
        now. Until these entries are committed, the follower gets each commit index without delay,
        starting with the current index.

        With `supports_early_commit`, the follower also gets `early_commit_hints`."""
        node = self._node
        if not node.is_leader:
            return
        if node.last_index > self._committed:
            self._awaited_indexes[member] = node.last_index
            if supports_early_commit:
                self._early_commit_members.add(member)
        node.send_commit(member)

    def _send_delayed(self) -> None:
        """Send the delayed commit indexes that haven't been sent with entries in the meantime."""
        self._timer = None
        node = self._node
        delayed_commits = self._delayed_commits
        now = self._loop.time()
        if not node.is_leader:
            delayed_commits.clear()
            return
        overdue_index = 0
        while delayed_commits:
            index, committed_at = delayed_commits[0]
            if committed_at > now - _OVERDUE_SECONDS:
                break
            overdue_index = index
            delayed_commits.popleft()
        known_index = node.min_known_commit()
        if known_index < overdue_index:
            node.broadcast_commit(if_below=overdue_index)
            self._wakeup.request()
            known_index = node.min_known_commit()
        # Set the timer for the oldest commit index that a follower still lacks.
        while delayed_commits:
            index, committed_at = delayed_commits[0]
            if index > known_index:
                due_at = committed_at + COMMIT_DELAY_SECONDS
                self._timer = self._loop.call_later(due_at - now, self._send_delayed)
                break
            delayed_commits.popleft()

    def stop(self) -> None:
        self._delayed_commits.clear()
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
