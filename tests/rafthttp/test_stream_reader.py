"""The response to a stream request that tells a member of its removal (spec/peer.md §2)."""

from __future__ import annotations

import asyncio

import pytest

from kvserver.rafthttp.admission.identity import Identity
from kvserver.rafthttp.http_client import HttpClient
from kvserver.rafthttp.peer import MESSAGE
from kvserver.rafthttp.peer_urls import PeerUrls
from kvserver.rafthttp.stats import PeerStats
from kvserver.rafthttp.stream_reader import PeerStreamReader


@pytest.mark.parametrize(
    ("header", "expected"),
    [
        (b"X-Etcd-Cluster-ID: ab", "removed"),
        (
            b"X-Etcd-Cluster-ID: cd",
            "message stream: the peer rejected the stream with HTTP 410 Gone",
        ),
        (b"Server: nginx", "message stream: the peer rejected the stream with HTTP 410 Gone"),
    ],
)
async def test_status_410_means_removed_only_from_the_own_cluster(
    header: bytes, expected: str
) -> None:
    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 410 Gone\r\n%b\r\nContent-Length: 4\r\n\r\nGone" % header)
        writer.close()

    loop = asyncio.get_running_loop()
    reports: asyncio.Queue[str] = asyncio.Queue()
    async with await asyncio.start_server(respond, "127.0.0.1", 0) as server:
        stream_reader = PeerStreamReader(
            loop=loop,
            client=HttpClient(loop),
            identity=Identity(1, 0xAB),
            peer_id=3,
            kind=MESSAGE,
            urls=PeerUrls((f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}",)),
            read_seconds_max=60.0,
            receive=lambda messages: None,
            on_up=lambda: None,
            on_down=reports.put_nowait,
            on_removed=lambda: reports.put_nowait("removed"),
            stats=PeerStats(),
        )
        report = await reports.get()
        stream_reader.stop()
    assert report == expected
