"""The transport with grpcio, which Python etcd clients use."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import grpc
import grpc.aio
import pytest

from tests.transport.running import Running, running, wait_for


@pytest.fixture
async def run() -> AsyncIterator[Running]:
    async with running() as run:
        yield run


@pytest.fixture
async def channel(run: Running) -> AsyncIterator[grpc.aio.Channel]:
    async with grpc.aio.insecure_channel(run.target) as channel:
        yield channel


@pytest.mark.parametrize("method", ["Echo", "Later"])
async def test_unary_call_returns_its_response(channel: grpc.aio.Channel, method: str) -> None:
    call = channel.unary_unary(f"/pkg.Svc/{method}")
    assert await call(b"hello") == b"hello"
    assert await call(b"") == b""


async def test_unary_handler_can_be_a_coroutine(run: Running, channel: grpc.aio.Channel) -> None:
    run.service.release.set()
    assert await channel.unary_unary("/pkg.Svc/Slowly")(b"hello") == b"hello"


@pytest.mark.integration
async def test_concurrent_unary_calls_are_answered(run: Running, channel: grpc.aio.Channel) -> None:
    call = channel.unary_unary("/pkg.Svc/Later")
    bodies = [b"%d" % n for n in range(300)]
    assert await asyncio.gather(*(call(body, timeout=60) for body in bodies)) == bodies
    counters = run.server.context.methods["/pkg.Svc/Later"].counters
    assert counters.started == counters.ok == 300
    assert counters.messages_received == counters.messages_sent == 300


async def test_synchronous_grpcio_client_is_served(run: Running) -> None:
    def work() -> list[bytes]:
        with grpc.insecure_channel(run.target) as channel:
            call = channel.unary_unary("/pkg.Svc/Echo")
            return [call(b"%d" % n, timeout=60) for n in range(5)]

    assert await asyncio.to_thread(work) == [b"0", b"1", b"2", b"3", b"4"]


@pytest.mark.integration
async def test_long_stream_of_small_messages_is_allowed(channel: grpc.aio.Channel) -> None:
    """grpcio sends window updates and pings for each message: thousands of control frames."""
    count = 20_000

    async def bodies() -> AsyncIterator[bytes]:
        for _ in range(count):
            yield b"lease"

    call = channel.stream_stream("/pkg.Svc/Bidi")(bodies(), timeout=120)
    assert sum([body == b"lease" async for body in call]) == count


@pytest.mark.parametrize("size", [16_379, 16_380, 65_536, 1_500_000, 2 * 1024 * 1024])
async def test_large_messages_are_sent_and_received(channel: grpc.aio.Channel, size: int) -> None:
    body = bytes(range(256)) * (size // 256 + 1)
    assert await channel.unary_unary("/pkg.Svc/Echo")(body[:size], timeout=60) == body[:size]


async def test_too_large_message_is_rejected(channel: grpc.aio.Channel) -> None:
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await channel.unary_unary("/pkg.Svc/Echo")(b"x" * (2 * 1024 * 1024 + 1), timeout=60)
    assert caught.value.code() == grpc.StatusCode.RESOURCE_EXHAUSTED
    assert caught.value.details() == (
        "grpc: received message larger than max (2097153 vs. 2097152)"
    )


async def failure(call: Any) -> tuple[grpc.StatusCode, str | None]:
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await call
    return caught.value.code(), caught.value.details()


@pytest.mark.parametrize(
    ("path", "status", "text"),
    [
        ("/pkg.Svc/Nope", "UNIMPLEMENTED", "unknown method Nope for service pkg.Svc"),
        ("/pkg.No/Echo", "UNIMPLEMENTED", "unknown service pkg.No"),
        ("/nothing", "UNIMPLEMENTED", 'malformed method name: "/nothing"'),
        ("/pkg.Svc/Refuse", "FAILED_PRECONDITION", "etcdserver: no — 100% refused"),
        ("/pkg.Svc/Broken", "INTERNAL", "internal error"),
        ("/pkg.Svc/Foreign", "OUT_OF_RANGE", "a status of its own"),
    ],
)
async def test_errors_have_their_grpc_status_and_text(
    channel: grpc.aio.Channel, path: str, status: str, text: str
) -> None:
    """See spec/wire-api.md §1.1 for unknown methods and services."""
    code, details = await failure(channel.unary_unary(path)(b"x", timeout=60))
    assert (code.name, details) == (status, text)


async def test_expired_deadline_ends_the_call_and_notifies_the_handler(
    run: Running, channel: grpc.aio.Channel
) -> None:
    seconds = 0.1
    while not run.service.calls:  # the call may arrive late on a busy machine
        seconds *= 2
        code, _ = await failure(channel.unary_unary("/pkg.Svc/Never")(b"x", timeout=seconds))
        assert code == grpc.StatusCode.DEADLINE_EXCEEDED
    await wait_for(run.service.cancelled)
    assert run.service.calls[0].cancelled
    run.service.calls[0].reply(b"too late")


async def test_handler_is_notified_when_the_client_cancels_the_call(
    run: Running, channel: grpc.aio.Channel
) -> None:
    call = channel.unary_unary("/pkg.Svc/Never")(b"x")
    waiting = asyncio.ensure_future(call.wait_for_connection())
    await wait_for(run.service.arrived)
    waiting.cancel()
    call.cancel()
    await wait_for(run.service.cancelled)
    run.service.calls[0].fail(13, "too late")
    assert run.server.context.methods["/pkg.Svc/Never"].counters.handled == {1: 1}


async def test_cancelling_a_call_stops_its_handler_task(
    run: Running, channel: grpc.aio.Channel
) -> None:
    call = channel.unary_unary("/pkg.Svc/Slowly")(b"x")
    sending = asyncio.ensure_future(call.code())
    await wait_for(run.service.arrived)
    call.cancel()
    await wait_for(run.service.cancelled)
    sending.cancel()


async def test_metadata_reaches_the_handler(run: Running, channel: grpc.aio.Channel) -> None:
    metadata = (("token", "abc.1"), ("token", "second"), ("key-bin", b"\x00\xff\x01"))
    await channel.unary_unary("/pkg.Svc/Echo")(b"x", metadata=metadata, timeout=60)
    call = run.service.calls[0]
    assert call.metadata["token"] == "abc.1"
    assert call.metadata["key-bin"] == b"\x00\xff\x01"
    assert "grpc-timeout" not in call.metadata
    assert call.deadline is not None
    assert call.remote.address.startswith("127.0.0.1:")
    assert call.remote.common_name is None


@pytest.mark.parametrize("compression", [grpc.Compression.Gzip, grpc.Compression.Deflate])
async def test_compressed_requests_are_decoded(run: Running, compression: grpc.Compression) -> None:
    async with grpc.aio.insecure_channel(run.target, compression=compression) as channel:
        body = b"abc" * 10_000
        assert await channel.unary_unary("/pkg.Svc/Echo")(body, timeout=60) == body
        stream = channel.stream_stream("/pkg.Svc/Bidi")()
        await stream.write(body)
        assert await stream.read() == body
        await stream.done_writing()


async def test_decompression_bomb_is_not_decompressed(run: Running) -> None:
    gzip = grpc.Compression.Gzip
    async with grpc.aio.insecure_channel(run.target, compression=gzip) as channel:
        code, details = await failure(
            channel.unary_unary("/pkg.Svc/Echo")(b"\x00" * (3 * 1024 * 1024), timeout=60)
        )
    assert code == grpc.StatusCode.RESOURCE_EXHAUSTED
    assert "larger than max" in str(details)


async def test_bidirectional_stream_echoes_messages(
    run: Running, channel: grpc.aio.Channel
) -> None:
    call = channel.stream_stream("/pkg.Svc/Bidi")()
    for body in (b"a", b"", b"c" * 100_000):
        await call.write(body)
        assert await call.read() == body
    await call.done_writing()
    assert await call.read() == grpc.aio.EOF
    assert await call.code() == grpc.StatusCode.OK
    assert run.service.stream_ended == ["half-close"]


@pytest.mark.parametrize(
    ("body", "status", "text"),
    [(b"fail", "UNAVAILABLE", "as asked"), (b"break", "INTERNAL", "internal error")],
)
async def test_stream_can_end_with_an_error_after_sending_messages(
    channel: grpc.aio.Channel, body: bytes, status: str, text: str
) -> None:
    call = channel.stream_stream("/pkg.Svc/Bidi")()
    await call.write(b"first")
    assert await call.read() == b"first"
    await call.write(body)
    code, details = await failure(call.read())
    assert (code.name, details) == (status, text)


async def test_cancelled_stream_cancels_its_handler(
    run: Running, channel: grpc.aio.Channel
) -> None:
    call = channel.stream_stream("/pkg.Svc/Bidi")()
    await call.write(b"x")
    assert await call.read() == b"x"
    call.cancel()
    await wait_for(run.service.cancelled)
    assert run.service.streams[0].cancelled


async def test_stream_can_have_a_deadline(run: Running, channel: grpc.aio.Channel) -> None:
    seconds = 0.1
    while not run.service.streams:
        seconds *= 2
        call = channel.unary_stream("/pkg.Svc/Silent")(b"x", timeout=seconds)
        code, _ = await failure(call.read())
        assert code == grpc.StatusCode.DEADLINE_EXCEEDED
    await wait_for(run.service.cancelled)


@pytest.mark.integration
async def test_server_stream_delivers_all_messages(run: Running, channel: grpc.aio.Channel) -> None:
    run.service.chunks, run.service.chunk = 200, b"y" * 32_768
    received = [len(body) async for body in channel.unary_stream("/pkg.Svc/Source")(b"go")]
    assert received == [32_768] * 200


async def test_stream_without_messages_gets_a_trailers_only_response(
    run: Running, channel: grpc.aio.Channel
) -> None:
    call = channel.unary_stream("/pkg.Svc/Source")(b"go")
    assert await call.read() == grpc.aio.EOF
    assert await call.code() == grpc.StatusCode.OK


@pytest.mark.integration
async def test_requests_from_grpcio_are_parsed_by_the_fast_path(run: Running) -> None:
    """No header list is parsed twice, and no message is assembled from parts."""
    async with grpc.aio.insecure_channel(run.target) as channel:
        call = channel.unary_unary("/pkg.Svc/Echo")
        for _ in range(50):
            await call(b"x" * 300, timeout=60)
        heads = {id(recorded.head) for recorded in run.service.calls}
        assert len(heads) <= 2
        assert all(recorded._reader is None for recorded in run.service.calls)
