"""Short requests to other members reuse connections (spec/peer.md §3.4)."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

import pytest
import uvloop

from kvserver.limits import PEER_DIALS_MAX
from kvserver.rafthttp import http_client
from kvserver.rafthttp.http_client import HttpClient, HttpConnection, PeerUnreachable

WAIT_SECONDS = 60.0
"""A timeout that only ends a hanging test."""
RESPONSE = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok"
CLOSING = b"HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 2\r\n\r\nok"


class FakeMember:
    """A fake member that sends the given responses in order, and then repeats the last one."""

    def __init__(self, *responses: bytes) -> None:
        self.responses = list(responses)
        self.connections: list[asyncio.StreamWriter] = []
        self.requests = 0
        self.request_received = asyncio.Event()
        self.closed = asyncio.Event()
        """Set when a connection has ended."""
        self.url = ""

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.connections.append(writer)
        try:
            while True:
                await reader.readuntil(b"\r\n\r\n")
                self.requests += 1
                self.request_received.set()
                response = self.responses.pop(0) if len(self.responses) > 1 else self.responses[0]
                writer.write(response)
                await writer.drain()
        except (asyncio.IncompleteReadError, ConnectionError):
            writer.close()
            self.closed.set()


@asynccontextmanager
async def member_and_client(*responses: bytes) -> AsyncIterator[tuple[FakeMember, HttpClient]]:
    member = FakeMember(*responses)
    server = await asyncio.start_server(member.serve, "127.0.0.1", 0)
    member.url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
    client = HttpClient(asyncio.get_running_loop())
    try:
        yield member, client
    finally:
        client.stop()
        for writer in member.connections:
            writer.close()
        server.close()
        await server.wait_closed()


async def post(client: HttpClient, url: str) -> str:
    response = await client.request(url, "POST", "/leases", timeout_seconds=WAIT_SECONDS)
    return response.text


async def test_consecutive_requests_share_a_connection() -> None:
    async with member_and_client(RESPONSE) as (member, client):
        assert [await post(client, member.url) for _ in range(5)] == ["ok"] * 5
        assert (len(member.connections), member.requests) == (1, 5)
        await asyncio.gather(*(post(client, member.url) for _ in range(5)))
        assert len(member.connections) == 5, "at the same time they cannot"
        await asyncio.gather(*(post(client, member.url) for _ in range(5)))
        assert len(member.connections) == 5


async def test_burst_of_requests_reuses_connections_instead_of_opening_one_each() -> None:
    count = 30 * PEER_DIALS_MAX
    async with member_and_client(RESPONSE) as (member, client):
        client.dial_seconds_max = WAIT_SECONDS
        await asyncio.gather(*(post(client, member.url) for _ in range(count)))
        assert len(member.connections) < count


@pytest.mark.integration
async def test_request_does_not_wait_for_the_connections_of_slow_requests() -> None:
    count = 30 * PEER_DIALS_MAX
    async with member_and_client(CLOSING) as (member, client):
        client.dial_seconds_max = WAIT_SECONDS
        slow = asyncio.gather(
            *(client.request(member.url, "POST", "/leases", may_be_slow=True) for _ in range(count))
        )
        await asyncio.create_task(post(client, member.url))
        served = member.requests
        await slow
        assert served < count // 2


@pytest.mark.parametrize("is_announced", [True, False])
async def test_closed_connection_is_not_reused(is_announced: bool) -> None:
    async with member_and_client(CLOSING if is_announced else RESPONSE) as (member, client):
        await post(client, member.url)
        member.connections[0].transport.abort()
        await until_closed(client)
        # Only a new connection can carry this request, because it is sent only once.
        response = await client.request(member.url, "POST", "/leases", is_repeatable=False)
        assert (response.text, len(member.connections)) == ("ok", 2)


async def until_closed(client: HttpClient) -> None:
    """Wait until the client has noticed that its idle connections are closed. A connection fails
    its pending response then."""
    for connection in list(client._idle):
        connection.response = asyncio.get_running_loop().create_future()
        await asyncio.wait([connection.response], timeout=WAIT_SECONDS)


async def test_request_with_an_unknown_outcome_is_not_repeated_unless_it_may_be() -> None:
    async with member_and_client(RESPONSE, b"") as (member, client), asyncio.timeout(WAIT_SECONDS):
        await post(client, member.url)
        member.request_received.clear()
        request = asyncio.create_task(client.request(member.url, "POST", "/", is_repeatable=False))
        await member.request_received.wait()
        member.connections[0].transport.abort()
        with pytest.raises(PeerUnreachable):
            await request
        assert (len(member.connections), member.requests) == (1, 2)


async def test_connection_of_a_timed_out_request_is_closed() -> None:
    async with member_and_client(b"") as (member, client), asyncio.timeout(WAIT_SECONDS):
        with pytest.raises(PeerUnreachable, match="timed out"):
            await client.request(member.url, "POST", "/", timeout_seconds=0.01)
        await member.closed.wait()


@pytest.mark.parametrize("is_idle", [True, False])
async def test_stopped_client_keeps_no_connection(is_idle: bool, monkeypatch) -> None:
    monkeypatch.setattr(http_client, "PEER_IDLE_SECONDS_MAX", 2 * WAIT_SECONDS)
    async with member_and_client(b"") as (member, client), asyncio.timeout(WAIT_SECONDS):
        request = asyncio.create_task(post(client, member.url))
        await member.request_received.wait()
        if not is_idle:
            client.stop()
        member.connections[0].write(RESPONSE)
        assert await request == "ok"
        if is_idle:
            client.stop()
        await member.closed.wait()


async def test_upload_closes_its_connection_if_its_source_fails() -> None:
    async def chunks() -> AsyncIterator[bytes]:
        yield b"first"
        raise OSError("the database can't be read")

    async with member_and_client(b"") as (member, client), asyncio.timeout(WAIT_SECONDS):
        with pytest.raises(OSError, match="can't be read"):
            await client.upload(member.url, "/raft/snapshot", {}, chunks(), WAIT_SECONDS)
        await member.closed.wait()


async def test_connection_closed_during_a_request_is_replaced() -> None:
    """The server closes the idle connection just as the request arrives."""
    async with member_and_client(RESPONSE) as (member, client):
        await post(client, member.url)
        member.responses = [b"", RESPONSE]
        member.request_received.clear()
        request = asyncio.ensure_future(post(client, member.url))
        async with asyncio.timeout(WAIT_SECONDS):
            await member.request_received.wait()
        member.connections[0].transport.abort()
        assert await request == "ok"
        assert (len(member.connections), member.requests) == (2, 3)


async def test_idle_connection_is_closed_after_its_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http_client, "PEER_IDLE_SECONDS_MAX", 0.01)
    async with member_and_client(RESPONSE) as (member, client), asyncio.timeout(WAIT_SECONDS):
        await post(client, member.url)
        with suppress(ConnectionError):
            await member.connections[0].wait_closed()
        assert await post(client, member.url) == "ok"
        assert len(member.connections) == 2


async def test_request_to_a_closed_port_fails_as_unreachable() -> None:
    async with member_and_client(RESPONSE) as (_, client):
        with pytest.raises(PeerUnreachable):
            await post(client, "http://127.0.0.1:1")


async def test_unexpected_bytes_close_the_connection() -> None:
    async with member_and_client(RESPONSE + b"HTTP/1.1 200 OK\r\n", RESPONSE) as (member, client):
        await post(client, member.url)
        assert await post(client, member.url) == "ok"


async def cancel_request(member: FakeMember, client: HttpClient) -> None:
    request = asyncio.create_task(post(client, member.url))
    await member.request_received.wait()
    request.cancel()
    await asyncio.wait([request])


async def test_connection_of_a_cancelled_request_is_reused_only_after_its_response() -> None:
    async with member_and_client(b"", CLOSING) as (member, client), asyncio.timeout(WAIT_SECONDS):
        await cancel_request(member, client)
        assert await post(client, member.url) == "ok"
        assert len(member.connections) == 2
        member.connections[0].write(RESPONSE.replace(b"ok", b"no"))
        for _ in range(10):
            assert await post(client, member.url) == "ok"
        assert len(member.connections) == member.requests - 1


async def test_dial_of_a_cancelled_request_serves_a_later_request() -> None:
    async with member_and_client(CLOSING) as (member, client):
        request = asyncio.create_task(post(client, member.url))
        await asyncio.sleep(0)  # the dial begins
        request.cancel()
        for _ in range(10):
            assert await post(client, member.url) == "ok"
        assert len(member.connections) == member.requests


def test_connection_that_is_closed_before_its_first_request_means_unreachable(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Unlike asyncio's own loop, uvloop raises RuntimeError for a write to a closed transport."""
    real_open = HttpClient.open

    async def open_and_lose(client: HttpClient, url: str) -> HttpConnection:
        connection = await real_open(client, url)
        assert connection.transport is not None
        connection.transport.abort()
        await asyncio.wait([connection.response])
        return connection

    async def request() -> None:
        async with member_and_client(RESPONSE) as (member, client):
            with pytest.raises(PeerUnreachable, match="closed"):
                await post(client, member.url)

    monkeypatch.setattr(HttpClient, "open", open_and_lose)
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run(request())
