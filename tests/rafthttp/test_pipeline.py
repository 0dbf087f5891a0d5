"""Single messages to another member by POST (spec/peer.md §4.1)."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from kvserver.limits import PEER_PIPELINE_WORKERS
from kvserver.raft.types import Message, MessageType
from kvserver.rafthttp.admission.identity import Identity
from kvserver.rafthttp.http_client import HttpClient
from kvserver.rafthttp.peer_urls import PeerUrls
from kvserver.rafthttp.pipeline import Pipeline
from kvserver.rafthttp.stats import PeerStats
from tests.support.access.certificates import Authority

SECONDS_MAX = 60.0
"""A timeout that only ends a hanging test."""
RESPONSE = b"HTTP/1.1 204 No Content\r\n\r\n"


class DistantMember:
    """A fake member whose responses the test sends, to simulate a long round trip."""

    def __init__(self) -> None:
        self.connections: list[asyncio.StreamWriter] = []
        self.handlers: set[asyncio.Task[None] | None] = set()
        self.requests = 0
        self.waiting: asyncio.Queue[asyncio.StreamWriter] = asyncio.Queue()

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.connections.append(writer)
        self.handlers.add(asyncio.current_task())
        try:
            while True:
                head = await reader.readuntil(b"\r\n\r\n")
                length = head.lower().split(b"content-length: ")[1].split(b"\r\n")[0]
                await reader.readexactly(int(length))
                self.requests += 1
                self.waiting.put_nowait(writer)
        except (asyncio.IncompleteReadError, ConnectionError):
            return


class Certificates:
    """A fake of the TLS settings for outgoing connections."""

    server_name = ""

    def __init__(self, authority: Authority) -> None:
        self._context = ssl.create_default_context(cadata=authority.certificate.decode())

    def context(self) -> ssl.SSLContext:
        return self._context

    def is_allowed(self, tls: ssl.SSLObject | ssl.SSLSocket) -> bool:
        return True


class Link:
    """A pipeline to a distant member, and the outcome of each message: "" or the error."""

    def __init__(self, other: DistantMember, pipeline: Pipeline, ended: asyncio.Queue[str]) -> None:
        self.other = other
        self.pipeline = pipeline
        self.ended = ended


@asynccontextmanager
async def linked(directory: Path, scheme: str) -> AsyncIterator[Link]:
    loop, other = asyncio.get_running_loop(), DistantMember()
    ended: asyncio.Queue[str] = asyncio.Queue()
    tls = server_tls = None
    if scheme == "https":
        authority = Authority()
        tls = Certificates(authority)
        server_tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        server_tls.load_cert_chain(*authority.issue("m2", "127.0.0.1").write(directory, "m2"))
    server = await asyncio.start_server(other.serve, "127.0.0.1", 0, ssl=server_tls)
    client = HttpClient(loop, tls)
    pipeline = Pipeline(
        loop=loop,
        client=client,
        identity=Identity(1, 7),
        urls=PeerUrls((f"{scheme}://127.0.0.1:{server.sockets[0].getsockname()[1]}",)),
        on_up=lambda: ended.put_nowait(""),
        on_failed=ended.put_nowait,
        on_removed=lambda: None,
        stats=PeerStats(),
    )
    try:
        async with asyncio.timeout(SECONDS_MAX):
            yield Link(other, pipeline, ended)
    finally:
        pipeline.stop()
        client.stop()
        for writer in other.connections:
            writer.transport.abort()
        await asyncio.gather(*filter(None, other.handlers))
        server.close()


@pytest.mark.parametrize("scheme", ["http", "https"])
async def test_pipeline_sends_messages_in_parallel_over_a_few_shared_connections(
    tmp_path: Path, scheme: str
) -> None:
    async with linked(tmp_path, scheme) as link:
        other = link.other
        for term in range(1, 4 * PEER_PIPELINE_WORKERS + 1):
            assert link.pipeline.send(Message(MessageType.HEARTBEAT, to=2, from_=1, term=term))
        for _ in range(4):
            writers = [await other.waiting.get() for _ in range(PEER_PIPELINE_WORKERS)]
            for writer in writers:
                writer.write(RESPONSE)
        assert (len(other.connections), other.requests) == (PEER_PIPELINE_WORKERS, 16)
        assert [await link.ended.get() for _ in range(16)] == [""] * 16


@pytest.mark.parametrize(
    "kind", [MessageType.HEARTBEAT, MessageType.PROPOSE, MessageType.READ_INDEX]
)
async def test_pipeline_resends_a_message_after_a_connection_loss_unless_it_must_arrive_once(
    tmp_path: Path, kind: MessageType
) -> None:
    async with linked(tmp_path, "http") as link:
        other = link.other
        link.pipeline.send(Message(MessageType.HEARTBEAT, to=2, from_=1, term=1))
        (await other.waiting.get()).write(RESPONSE)
        assert await link.ended.get() == ""
        link.pipeline.send(Message(kind, to=2, from_=1))
        (await other.waiting.get()).transport.abort()
        if kind is not MessageType.HEARTBEAT:
            assert await link.ended.get() == "pipeline: the connection was closed"
            assert other.requests == 2
        else:
            (await other.waiting.get()).write(RESPONSE)
            assert await link.ended.get() == ""
            assert other.requests == 3
