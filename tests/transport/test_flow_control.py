"""HTTP/2 flow control in both directions, and clients that don't read."""

from __future__ import annotations

import asyncio
import math

import pytest

from kvserver.transport.http2 import frames
from kvserver.transport.limits import TransportLimits
from tests.transport.raw import RawClient, block, replaced, slow_socket
from tests.transport.running import WAIT_SECONDS, H2Client, message, running, wait_for


def opened(stream_id: int, method: str, body: bytes = b"go") -> bytes:
    fields = block(*replaced(path=f"/pkg.Svc/{method}"))
    return frames.frame(frames.HEADERS, 4, stream_id, fields) + frames.frame(
        frames.DATA, 1, stream_id, message(body)
    )


def received(client: RawClient, stream_id: int) -> bytes:
    return b"".join(
        f.payload for f in client.frames if f.kind == frames.DATA and f.stream_id == stream_id
    )


@pytest.mark.parametrize("window", [1, 100, 16_384])
async def test_response_respects_a_tiny_flow_control_window(window: int) -> None:
    size = 50 * min(window, 1000)
    async with running() as run:
        hello = frames.PREFACE + frames.settings([(4, window)])
        client = await RawClient.connect(run.port, hello)
        client.call(1, b"z" * size, "/pkg.Svc/Later")
        granted = window
        while len(received(client, 1)) < size + 5:
            due = min(granted, size + 5)
            await client.until(lambda _, due=due: len(received(client, 1)) >= due)
            assert len(received(client, 1)) <= granted
            client.send(frames.window_update(1, window), frames.window_update(0, window))
            granted += window
        assert (await client.answered(1))["grpc-status"] == "0"
        assert received(client, 1) == message(b"z" * size)
        await client.close()


@pytest.mark.integration
async def test_fifty_megabytes_are_streamed_with_default_windows() -> None:
    async with running() as run:
        run.service.chunks, run.service.chunk = 1600, b"q" * 32_763
        client = await RawClient.connect(run.port)
        client.send(opened(1, "Source"))
        total = credited = 0
        peak = 0
        while True:
            await client.until(lambda seen: seen)
            batch, client.frames = client.frames, []
            done = any(f.kind == frames.HEADERS and f.flags & 1 for f in batch)
            total += sum(len(f.payload) for f in batch if f.kind == frames.DATA)
            peak = max(peak, run.service.streams[0].queued_bytes)
            if done:
                break
            if total - credited > 30_000:
                grant = total - credited
                client.send(frames.window_update(1, grant), frames.window_update(0, grant))
                credited = total
        assert total == 1600 * 32_768
        # The handler waited in drain(): the queue held one mark and one message at most.
        assert peak <= run.server.context.limits.stream_high_water_bytes + 32_768
        await client.close()


async def test_streams_share_a_connection_window_fairly() -> None:
    async with running() as run:
        run.service.chunks, run.service.chunk = 100, b"f" * 10_000
        client = await RawClient.connect(run.port, frames.PREFACE + frames.settings([(4, 1 << 20)]))
        client.send(opened(1, "Source"), opened(3, "Source"))
        await client.until(lambda _: len(received(client, 1)) + len(received(client, 3)) == 65_535)
        await run.until(lambda: [s.writable for s in run.service.streams] == [False, False])
        client.frames = []
        client.send(frames.window_update(0, 200_000))
        await client.until(lambda _: len(received(client, 1)) + len(received(client, 3)) == 200_000)
        assert abs(len(received(client, 1)) - len(received(client, 3))) <= 2 * 16_384
        await client.close()


async def test_lowered_initial_window_can_make_a_stream_window_negative() -> None:
    """See RFC 9113 §6.9.2."""
    async with running() as run:
        client = await RawClient.connect(run.port, frames.PREFACE + frames.settings([(4, 1000)]))
        client.send(opened(1, "Later", b"w" * 2000))
        await client.until(lambda _: len(received(client, 1)) == 1000)
        client.send(frames.settings([(4, 0)]))
        client.send(frames.window_update(1, 1000), frames.ping(b"barrier1"))
        await client.first(frames.PING, 0, frames.ACK)
        assert len(received(client, 1)) == 1000  # the window is at 0, not at 1000
        client.send(frames.window_update(1, 1005))
        assert (await client.answered(1))["grpc-status"] == "0"
        assert received(client, 1) == message(b"w" * 2000)
        await client.close()


