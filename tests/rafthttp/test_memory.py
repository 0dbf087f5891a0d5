"""Memory use for a member that doesn't read, over a real socket (limits.py)."""

from __future__ import annotations

import asyncio
import tracemalloc
from pathlib import Path
from unittest.mock import Mock
from urllib.parse import urlsplit

import pytest

from kvserver.limits import APPEND_BYTES_MAX, PEER_STREAM_BYTES_MAX
from kvserver.membership import Member as ClusterMember
from kvserver.membership.membership import ADD_LEARNER
from kvserver.raft.types import Entry, EntryType, Message, MessageType
from kvserver.rafthttp.frames import EntryCache, MessageWriter
from kvserver.rafthttp.http_client import request_head
from kvserver.rafthttp.stream_writer import PeerStreamWriter
from tests.rafthttp.peer_port import UNKNOWN_ID, Port
from tests.support.members.in_process import running

pytestmark = pytest.mark.integration

PATHS = {
    "msgapp": f"/raft/stream/msgapp/{UNKNOWN_ID:x}",
    "message": f"/raft/stream/message/{UNKNOWN_ID:x}",
}
SLACK_BYTES = 8 * APPEND_BYTES_MAX
"""The memory allowed in addition to the queue: the append that fills it, the last encoded one, and
data in the transport, which depends on the kernel's socket buffers."""
APPENDS = 3 * PEER_STREAM_BYTES_MAX // APPEND_BYTES_MAX


@pytest.mark.parametrize("kind", PATHS)
async def test_memory_buffered_for_a_peer_that_stops_reading_is_limited(
    tmp_path: Path, kind: str
) -> None:
    async with running(tmp_path) as member:
        port = Port(member)
        network = member.server._core.network
        unknown = ClusterMember(UNKNOWN_ID, ("http://127.0.0.1:1",))
        member.server._core.state.membership.apply_change(ADD_LEARNER, unknown)
        network.reconcile()
        assert UNKNOWN_ID in [peer.id for peer in network.peers()]
        address = urlsplit(port.url)
        reader, writer = await asyncio.open_connection(address.hostname, address.port, limit=4096)
        writer.write(request_head(port.url, "GET", PATHS[kind], port.headers))
        assert (await reader.readline()).split()[1] == b"200"
        entry = Entry(8, 5, EntryType.NORMAL, bytes(APPEND_BYTES_MAX))
        append = Message(
            MessageType.APPEND, UNKNOWN_ID, port.member_id, 5, log_term=5, index=7, entries=(entry,)
        )
        tracemalloc.start()
        try:
            before, _ = tracemalloc.get_traced_memory()
            for _ in range(APPENDS):
                network.send([append])
                await asyncio.sleep(0)
            after, _ = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
            writer.transport.abort()
        assert PEER_STREAM_BYTES_MAX / 2 < after - before < PEER_STREAM_BYTES_MAX + SLACK_BYTES


def test_burst_of_forwarded_proposals_is_queued_although_appends_would_be_dropped() -> None:
    stream = PeerStreamWriter(MessageWriter(EntryCache()), lambda stream, lost: None, Mock())
    entries = [Entry(0, 0, EntryType.NORMAL, bytes(APPEND_BYTES_MAX))]
    for _ in range(APPENDS):
        assert stream.send(Message(MessageType.PROPOSE, 1, 2, 0, entries=entries))
    assert not stream.send(Message(MessageType.APPEND, 1, 2, 1, entries=entries))
