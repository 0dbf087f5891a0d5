"""--raft-read-timeout and --raft-write-timeout: connections without progress are closed."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import pytest

from kvserver.limits import PEER_HEARTBEAT_SECONDS, PEER_IO_SECONDS_MIN
from kvserver.observability.logs import Logger
from kvserver.platform.clock import SystemClock
from kvserver.raft.types import Message, MessageType
from kvserver.rafthttp.admission.identity import Identity
from kvserver.rafthttp.frames import EntryCache
from kvserver.rafthttp.http_client import HttpClient, PeerUnreachable
from kvserver.rafthttp.network import stream_timeouts
from kvserver.rafthttp.peer import MESSAGE, Peer, PeerContext
from kvserver.rafthttp.peer_urls import PeerUrls
from kvserver.rafthttp.stats import PeerStats
from kvserver.rafthttp.stream_reader import PeerStreamReader
from tests.support.members.in_process import Lines

WAIT_SECONDS = 60.0


async def test_stream_without_incoming_data_is_closed_after_the_read_timeout() -> None:
    head = b"HTTP/1.1 200 OK\r\nX-Server-Version: 3.6.0\r\nTransfer-Encoding: chunked\r\n\r\n"

    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(head)
        await reader.read()
        writer.close()
        await writer.wait_closed()
        ended.set()

    loop = asyncio.get_running_loop()
    up, down, ended = loop.create_future(), loop.create_future(), asyncio.Event()
    server = await asyncio.start_server(respond, "127.0.0.1", 0)
    port = server.sockets[0].getsockname()[1]
    stream_reader = PeerStreamReader(
        loop=loop,
        client=HttpClient(loop),
        identity=Identity(1, 2, ()),
        peer_id=3,
        kind=MESSAGE,
        urls=PeerUrls((f"http://127.0.0.1:{port}",)),
        read_seconds_max=0.05,
        receive=lambda messages: None,
        on_up=lambda: up.done() or up.set_result(None),
        on_down=lambda reason: down.done() or down.set_result(reason),
        on_removed=lambda: None,
        stats=PeerStats(),
    )
    async with asyncio.timeout(WAIT_SECONDS):
        await up
        assert await down == "message stream: read timeout"
        stream_reader.stop()
        await ended.wait()
    server.close()


class Raft:
    """Records which members are reported as unreachable."""

    def __init__(self) -> None:
        self.unreachable: asyncio.Queue[int] = asyncio.Queue()

    def report_unreachable(self, member: int) -> None:
        self.unreachable.put_nowait(member)

    def receive(self, messages: object) -> None: ...

    def report_snapshot(self, member: int, is_success: bool) -> None: ...

    def report_removed(self) -> None: ...


async def test_stream_that_the_peer_does_not_read_is_closed_after_the_write_timeout() -> None:
    loop, raft, log = asyncio.get_running_loop(), Raft(), Lines()
    context = PeerContext(
        loop,
        SystemClock(),
        Identity(1, 2),
        HttpClient(loop),
        raft,
        Logger((log,)),
        EntryCache(),
        asyncio.Event(),
        read_seconds_max=WAIT_SECONDS,
        stuck_heartbeats_max=6,
    )
    peer = Peer(context, 3, PeerUrls(()), PeerStats())
    body = peer.attach_stream(MESSAGE).body()
    assert context.activated.is_set()
    for _ in range(5):
        peer.send_heartbeats()
    assert peer.stats.sent_failures == 0
    peer.send_heartbeats()
    assert (peer.stats.sent_failures, peer.stats.disconnects, peer.active_since) == (1, 1, None)
    inactive = log.find("peer became inactive (message send to peer failed)")
    assert [line["error"] for line in inactive] == ["write timeout"]
    peer.stop()
    assert [piece async for piece in body] == []
    async with asyncio.timeout(WAIT_SECONDS):
        assert await raft.unreachable.get() == 3


def test_peer_stream_read_and_write_timeouts_are_at_least_five_seconds() -> None:
    """Timeouts below 5 s are raised to 5 s (spec/config.md §2.1)."""
    assert stream_timeouts(0.5, 0) == (PEER_IO_SECONDS_MIN, 4)
    reading, heartbeats = stream_timeouts(60, 20)
    assert reading == 60
    assert (heartbeats - 1) * PEER_HEARTBEAT_SECONDS >= 20


async def test_snapshot_upload_that_the_peer_does_not_read_times_out() -> None:
    """The upload times out once the socket buffers are full, although the connection stays open."""
    finished = asyncio.Event()

    async def never_read(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await finished.wait()
        writer.close()

    async def endless() -> AsyncIterator[bytes]:
        while True:
            yield bytes(1 << 20)

    server = await asyncio.start_server(never_read, "127.0.0.1", 0, limit=4096)
    url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
    client = HttpClient(asyncio.get_running_loop())
    try:
        async with asyncio.timeout(WAIT_SECONDS):
            with pytest.raises(PeerUnreachable):
                await client.upload(url, "/raft/snapshot", {}, endless(), 60.0, stall_seconds=0.2)
    finally:
        finished.set()
        client.stop()
        server.close()
        await server.wait_closed()


@pytest.mark.parametrize("has_stream", [True, False])
async def test_failed_post_deactivates_the_peer_only_without_a_newer_stream(has_stream) -> None:
    loop, raft = asyncio.get_running_loop(), Raft()
    shared = (Identity(1, 2), HttpClient(loop), raft, Logger(()), EntryCache(), asyncio.Event())
    context = PeerContext(loop, SystemClock(), *shared, WAIT_SECONDS, 3)
    peer = Peer(context, 3, PeerUrls(("http://127.0.0.1:1",)), PeerStats())
    for reader in peer._readers:
        reader.stop()
    peer.up()
    peer.send(Message(MessageType.HEARTBEAT, 3, 1))
    if has_stream:
        peer.attach_stream(MESSAGE)
    await asyncio.wait_for(raft.unreachable.get(), WAIT_SECONDS)
    is_active = peer.active_since is not None
    peer.stop()
    assert is_active is has_stream


async def test_full_stream_is_not_reported_as_unreachable() -> None:
    loop, raft = asyncio.get_running_loop(), Raft()
    shared = (Identity(1, 2), HttpClient(loop), raft, Logger(()), EntryCache(), asyncio.Event())
    context = PeerContext(loop, SystemClock(), *shared, WAIT_SECONDS, 3)
    peer = Peer(context, 3, PeerUrls(()), PeerStats())
    peer.attach_stream(MESSAGE)
    while not peer.stats.sent_failures:
        peer.send(Message(MessageType.HEARTBEAT, 3, 1))
    await asyncio.sleep(0)
    peer.stop()
    assert raft.unreachable.empty()