async def test_server_acknowledges_new_http2_settings_before_it_sends_data_under_them() -> None:
    async with running() as run:
        client = await RawClient.connect(run.port, frames.PREFACE + frames.settings([(4, 0)]))
        client.send(opened(1, "Echo", b"held back"), frames.ping(b"barrier1"))
        await client.first(frames.PING, 0, frames.ACK)
        client.frames.clear()
        client.send(frames.settings([(4, 1000)]))
        await client.first(frames.DATA, 1)
        assert [f.kind for f in client.frames][:2] == [frames.SETTINGS, frames.DATA]
        await client.close()


async def test_server_sends_larger_frames_if_the_client_allows_them() -> None:
    async with running() as run:
        hello = frames.PREFACE + frames.settings([(4, 1 << 20), (5, 1 << 20)])
        client = await RawClient.connect(run.port, hello + frames.window_update(0, 1 << 20))
        client.send(opened(1, "Source"))
        run.service.chunks, run.service.chunk = 1, b"l" * 100_000
        await client.answered(1)
        assert (await client.first(frames.DATA, 1)).payload == message(b"l" * 100_000)
        await client.close()


async def test_request_can_be_larger_than_the_stream_window() -> None:
    async with running() as run:
        client = await H2Client.connect(run.port)
        body = message(b"u" * 2_000_000)
        stream = client.request("/pkg.Svc/Echo", None, end=False)
        position = 0
        while position < len(body):
            room = min(client.h2.local_flow_control_window(stream), 16_384, len(body) - position)
            if room == 0:
                seen = len(client.events)
                client.flush()
                await client.until(lambda events, seen=seen: len(events) > seen)
                continue
            client.h2.send_data(stream, body[position : position + room])
            position += room
        client.h2.end_stream(stream)
        client.flush()
        assert (await client.answer(stream))[1] == body
        await client.close()


async def test_client_that_stops_reading_a_stream_blocks_only_that_stream() -> None:
    """Neither the queue nor the socket buffer grows while the client doesn't read."""
    limits = TransportLimits(socket_high_water_bytes=64 * 1024, flush_bytes=64 * 1024)
    async with running(limits) as run:
        run.service.chunks, run.service.chunk = 10_000, b"s" * 65_000
        loop = asyncio.get_running_loop()
        sock = await slow_socket(run.port)
        hello = frames.PREFACE + frames.settings([(4, 2**31 - 1)])
        grant = frames.window_update(0, 2**31 - 1 - 65_535)
        await loop.sock_sendall(sock, hello + grant + opened(1, "Source"))
        await run.until(lambda: run.service.streams)
        stream = run.service.streams[0]
        await run.until(lambda: not stream.writable)
        (connection,) = run.server.context.connections
        assert connection.writer.write_paused
        assert stream.queued_bytes <= limits.stream_high_water_bytes + 65_005
        assert connection.writer.transport.get_write_buffer_size() <= 64 * 1024 + 2 * 65_005
        other = await RawClient.connect(run.port)
        other.call(1, b"served")
        assert (await other.answered(1))["grpc-status"] == "0"
        await other.close()
        sock.close()
        await run.until(lambda: run.open_connections == 0)


