"""Memory that can't be made to wait has a ceiling, above which the largest holders are closed."""

from __future__ import annotations

import asyncio
import gzip
from collections.abc import AsyncIterator, Callable
from types import SimpleNamespace
from typing import Any

import pytest

from kvserver.platform.scheduler import Scheduler
from kvserver.transport.http2 import frames, hpack_encoder
from kvserver.transport.limits import TransportLimits
from kvserver.transport.memory_budget import MemoryBudget, Usage
from kvserver.transport.remote import Remote
from tests.transport.raw import RawClient, block, replaced
from tests.transport.running import Running, message, running

LIMITS = TransportLimits(memory_ceiling_bytes=1_000_000)
HELLO = frames.PREFACE + frames.settings([(frames.SETTING_INITIAL_WINDOW_SIZE, 0)])
PART = bytes(16_000)
BOMB = message(gzip.compress(bytes(400_000)), compressed=True)
GZIP = ("grpc-encoding", "gzip")
WEBSOCKET = (
    b"GET /upload HTTP/1.1\r\nHost: x\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n"
    b"Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\nSec-WebSocket-Version: 13\r\n\r\n"
)


@pytest.fixture
async def run() -> AsyncIterator[Running]:
    async with running(LIMITS) as run:
        run.server.context.websocket_refusal = lambda request: None
        yield run


def calls(count: int, method: str, body: bytes, *fields: tuple[str, str], end: int = 0) -> bytes:
    head = block(*replaced(path=f"/pkg.Svc/{method}"), *fields)
    return HELLO + b"".join(
        frames.frame(frames.HEADERS, frames.END_HEADERS, stream_id, head)
        + frames.frame(frames.DATA, end, stream_id, body) * bool(body)
        for stream_id in range(1, 2 * count, 2)
    )


HOLDING: dict[str, Callable[[], bytes]] = {
    "open calls": lambda: calls(100, "Never", b""),
    "open streams": lambda: calls(100, "Silent", b""),
    "headers": lambda: calls(15, "Never", b"", ("token", "t" * 15_000)),
    "unfinished headers": lambda: (
        HELLO
        + frames.frame(frames.HEADERS, 0, 1, block())
        + frames.frame(frames.CONTINUATION, 0, 1, hpack_encoder.field(b"a", PART)) * 25
    ),
    "unfinished requests": lambda: calls(20, "Echo", message(PART)[:-1]),
    "unanswered requests": lambda: calls(20, "Never", message(PART), end=1),
    "decompressed requests": lambda: calls(1, "Never", BOMB, GZIP, end=1),
    "unread messages": lambda: calls(20, "Silent", message(PART)),
    "unread responses": lambda: calls(10, "Source", message(b"go")),
    "HTTP/1 headers": lambda: b"GET / HTTP/1.1\r\n" + b"a:b\r\n" * 1100,
    "HTTP/1 header value": lambda: b"GET / HTTP/1.1\r\na:" + b"b" * 400_000,
    "HTTP/1 body": lambda: b"POST / HTTP/1.1\r\nContent-Length: 500000\r\n\r\n" + PART * 25,
    "WebSocket frame": lambda: WEBSOCKET + b"\x82\xff" + (500_000).to_bytes(8) + PART * 25,
    "WebSocket fragments": lambda: (
        WEBSOCKET + b"\x02\x81....x" + (b"\x00\xfe" + len(PART).to_bytes(2) + b"...." + PART) * 25
    ),
}
"""Each input makes the server hold about 400 kB."""


@pytest.mark.integration
@pytest.mark.parametrize("data", HOLDING.values(), ids=HOLDING)
async def test_connections_above_the_limit_are_closed_and_others_are_served(
    run: Running, data: Callable[[], bytes]
) -> None:
    run.service.chunks, run.service.chunk = 1, bytes(40_000)
    modest = await RawClient.connect(run.port)
    holders = [await RawClient.connect(run.port, data()) for _ in range(8)]
    await run.until(lambda: len(run.log) >= 4)
    assert all("use too much memory" in text for _, text, _ in run.log)
    modest.call(1, b"x")
    assert (await modest.answered(1))["grpc-status"] == "0"
    for client in (modest, *holders):
        await client.close()


async def test_connections_near_the_limit_are_measured_before_they_grow_far_beyond_it() -> None:
    usages = {"a:1": Usage(980_000)}
    budget, closed = budget_of(usages)
    budget.record_growth(980_000)
    await asyncio.sleep(0)
    assert closed == []
    usages["a:1"] = Usage(1_000_000)
    budget.record_growth(20_000)
    await asyncio.sleep(0)
    assert closed == ["a:1"]


