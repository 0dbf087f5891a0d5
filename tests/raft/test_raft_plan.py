"""The order of the steps of a Ready (spec/raft.md §2)."""

from __future__ import annotations

from kvserver.raft import plan
from kvserver.raft.plan import plan_ready
from kvserver.raft.ready import Ready
from kvserver.raft.types import (
    ConfState,
    Entry,
    EntryType,
    HardState,
    Message,
    MessageType,
    ReadState,
    Role,
    Snapshot,
)

ENTRY = Entry(5, 2, EntryType.NORMAL, b"a")
NOW = Message(MessageType.HEARTBEAT_RESPONSE, 2, 1, 2)
LATER = Message(MessageType.APPEND_RESPONSE, 2, 1, 2, index=5)
NOTHING = Ready(
    number=7,
    role=Role.FOLLOWER,
    soft_state=None,
    hard_state=None,
    snapshot=None,
    entries=[],
    must_sync=False,
    committed_entries=[],
    read_states=[],
    messages_now=[],
    messages_after_persist=[],
    after_persist=0,
)


def test_empty_raft_ready_produces_no_processing_steps() -> None:
    assert plan_ready(NOTHING) == []


def test_raft_ready_is_planned_as_send_then_append_then_apply_then_reads_then_responses() -> None:
    state, read = HardState(2, 0, 4), ReadState(4, b"r")
    ready = NOTHING._replace(
        hard_state=state,
        entries=[ENTRY],
        must_sync=True,
        committed_entries=[ENTRY],
        read_states=[read],
        messages_now=[NOW],
        messages_after_persist=[LATER],
        after_persist=7,
    )
    assert plan_ready(ready) == [
        plan.SendMessages([NOW]),
        plan.AppendEntries(7, state, [ENTRY], must_sync=True),
        plan.ApplyEntries([ENTRY]),
        plan.NotifyReadStates([read]),
        plan.SendAfterPersist([LATER], after_persist=7),
    ]


def test_received_snapshot_is_saved_before_the_wal_write_and_installed_after_it() -> None:
    snapshot = Snapshot(9, 2, ConfState((1, 2)))
    ready = NOTHING._replace(
        snapshot=snapshot,
        hard_state=HardState(2, 0, 9),
        must_sync=True,
        messages_after_persist=[LATER],
        after_persist=7,
    )
    assert plan_ready(ready) == [
        plan.SaveSnapshot(snapshot),
        plan.AppendEntries(7, HardState(2, 0, 9), [], must_sync=True),
        plan.SendAfterPersist([LATER], after_persist=7),
        plan.InstallSnapshot(snapshot, after_persist=7),
    ]


def test_raft_responses_wait_until_an_earlier_ready_is_written_to_disk() -> None:
    ready = NOTHING._replace(messages_after_persist=[LATER], after_persist=6)
    assert plan_ready(ready) == [plan.SendAfterPersist([LATER], after_persist=6)]


def test_change_of_only_the_commit_index_is_written_without_fsync() -> None:
    ready = NOTHING._replace(hard_state=HardState(2, 0, 4))
    assert plan_ready(ready) == [plan.AppendEntries(7, HardState(2, 0, 4), [], must_sync=False)]
