"""The network's messages and reports reach raft while the member runs, and not afterwards."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from kvserver.limits import PEER_STREAM_MESSAGES_MAX
from kvserver.member.consensus.raft_messages import RaftInbox
from kvserver.observability.logs import Logger
from kvserver.raft.types import Message, MessageType

HEARTBEAT = Message(MessageType.HEARTBEAT, 1, 2)


def new_inbox(calls: list[object]) -> RaftInbox:
    """Return an inbox that records its calls of raft and of the loop's wakeup in `calls`."""
    node: Any = SimpleNamespace(
        report_unreachable=lambda member: calls.append(("unreachable", member)),
        report_snapshot=lambda member, is_success: calls.append(("snapshot", member, is_success)),
    )
    wakeup = SimpleNamespace(request=lambda: calls.append("wakeup"))
    runtime: Any = SimpleNamespace(loop=asyncio.get_running_loop(), wakeup=wakeup, log=Logger(()))
    return RaftInbox(runtime, node)


async def test_dropped_message_is_reported_to_raft() -> None:
    calls: list[object] = []
    new_inbox(calls).report_unreachable(2)
    assert calls == [("unreachable", 2), "wakeup"]


@pytest.mark.parametrize("is_success", [True, False])
async def test_outcome_of_a_snapshot_is_reported_to_raft(is_success: bool) -> None:
    calls: list[object] = []
    new_inbox(calls).report_snapshot(2, is_success)
    assert calls == [("snapshot", 2, is_success), "wakeup"]


async def test_stopped_member_ignores_messages_and_reports() -> None:
    calls: list[object] = []
    inbox = new_inbox(calls)
    inbox.is_stopped = True
    inbox.receive([HEARTBEAT])
    inbox.report_unreachable(2)
    inbox.report_snapshot(2, True)
    assert (calls, inbox.received) == ([], [])


async def test_full_queue_drops_messages() -> None:
    inbox = new_inbox([])
    for _ in range(PEER_STREAM_MESSAGES_MAX + 1):
        inbox.receive([HEARTBEAT])
    assert len(inbox.received) == PEER_STREAM_MESSAGES_MAX


async def test_removal_may_be_reported_by_several_members() -> None:
    inbox = new_inbox([])
    inbox.report_removed()
    inbox.report_removed()
    assert inbox.removed.done()
