"""HTTP/1.x on the gRPC port (spec/wire-api.md §3.4)."""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator, Callable

import pytest

from kvserver.transport.limits import TransportLimits
from tests.transport.raw import RawClient, slow_socket
from tests.transport.running import WAIT_SECONDS, Running, running


@pytest.fixture
async def run() -> AsyncIterator[Running]:
    async with running(TransportLimits(http_body_bytes_max=100_000)) as run:
        yield run


async def exchange(port: int, *sent: bytes, eof: bool = False) -> bytes:
    """Sends everything, then reads to the end of the connection."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    for data in sent:
        writer.write(data)
        await writer.drain()
    if eof:
        writer.write_eof()
    async with asyncio.timeout(WAIT_SECONDS):
        received = await reader.read()
    writer.close()
    return received


def get(path: str, *headers: str, method: str = "GET", close: bool = True) -> bytes:
    lines = [f"{method} {path} HTTP/1.1", "Host: h", *headers]
    if close:
        lines.append("Connection: close")
    return "\r\n".join([*lines, "", ""]).encode()


def parsed(response: bytes) -> tuple[int, dict[str, str], bytes]:
    head, _, body = response.partition(b"\r\n\r\n")
    lines = head.decode().split("\r\n")
    headers = dict(line.lower().split(": ", 1) for line in lines[1:])
    return int(lines[0].split()[1]), headers, body


async def test_get_request_is_answered(run: Running) -> None:
    status, headers, body = parsed(await exchange(run.port, get("/health?serializable=true")))
    assert (status, body) == (200, b"GET /health serializable=true 0")
    assert headers["content-type"] == "text/plain"
    assert headers["content-length"] == str(len(body))
    assert headers["connection"] == "close"
    assert headers["date"].endswith("gmt")


async def test_head_response_has_content_length_but_no_body(run: Running) -> None:
    status, headers, body = parsed(await exchange(run.port, get("/health", method="HEAD")))
    assert (status, body) == (200, b"")
    assert headers["content-length"] == str(len("HEAD /health  0"))


async def test_pipelined_requests_are_answered_in_order(run: Running) -> None:
    requests = [get(f"/{n}", close=False) for n in range(50)] + [get("/last")]
    received = await exchange(run.port, b"".join(requests))
    assert re.findall(rb"GET /(\w+)", received) == [b"%d" % n for n in range(50)] + [b"last"]


async def test_http10_connection_closes_after_the_response(run: Running) -> None:
    status, headers, body = parsed(await exchange(run.port, b"GET /x HTTP/1.0\r\n\r\n"))
    assert (status, headers["connection"], body) == (200, "close", b"GET /x  0")


async def test_post_body_is_accepted_with_content_length_or_chunked_encoding(run: Running) -> None:
    fixed = get("/a", "Content-Length: 5", method="POST", close=False) + b"hello"
    chunked = get("/b", "Transfer-Encoding: chunked", method="POST")
    body = b"3\r\nabc\r\n4\r\ndefg\r\n0\r\n\r\n"
    received = await exchange(run.port, fixed + chunked, body[:7], body[7:])
    assert b"POST /a  5" in received
    assert b"POST /b  7" in received


async def test_http1_response_body_can_be_streamed(run: Running) -> None:
    status, headers, body = parsed(await exchange(run.port, get("/stream")))
    assert status == 200
    assert headers["transfer-encoding"] == "chunked"
    assert "content-length" not in headers
    assert body == b"".join(b"8\r\npiece %d\n\r\n" % n for n in range(3)) + b"0\r\n\r\n"


async def test_body_parts_can_be_written_directly_to_the_socket(run: Running) -> None:
    """They keep their order, and can be written only while the response is open."""
    writers: list[Callable[[bytes], bool]] = []

    async def pieces() -> AsyncIterator[bytes]:
        (write,) = writers
        assert write(b"first")
        yield b"second"
        assert write(b"third")

    run.service.on_streaming = writers.append
    run.service.pieces = pieces  # type: ignore[method-assign]
    body = parsed(await exchange(run.port, get("/stream")))[2]
    assert body == b"5\r\nfirst\r\n6\r\nsecond\r\n5\r\nthird\r\n0\r\n\r\n"
    assert not writers[0](b"too late")
    writers.clear()
    head_only = parsed(await exchange(run.port, get("/stream", method="HEAD")))
    assert (head_only[2], writers) == (b"", [])


async def test_streamed_response_waits_for_a_slow_reader(run: Running) -> None:
    writers: list[Callable[[bytes], bool]] = []
    ended = asyncio.Event()

    async def pieces() -> AsyncIterator[bytes]:
        try:
            await asyncio.Event().wait()
            yield b""
        finally:
            ended.set()

    run.service.on_streaming = writers.append
    run.service.pieces = pieces  # type: ignore[method-assign]
    _, writer = await asyncio.open_connection(sock=await slow_socket(run.port), limit=1024)
    writer.write(get("/stream"))
    await run.until(lambda: bool(writers))
    count = 0
    while writers[0](b"x" * 100_000):
        count += 1
        assert count < 1000, "nobody reads"
    writer.transport.abort()
    async with asyncio.timeout(WAIT_SECONDS):
        await ended.wait()
    assert not writers[0](b"gone")


async def test_streamed_request_can_exceed_the_body_limit(run: Running) -> None:
    size = 3_000_000
    head = get("/upload", f"Content-Length: {size}", method="POST")
    received = await exchange(run.port, head, bytes(size // 2), bytes(size // 2))
    assert parsed(received)[2] == b"3000000"


async def test_expect_header_is_answered_with_100_continue(run: Running) -> None:
    reader, writer = await asyncio.open_connection("127.0.0.1", run.port)
    writer.write(get("/a", "Expect: 100-continue", "Content-Length: 2", method="PUT"))
    assert await reader.readuntil(b"\r\n\r\n") == b"HTTP/1.1 100 Continue\r\n\r\n"
    writer.write(b"hi")
    assert (await reader.read()).endswith(b"PUT /a  2")
    writer.close()


@pytest.mark.parametrize(
    ("request_", "status"),
    [
        (b"NONSENSE\r\n\r\n", 400),
        (b"GET / HTTP/1.1\r\nBroken\x00: x\r\n\r\n", 400),
        pytest.param(get("/", "X: " + "x" * 1_053_000), 431, id="long field"),
        (get("/" + "u" * 40_000), 431),
        (b"GET / HTTP/1.1\r\n" + b"X: y\r\n" * 10_000, 431),
        (get("/", "Content-Length: 100001", method="POST"), 413),
        (
            get("/", "Transfer-Encoding: chunked", method="POST") + b"186a1\r\n" + bytes(100_001),
            413,
        ),
        (get("/", "Content-Length: x", method="POST"), 400),
        (get("/broken"), 500),
    ],
)
async def test_invalid_request_gets_an_error_status(
    run: Running, request_: bytes, status: int
) -> None:
    reader, writer = await asyncio.open_connection("127.0.0.1", run.port)
    writer.write(request_)
    line = await asyncio.wait_for(reader.readline(), WAIT_SECONDS)
    assert line.split()[1] == b"%d" % status
    writer.transport.abort()


async def test_input_after_a_rejected_request_is_ignored(run: Running) -> None:
    received = await exchange(run.port, b"NONSENSE\r\n\r\n" + get("/secret"))
    assert received.count(b"HTTP/1.1") == 1


async def test_upgrade_to_http2_is_ignored(run: Running) -> None:
    """There is no h2c upgrade (spec/wire-api.md §3.4)."""
    request = get("/x", "Upgrade: h2c", "HTTP2-Settings: AAA", "Connection: Upgrade", close=False)
    reader, writer = await asyncio.open_connection("127.0.0.1", run.port)
    writer.write(request)
    assert await reader.readuntil(b"GET /x  0")
    writer.close()


async def test_client_that_closes_its_side_gets_a_response(run: Running) -> None:
    received = await exchange(run.port, get("/x", close=False), eof=True)
    assert received.endswith(b"GET /x  0")


async def test_idle_connection_is_closed() -> None:
    async with running(TransportLimits(http_idle_seconds=0.05)) as run:
        received = await exchange(run.port, get("/x", close=False))
        assert received.endswith(b"GET /x  0")


async def test_client_disconnect_ends_a_streamed_response(run: Running) -> None:
    ended = asyncio.Event()

    async def forever() -> AsyncIterator[bytes]:
        try:
            while True:
                yield b"x" * 1000
                await asyncio.sleep(0)
        finally:
            ended.set()

    run.service.pieces = forever  # type: ignore[method-assign]
    reader, writer = await asyncio.open_connection("127.0.0.1", run.port)
    writer.write(get("/stream"))
    await reader.readexactly(5000)
    writer.transport.abort()
    await asyncio.wait_for(ended.wait(), WAIT_SECONDS)


async def test_streamed_response_pauses_while_the_client_reads_slowly(run: Running) -> None:
    produced = 0

    async def plenty() -> AsyncIterator[bytes]:
        nonlocal produced
        for _ in range(1000):
            produced += 1
            yield b"x" * 100_000

    run.service.pieces = plenty  # type: ignore[method-assign]
    reader, writer = await asyncio.open_connection(sock=await slow_socket(run.port), limit=1024)
    writer.write(get("/stream"))
    await reader.readexactly(1024)
    (connection,) = run.server.context.connections
    await run.until(lambda: not connection._writable.is_set())  # type: ignore[attr-defined]
    assert produced < 900
    writer.transport.abort()


async def test_listener_can_serve_only_grpc_or_only_http(run: Running) -> None:
    """`--listen-client-http-urls` needs this (spec/wire-api.md §3.4)."""
    _, grpc_port = await run.server.listen_tcp("127.0.0.1", 0, serve_http=False)
    _, http_port = await run.server.listen_tcp("127.0.0.1", 0, serve_grpc=False)
    assert await exchange(grpc_port, get("/health")) == b""
    assert parsed(await exchange(http_port, get("/health")))[0] == 200
    client = await RawClient.connect(http_port)
    await client.until_closed()
    await client.close()
    client = await RawClient.connect(grpc_port)
    client.call(1, b"x")
    assert (await client.answered(1))["grpc-status"] == "0"
    await client.close()


async def test_request_that_asks_to_upgrade_to_an_unknown_protocol_keeps_its_body(
    run: Running,
) -> None:
    inner = get("/inner")
    upgrade = ("Connection: keep-alive, Upgrade", "Upgrade: foo", f"Content-Length: {len(inner)}")
    outer = get("/outer", *upgrade, method="POST", close=False)
    for sent in ((outer, inner, get("/last")), (outer + inner + get("/last"),)):
        answers = await exchange(run.port, *sent)
        assert re.findall(rb"(?:GET|POST) /\w+  \d+", answers) == [
            b"POST /outer  %d" % len(inner),
            b"GET /last  0",
        ]


@pytest.mark.integration
async def test_many_pipelined_upgrade_requests_are_all_answered(run: Running) -> None:
    upgrade = get("/x", "Connection: Upgrade", "Upgrade: h2c", close=False)
    answers = await exchange(run.port, upgrade * 3000 + get("/last"))
    assert answers.count(b"GET /x  0") == 3000
    assert answers.endswith(b"GET /last  0")


async def test_connect_method_is_rejected_and_later_input_is_ignored(run: Running) -> None:
    answers = await exchange(run.port, get("h:1", method="CONNECT") + get("/x"))
    assert answers.startswith(b"HTTP/1.1 405")
    assert answers.count(b"HTTP/1.1") == 1