async def test_headers_that_an_http1_handler_may_copy_cause_a_measurement(run: Running) -> None:
    client = await RawClient.connect(run.port, b"POST /upload HTTP/1.1\r\n" + b"a:b\r\n" * 2000)
    connections = run.server.context.connections
    await run.until(lambda: any(c.measure().request_bytes > 500_000 for c in connections))
    assert run.log == []
    client.send(b"Content-Length: 1\r\n\r\n")
    await run.until(lambda: run.log)
    await client.close()


@pytest.mark.parametrize("method", ["Echo", "Silent"])
async def test_message_stays_compressed_until_it_is_handled(run: Running, method: str) -> None:
    client = await RawClient.connect(run.port, calls(10, method, BOMB, GZIP))
    client.send(frames.ping(bytes(8)))
    await client.first(frames.PING)
    (connection,) = run.server.context.connections
    assert connection.measure().request_bytes < 100_000
    await client.close()


@pytest.mark.integration
async def test_traffic_far_above_the_limit_closes_nothing(run: Running) -> None:
    window = frames.settings([(frames.SETTING_INITIAL_WINDOW_SIZE, 2**30)])
    client = await RawClient.connect(run.port)
    client.send(window, frames.window_update(0, 2**30))
    for stream_id in range(1, 30, 2):
        client.call(stream_id, bytes(400_000))
        assert (await client.answered(stream_id))["grpc-status"] == "0"
    assert run.log == []
    await client.close()


async def test_response_that_many_streams_share_counts_once(run: Running) -> None:
    client = await RawClient.connect(run.port, calls(10, "Silent", b""))
    await run.until(lambda: len(run.service.streams) == 10)
    content = bytes(400_000)
    for stream in run.service.streams:
        stream.send_parts([b"prefix", content])
    client.send(frames.ping(bytes(8)))
    await client.first(frames.PING)
    assert run.log == []
    for stream in run.service.streams:
        stream.send_parts([b"prefix", bytes(len(content))])
    await run.until(lambda: run.log)
    await client.close()


async def test_parsed_request_counts_until_it_is_answered(run: Running) -> None:
    client = await RawClient.connect(run.port, calls(1, "Never", message(b"x"), end=1))
    await run.until(lambda: run.service.calls)
    run.service.calls[0].count_parsed(2_000_000)
    await run.until(lambda: run.log)
    await client.close()


async def test_repeated_references_to_one_header_count_once(run: Running) -> None:
    references = b"\x40\x01x\x7f\xa1\x1e" + b"v" * 4000 + b"\xbe" * 250
    head = frames.frame(frames.HEADERS, frames.END_HEADERS, 1, block() + references)
    client = await RawClient.connect(run.port, HELLO + head + frames.ping(bytes(8)))
    await client.first(frames.PING)
    (connection,) = run.server.context.connections
    assert connection.open_streams == 1
    assert connection.measure().request_bytes < 50_000  # a megabyte, if each value counted
    await client.close()


def budget_of(usages: dict[str, Usage]) -> tuple[MemoryBudget, list[str]]:
    """Return a budget for connections with these addresses, and a list of those that it closes."""
    closed: list[str] = []

    class Connection(SimpleNamespace):
        __hash__ = object.__hash__  # type: ignore[assignment]

        def measure(self) -> Usage:
            return usages[self.remote.address]

        def transferred_bytes(self) -> int:
            return 0

        def abort(self) -> None:
            closed.append(self.remote.address)

    connections: Any = [
        Connection(remote=Remote(address, has_user=address.endswith("user"))) for address in usages
    ]
    loop = asyncio.get_running_loop()
    queue = Scheduler(loop, loop.time).requests
    return MemoryBudget(queue, LIMITS, lambda: connections, lambda *_: None), closed


async def closed_among(usages: dict[str, Usage]) -> list[str]:
    """Return the addresses of the connections that the limit closes."""
    budget, closed = budget_of(usages)
    budget.record_growth(10**9)
    await asyncio.sleep(0)
    return closed


async def test_largest_connection_of_the_address_that_holds_most_is_closed() -> None:
    usages = {f"many:{port}": Usage(100_000) for port in range(3)}
    usages |= {"many:9": Usage(400_000), "one:1": Usage(500_000)}
    assert await closed_among(usages) == ["many:9"]


async def test_anonymous_connections_are_closed_before_those_of_users() -> None:
    usages = {"a:user": Usage(800_000), "a:1": Usage(500_000)}
    assert await closed_among(usages) == ["a:1"]


async def test_small_connections_are_not_closed_for_large_requests_of_others() -> None:
    small = Usage(16_000, 16_000)
    usages = {f"a:{port}": small for port in range(20)} | {"a:100": Usage(10**7)}
    assert await closed_among(usages) == ["a:100"]


async def test_only_one_response_may_exceed_the_limit() -> None:
    largest, large = Usage(0, 10**9, 0, 10**9), Usage(0, 10**7, 0, 10**7)
    assert await closed_among({"a:1": largest}) == []
    assert await closed_among({"a:1": largest, "b:1": large}) == ["b:1"]
