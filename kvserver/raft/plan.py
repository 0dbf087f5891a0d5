"""The order in which a Ready is processed (spec/raft.md §2).

`plan_ready` turns a Ready into steps. The member's loop starts them in the order below, and may
crash between any two. A step with `after_persist` waits until the Ready with that number is on disk
(`RawNode.persisted`); 0 means that it doesn't wait. Waiting steps keep their order, but a later
step that needn't wait may run before them.

    SendMessages      at once. A leader's appends leave before its own write begins.
    SaveSnapshot      the snapshot's file, then its record in the log; synced.
    AppendEntries     entries, then hard state; one write, synced if must_sync. When this Ready
                      and all before it are on disk: RawNode.persisted(number). Without must_sync
                      it may be delayed and written with the next one.
    ApplyEntries      to the state machine, in order; conf changes go to RawNode.apply_conf_change.
                      Then RawNode.applied(index of the last one). These entries are on disk, so
                      this need not wait for AppendEntries, which may still be syncing.
    NotifyReadStates  reads whose index is known; they wait until it is applied.
    SendAfterPersist  votes, requests for votes, acknowledgements: they confirm what is on disk.
    InstallSnapshot   the state machine starts over from the snapshot, which is on disk. Then
                      RawNode.applied(snapshot.index).

Committed entries may be applied after the later steps, in slices. The exception is a conf change on
a follower: it must take effect before SendAfterPersist acknowledges the entries after it.

Steps are tuples because they are cheap to create, and a single write needs several.
"""

from __future__ import annotations

from typing import NamedTuple

from kvserver.raft.ready import Ready
from kvserver.raft.types import Entry, HardState, Message, ReadState, Snapshot


class SendMessages(NamedTuple):
    messages: list[Message]
    after_persist: int = 0


class SaveSnapshot(NamedTuple):
    snapshot: Snapshot
    after_persist: int = 0


class AppendEntries(NamedTuple):
    number: int
    hard_state: HardState | None
    entries: list[Entry]
    must_sync: bool
    after_persist: int = 0


class ApplyEntries(NamedTuple):
    entries: list[Entry]
    after_persist: int = 0


class NotifyReadStates(NamedTuple):
    read_states: list[ReadState]
    after_persist: int = 0


class SendAfterPersist(NamedTuple):
    messages: list[Message]
    after_persist: int


class InstallSnapshot(NamedTuple):
    snapshot: Snapshot
    after_persist: int


Step = (
    SendMessages
    | SaveSnapshot
    | AppendEntries
    | ApplyEntries
    | NotifyReadStates
    | SendAfterPersist
    | InstallSnapshot
)


def plan_ready(ready: Ready) -> list[Step]:
    """Return the steps of a Ready in order. Empty steps are omitted."""
    steps: list[Step] = []
    if ready.messages_now:
        steps.append(SendMessages(ready.messages_now))
    if ready.snapshot is not None:
        steps.append(SaveSnapshot(ready.snapshot))
    if ready.hard_state is not None or ready.entries or ready.must_sync:
        steps.append(AppendEntries(ready.number, ready.hard_state, ready.entries, ready.must_sync))
    if ready.committed_entries:
        steps.append(ApplyEntries(ready.committed_entries))
    if ready.read_states:
        steps.append(NotifyReadStates(ready.read_states))
    if ready.messages_after_persist:
        steps.append(SendAfterPersist(ready.messages_after_persist, ready.after_persist))
    if ready.snapshot is not None:
        steps.append(InstallSnapshot(ready.snapshot, ready.number))
    return steps
