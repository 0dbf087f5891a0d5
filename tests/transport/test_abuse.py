"""Protection against clients that flood or stall a connection (spec/wire-api.md §3.3)."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable

import pytest

from kvserver.transport.errors import ENHANCE_YOUR_CALM, REFUSED_STREAM
from kvserver.transport.http2 import frames, hpack_encoder
from kvserver.transport.limits import TransportLimits
from tests.transport.raw import RawClient, block, replaced, slow_socket
from tests.transport.running import Running, message, running, wait_for

SMALL = TransportLimits(control_frames_burst=100, control_frames_per_second=0.0)


@pytest.fixture
async def run() -> AsyncIterator[Running]:
    async with running(SMALL) as run:
        yield run


def opened(stream_id: int, method: str = "Never", flags: int = 0) -> bytes:
    fields = block(*replaced(path=f"/pkg.Svc/{method}"))
    return frames.frame(frames.HEADERS, frames.END_HEADERS | flags, stream_id, fields)


async def expect_enhance_your_calm(
    client: RawClient, reason: bytes = b"too many control frames"
) -> None:
    goaway = await client.first(frames.GOAWAY)
    assert goaway.error_code == ENHANCE_YOUR_CALM
    assert goaway.payload[8:] == reason
    await client.until_closed()
    await client.close()


FLOODS: dict[str, Callable[[int], bytes]] = {
    "rapid reset": lambda n: opened(2 * n + 1) + frames.rst_stream(2 * n + 1, 8),
    "settings": lambda n: frames.settings([]),
    "empty DATA": lambda n: frames.frame(frames.DATA, 0, 1),
    "priority": lambda n: frames.frame(frames.PRIORITY, 0, 3, bytes(5)),
    "window updates": lambda n: frames.window_update(0, 1),
    "unknown frames": lambda n: frames.frame(0xEE, 0, 0),
    "goaway": lambda n: frames.goaway(0, 0),
    "malformed requests": lambda n: frames.frame(frames.HEADERS, 5, 2 * n + 3, b"\x83"),
}


@pytest.mark.parametrize("flood", FLOODS.values(), ids=FLOODS)
async def test_control_frame_flood_ends_the_connection(
    run: Running, flood: Callable[[int], bytes]
) -> None:
    client = await RawClient.connect(run.port)
    if flood is not FLOODS["rapid reset"]:
        client.send(opened(1))
    for number in range(200):
        client.send(flood(number))
    await expect_enhance_your_calm(client)
    await run.until(lambda: run.open_streams == 0)


async def test_flood_of_http2_continuation_frames_is_stopped(run: Running) -> None:
    client = await RawClient.connect(run.port)
    client.send(frames.frame(frames.HEADERS, 0, 1, block()))
    for _ in range(200):
        client.send(frames.frame(frames.CONTINUATION, 0, 1))
    await expect_enhance_your_calm(client)


async def test_endless_header_block_is_stopped(run: Running) -> None:
    client = await RawClient.connect(run.port)
    field = hpack_encoder.field(b"token", b"t" * 15_000)
    client.send(frames.frame(frames.HEADERS, 0, 1, field))
    for _ in range(SMALL.header_block_bytes_max // len(field)):
        client.send(frames.frame(frames.CONTINUATION, 0, 1, field))
    await expect_enhance_your_calm(client, b"header block too long")


async def test_hpack_bomb_is_rejected_without_being_decompressed(run: Running) -> None:
    """The block refers to one 4 kB table entry 10,000 times."""
    client = await RawClient.connect(run.port)
    name, value = b"x" * 10, b"v" * 4000
    entry = b"\x40" + bytes((len(name),)) + name + b"\x7f\xa1\x1e" + value
    client.send(frames.frame(frames.HEADERS, 4, 1, block() + entry + b"\xbe" * 10_000))
    assert (await client.answered(1))[":status"] == "431"
    client.call(3, b"x")
    assert (await client.answered(3))["grpc-status"] == "0"
    await client.close()


@pytest.mark.integration
async def test_client_may_cancel_streams_in_proportion_to_its_finished_calls(run: Running) -> None:
    client = await RawClient.connect(run.port)
    for number in range(300):
        client.call(4 * number + 1, b"x")
        client.send(opened(4 * number + 3), frames.rst_stream(4 * number + 3, 8))
    assert (await client.answered(4 * 299 + 1))["grpc-status"] == "0"
    assert not [f for f in client.frames if f.kind == frames.GOAWAY]
    await client.close()


async def test_client_may_send_window_updates_in_proportion_to_the_data_it_received(
    run: Running,
) -> None:
    run.service.chunks, run.service.chunk = 400, b"d" * 1019
    client = await RawClient.connect(run.port)
    client.send(opened(1, "Source"), frames.frame(frames.DATA, 1, 1, message(b"go")))
    received = 0
    while received < 400 * 1024:
        await client.until(lambda seen: seen)
        batch, client.frames = client.frames, []
        for frame in batch:
            assert frame.kind != frames.GOAWAY
            if frame.kind == frames.DATA:
                received += len(frame.payload)
                grant = len(frame.payload)
                client.send(frames.window_update(0, grant), frames.window_update(1, grant))
    await client.close()


async def test_too_many_pings_without_a_stream_end_the_connection(run: Running) -> None:
    """The third early ping ends it; the first is never early (spec/wire-api.md §3.3)."""
    client = await RawClient.connect(run.port)
    for _ in range(3):
        client.send(frames.ping(bytes(8)))
    client.send(frames.ping(b"fourth.."))
    await expect_enhance_your_calm(client, b"too_many_pings")
    acks = [f for f in client.frames if f.kind == frames.PING and f.flags & frames.ACK]
    assert len(acks) == 4


async def test_too_many_pings_with_a_stream_end_the_connection(run: Running) -> None:
    client = await RawClient.connect(run.port)
    client.send(opened(1))
    for _ in range(4):
        client.send(frames.ping(bytes(8)))
    await expect_enhance_your_calm(client, b"too_many_pings")


async def test_client_pings_are_allowed_after_the_server_has_sent_data(run: Running) -> None:
    """Clients measure bandwidth with a ping per piece of received data."""
    client = await RawClient.connect(run.port)
    for number in range(20):
        client.call(2 * number + 1, b"x")
        await client.answered(2 * number + 1)
        client.send(frames.ping(b"%08d" % number))
        await client.until(lambda seen, n=number: any(f.payload == b"%08d" % n for f in seen))
    assert not [f for f in client.frames if f.kind == frames.GOAWAY]
    await client.close()


async def test_streams_beyond_the_maximum_are_refused() -> None:
    async with running(TransportLimits(concurrent_streams_max=3)) as run:
        client = await RawClient.connect(run.port)
        settings = await client.first(frames.SETTINGS)
        assert (3).to_bytes(2, "big") + (3).to_bytes(4, "big") in settings.payload
        client.send(*(opened(n, "Silent") for n in (1, 3, 5, 7)))
        refused = await client.first(frames.RST_STREAM)
        assert (refused.stream_id, refused.error_code) == (7, REFUSED_STREAM)
        client.send(frames.rst_stream(1, 8))
        client.call(9, b"x")
        assert (await client.answered(9))["grpc-status"] == "0"
        await client.close()


@pytest.mark.parametrize("sent", [b"", b"PRI * HTTP/2.0\r\n"])
async def test_missing_http2_preface_closes_the_connection(sent: bytes) -> None:
    async with running(TransportLimits(preface_seconds=0.05)) as run:
        client = await RawClient.connect(run.port, sent)
        await client.until_closed()
        await client.close()


async def test_silent_client_is_pinged_and_disconnected() -> None:
    limits = TransportLimits(keepalive_seconds=0.05, keepalive_timeout_seconds=0.05)
    async with running(limits) as run:
        hello = frames.PREFACE + frames.settings([])
        client = await RawClient.connect(run.port, hello + opened(1, "Silent"))
        await wait_for(run.service.arrived)
        await client.first(frames.PING)
        await client.until_closed()
        await wait_for(run.service.cancelled)
        await client.close()


async def test_client_that_ignores_goaway_is_disconnected() -> None:
    async with running(TransportLimits(linger_seconds=0.05)) as run:
        run.service.chunks, run.service.chunk = 2000, b"x" * 60_000
        hello = frames.PREFACE + frames.settings([(4, 2**31 - 1)])
        grant = frames.window_update(0, 2**31 - 1 - 65_535)
        reader, writer = await asyncio.open_connection(sock=await slow_socket(run.port), limit=1024)
        writer.write(hello + grant + opened(1, "Source") + frames.frame(0, 1, 1, message(b"go")))
        await run.until(lambda: run.service.streams and not run.service.streams[0].writable)
        (connection,) = run.server.context.connections
        connection.fault(ENHANCE_YOUR_CALM, "test")
        await run.until(lambda: run.open_connections == 0)
        writer.transport.abort()
        assert not reader.at_eof()