@pytest.mark.integration
async def test_server_stops_parsing_requests_while_its_send_buffer_is_full() -> None:
    limits = TransportLimits(socket_high_water_bytes=16 * 1024, flush_bytes=16 * 1024)
    async with running(limits) as run:
        loop = asyncio.get_running_loop()
        sock = await slow_socket(run.port)
        grant = frames.window_update(0, 2**31 - 1 - 65_535)
        await loop.sock_sendall(sock, frames.PREFACE + frames.settings([(4, 2**31 - 1)]) + grant)
        body = b"b" * 16_000
        calls = [opened(2 * n + 1, "Echo", body) for n in range(1000)]
        sending = asyncio.ensure_future(loop.sock_sendall(sock, b"".join(calls)))
        await run.until(lambda: run.open_connections)
        (connection,) = run.server.context.connections
        await run.until(lambda: connection.writer.write_paused)
        handled = len(run.service.calls)
        assert handled < 1000
        assert connection.writer.transport.get_write_buffer_size() < 300_000
        # The peer reads again: everything is answered, in order.
        size = 0
        while size < 1000 * 16_000:
            data = await asyncio.wait_for(loop.sock_recv(sock, 1 << 20), WAIT_SECONDS)
            assert data
            size += len(data)
        await sending
        assert len(run.service.calls) == 1000
        sock.close()


async def test_call_is_answered_while_a_huge_response_of_its_connection_is_unsent() -> None:
    async with running() as run:
        run.service.chunks, run.service.chunk = 1, bytes(70_000_000)
        client = await RawClient.connect(run.port, frames.PREFACE + frames.settings([(4, 0)]))
        client.send(opened(1, "Source", b"go"))
        await client.first(frames.HEADERS, 1)
        client.send(opened(3, "Echo", b""), frames.window_update(3, 10))
        assert (await client.answered(3))["grpc-status"] == "0"
        await client.close()


async def test_large_requests_get_their_windows_in_order_as_earlier_ones_end() -> None:
    limits = TransportLimits(memory_budget_bytes=1_200_000, window_update_seconds=math.inf)
    async with running(limits) as run:
        client = await RawClient.connect(run.port)
        client.send(frames.window_update(0, 2**30))
        body = message(bytes(100_000))
        for stream_id in (1, 3, 5, 7, 9):
            client.send(frames.frame(frames.HEADERS, frames.END_HEADERS, stream_id, block()))
            client.send(frames.frame(frames.DATA, 0, stream_id, body[:9000]))

        async def opened_windows(small_call: int) -> list[int]:
            client.call(small_call, b"x")
            await client.answered(small_call)
            await run.until(lambda: not run.server.context.memory.uploads.is_admitting)
            client.call(small_call + 2, b"x")
            await client.answered(small_call + 2)
            updates = [one for one in client.frames if one.kind == frames.WINDOW_UPDATE]
            return [one.stream_id for one in updates if one.payload == len(body).to_bytes(4)]

        assert await opened_windows(11) == [1, 3]
        client.send(frames.rst_stream(5, 8), frames.rst_stream(1, 8))
        assert await opened_windows(15) == [1, 3, 7]
        for at in range(9000, len(body), 16_000):
            client.send(frames.frame(frames.DATA, 0, 3, body[at : at + 16_000]))
        client.send(frames.frame(frames.DATA, frames.END_STREAM, 3))
        assert await opened_windows(19) == [1, 3, 7, 9]
        await client.close()


async def test_large_request_that_waits_in_a_task_does_not_block_later_ones() -> None:
    async with running(TransportLimits(memory_budget_bytes=8)) as run:
        client = await RawClient.connect(run.port)
        client.call(1, bytes(40_000), "/pkg.Svc/Slowly")
        client.send(frames.frame(frames.HEADERS, frames.END_HEADERS, 3, block()))
        client.send(frames.frame(frames.DATA, 0, 3, message(bytes(100_000))[:9000]))
        await client.first(frames.WINDOW_UPDATE, 3)
        assert run.open_streams == 2
        await client.close()


async def test_slowly_arriving_request_gets_window_updates_that_keep_the_client_alive() -> None:
    async with running(TransportLimits(window_update_seconds=0.0)) as run:
        client = await RawClient.connect(run.port)
        client.send(frames.frame(frames.HEADERS, frames.END_HEADERS, 1, block()))
        client.send(frames.frame(frames.DATA, 0, 1, message(bytes(20_000))[:16_384]))
        client.send(frames.ping(bytes(8)))
        await client.first(frames.PING)
        assert any(one.payload == (16_384).to_bytes(4) for one in client.frames)
        await client.close()


