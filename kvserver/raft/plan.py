"""Puts the work of a `Ready` into an order that is safe in a crash (spec/raft.md §2).

A `Ready` lists what raft needs written, sent and applied. The order matters: for example, a member
must not acknowledge entries before they are on its disk. `plan_ready` turns a `Ready` into steps.
The member's loop starts the steps in the order below, and may crash between any two.

1. `SendMessages`: send the messages that needn't wait for the disk, such as a leader's appends.
2. `SaveSnapshot`: write and sync the snapshot's file, and then its record in the WAL.
3. `AppendEntries`: write the entries and then the hard state, in one write. With `must_sync`, sync
   the write and call `RawNode.persisted(number)`. Otherwise the write may be delayed.
4. `ApplyEntries`: apply committed entries, and call `RawNode.applied` with the last index. Pass
   configuration changes to `RawNode.apply_conf_change`. These entries are already on disk, so this
   step needn't wait for step 3.
5. `NotifyReadStates`: give waiting reads their read index.
6. `SendAfterPersist`: send the messages that depend on a disk write: votes, requests for votes and
   acknowledgements.
7. `InstallSnapshot`: replace the state machine with the saved snapshot, and call
   `RawNode.applied(snapshot.index)`.

Each `Ready` has a sequence number. A step with `after_persist=n` waits until every `Ready` up to
number n is on disk; 0 means no wait. Waiting steps keep their order, but a later step that needn't
wait may run before them.

Step 4 may be finished after the later steps, a few entries at a time. The exception is a
configuration change on a follower, which must take effect before step 6 acknowledges later entries.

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