async def test_server_does_not_reopen_a_stream_window_while_the_handler_has_unread_messages() -> (
    None
):
    async with running() as run:
        client = await H2Client.connect(run.port)
        stream = client.request("/pkg.Svc/Silent", None, end=False)
        await wait_for(run.service.arrived)
        before = client.h2.local_flow_control_window(stream)
        for _ in range(4):
            client.h2.send_data(stream, message(b"m" * 16_000))
        client.flush()
        handler = run.service.streams[0]
        await run.until(lambda: handler.request_bytes() > 64_000)
        assert client.h2.local_flow_control_window(stream) <= before - 64_000
        run.service.release.set()
        await client.ended(stream)
        await client.close()


async def test_on_writable_is_called_once_when_the_queue_falls_below_the_low_watermark() -> None:
    limits = TransportLimits(stream_high_water_bytes=1000)
    async with running(limits) as run:
        client = await RawClient.connect(run.port, frames.PREFACE + frames.settings([(4, 0)]))
        client.send(opened(1, "Silent"))
        await wait_for(run.service.arrived)
        stream = run.service.streams[0]
        notifications: list[int] = []
        stream.on_writable = lambda: notifications.append(stream.queued_bytes)
        stream.send_many([b"a" * 495, b"b" * 495])
        assert not stream.writable
        assert stream.queued_bytes == 1000
        client.send(frames.window_update(1, 700))
        await client.until(lambda _: len(received(client, 1)) == 700)
        assert notifications == []
        assert stream.queued_bytes == 300
        client.send(frames.window_update(1, 250))
        await run.until(lambda: notifications)
        assert notifications == [50]
        client.send(frames.window_update(1, 50))
        await client.until(lambda _: len(received(client, 1)) == 1000)
        run.service.release.set()
        await client.answered(1)
        assert notifications == [50]
        await client.close()


@pytest.mark.parametrize("part_bytes", [400, 20_000])
async def test_message_sent_in_parts_arrives_as_one_message(part_bytes: int) -> None:
    parts = [b"a" * part_bytes, b"", b"b" * part_bytes, b"c" * part_bytes, b""]
    limits = TransportLimits(stream_high_water_bytes=1000)
    async with running(limits) as run:
        client = await RawClient.connect(run.port, frames.PREFACE + frames.settings([(4, 0)]))
        client.send(opened(1, "Silent"))
        await wait_for(run.service.arrived)
        stream = run.service.streams[0]
        stream.send_parts(parts)
        assert not stream.writable
        stream.send(b"next")
        client.send(frames.window_update(1, 65_000))
        run.service.release.set()
        await client.answered(1)
        assert received(client, 1) == message(b"".join(parts)) + message(b"next")
        await client.close()


def acknowledged_pings(client: RawClient) -> list[bytes]:
    return [f.payload for f in client.frames if f.kind == frames.PING and f.flags & frames.ACK]


async def test_ping_after_a_response_is_acknowledged_later_than_other_pings() -> None:
    async with running() as run:
        client = await RawClient.connect(run.port)
        client.call(1, b"x")
        await client.answered(1)
        client.send(frames.ping(b"measures"), frames.ping(b"is alive"))
        await client.until(lambda _: len(acknowledged_pings(client)) == 2)
        assert acknowledged_pings(client) == [b"is alive", b"measures"]
        await client.close()


async def test_ping_is_acknowledged_at_once_while_a_response_waits_for_its_window() -> None:
    async with running() as run:
        client = await RawClient.connect(run.port, frames.PREFACE + frames.settings([(4, 10)]))
        client.call(1, bytes(100))
        await client.first(frames.DATA, 1)
        client.send(frames.ping(b"measures"), frames.ping(b"is alive"))
        await client.until(lambda _: len(acknowledged_pings(client)) == 2)
        assert acknowledged_pings(client) == [b"measures", b"is alive"]
        await client.close()
