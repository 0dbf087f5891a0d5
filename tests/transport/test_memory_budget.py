"""Large requests wait for the memory budget, and only stalled connections are closed for it."""

from __future__ import annotations

import asyncio
import gzip
from dataclasses import dataclass

import pytest

from kvserver.platform.scheduler import Scheduler
from kvserver.transport.errors import FLOW_CONTROL_ERROR
from kvserver.transport.http2 import frames
from kvserver.transport.http2.stream_table import NARROW_WINDOW_BYTES, WAITING_REQUESTS_MAX
from kvserver.transport.limits import TransportLimits
from kvserver.transport.memory_budget import STALLED, WAITING, MemoryBudget, Usage
from kvserver.transport.remote import Remote
from tests.transport.raw import RawClient, block, replaced
from tests.transport.running import message, running

LIMITS = TransportLimits(memory_budget_bytes=8)
"""One large request at a time."""
BODY = message(bytes(100_000))


def begun(stream_id: int) -> bytes:
    """Return the beginning of a large request."""
    headers = frames.frame(frames.HEADERS, frames.END_HEADERS, stream_id, block())
    return headers + frames.frame(frames.DATA, 0, stream_id, BODY[:9000])


@dataclass(eq=False)
class SlowReader:
    remote: Remote
    read_bytes: int = 0
    is_closed: bool = False

    def measure(self) -> Usage:
        return Usage(0, response_bytes=0 if self.is_closed else 5_000_000)

    def transferred_bytes(self) -> int:
        return self.read_bytes

    def abort(self) -> None:
        self.is_closed = True


@pytest.mark.parametrize(
    ("bytes_per_second", "is_awaited", "closed_at"),
    [(0, True, 16), (2000, True, None), (0, False, None)],
)
async def test_connection_is_closed_only_if_it_has_stalled_and_work_waits(
    bytes_per_second: int, is_awaited: bool, closed_at: int | None
) -> None:
    now = 0
    queue = Scheduler(asyncio.get_running_loop(), lambda: now).requests
    budget = MemoryBudget(queue, LIMITS, lambda: [reader], lambda *_: None)
    reader = SlowReader(budget.new_remote())
    if is_awaited:
        budget.new_remote().responses.wait("list", 100_000, lambda: None)
    while now < 100 and not reader.is_closed:
        now += 1
        reader.read_bytes += bytes_per_second
        budget.refresh()
    assert (now if reader.is_closed else None) == closed_at


async def test_shortage_is_logged_once_after_some_seconds_and_ends_with_the_wait() -> None:
    now = 0
    logged: list[tuple[int, str]] = []
    queue = Scheduler(asyncio.get_running_loop(), lambda: now).requests
    budget = MemoryBudget(
        queue, LIMITS, lambda: [reader], lambda _, text, fields: logged.append((now, text))
    )
    reader = SlowReader(budget.new_remote())
    reader.remote.address = "reader:1"
    waiting = budget.new_remote().responses
    waiting.wait("list", 100_000, lambda: None)
    while now < 10:
        now += 1
        budget.refresh()
    assert logged == [(4, WAITING)]
    assert budget.shortages == {budget.responses: (9, "reader:1")}
    waiting.release("list")
    now += 1
    budget.refresh()
    assert not budget.shortages


async def test_connection_that_is_measured_while_it_closes_is_reported_once() -> None:
    now = 0
    queue = Scheduler(asyncio.get_running_loop(), lambda: now).requests
    budget = MemoryBudget(queue, LIMITS, lambda: [reader], lambda *_: None)
    reader = SlowReader(budget.new_remote())
    budget.new_remote().responses.wait("list", 100_000, lambda: None)
    while now < 20:
        now += 1
        reader.is_closed = False  # the event loop hasn't released its buffers yet
        budget.refresh()
    assert budget.closed_total["stalled"] == 1


@pytest.mark.parametrize(
    "unfinished",
    [
        frames.PREFACE + frames.settings([]) + begun(1),
        b"POST / HTTP/1.1\r\nContent-Length: 500000\r\n\r\n" + bytes(9000),
    ],
    ids=["HTTP/2", "HTTP/1.1"],
)
async def test_stalled_upload_makes_way_for_a_waiting_request(unfinished: bytes) -> None:
    async with running(TransportLimits(memory_budget_bytes=8, stall_seconds=0)) as run:
        stalled = await RawClient.connect(run.port, unfinished)
        await run.until(lambda: run.server.context.memory.uploads.used_bytes)
        client = await RawClient.connect(run.port)
        client.call(1, bytes(40_000))
        assert (await client.answered(1))["grpc-status"] == "0"
        await stalled.close()
        await client.close()
        assert {text for _, text, _ in run.log} == {STALLED}


async def test_compressed_requests_wait_with_their_decompressed_size() -> None:
    async with running(LIMITS) as run:
        client = await RawClient.connect(run.port)
        head = block(*replaced(path="/pkg.Svc/Never"), ("grpc-encoding", "gzip"))
        body = message(gzip.compress(bytes(400_000)), compressed=True)
        for stream_id in (1, 3, 5):
            client.send(frames.frame(frames.HEADERS, frames.END_HEADERS, stream_id, head))
            client.send(frames.frame(frames.DATA, frames.END_STREAM, stream_id, body))
        share = run.server.context.memory.requests
        for waiting in (2, 1, 0):
            await run.until(lambda waiting=waiting: share.waiting_count == waiting)
            assert share.used_bytes == 400_000
            run.service.calls.pop().reply(b"")
        assert (await client.answered(5))["grpc-status"] == "0"
        await client.close()


async def test_waiting_request_that_exceeds_its_window_is_reset() -> None:
    async with running(LIMITS) as run:
        client = await RawClient.connect(run.port)
        client.send(begun(1))
        client.call(3, bytes(100_000))
        assert (await client.first(frames.RST_STREAM, 3)).error_code == FLOW_CONTROL_ERROR
        await client.close()


async def test_initial_window_is_narrow_while_many_requests_wait() -> None:
    async with running(LIMITS) as run:
        client = await RawClient.connect(run.port)
        stream_ids = range(1, 2 * (WAITING_REQUESTS_MAX + 2), 2)
        client.send(*map(begun, stream_ids))
        client.send(*[frames.rst_stream(stream_id, 8) for stream_id in stream_ids])
        client.send(frames.ping(bytes(8)))
        await client.first(frames.PING)
        windows = [
            dict(frames.parse_settings(frame.payload))[frames.SETTING_INITIAL_WINDOW_SIZE]
            for frame in client.frames
            if frame.kind == frames.SETTINGS and frame.payload
        ]
        assert windows == [65_535, NARROW_WINDOW_BYTES, 65_535]
        await client.close()


async def test_pipelined_large_http_bodies_are_all_answered() -> None:
    async with running(LIMITS) as run:
        reader, writer = await asyncio.open_connection("127.0.0.1", run.port)
        sized = b"POST / HTTP/1.1\r\nContent-Length: 65536\r\n\r\n%b"
        chunked = b"POST / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n10000\r\n%b\r\n0\r\n\r\n"
        writer.writelines([request % bytes(65_536) for request in (sized, chunked, sized)])
        for _ in range(3):
            await reader.readuntil(b"POST /  65536")
        assert run.server.context.memory.uploads.used_bytes == 0
        writer.close()


@pytest.mark.integration
async def test_large_responses_are_sent_oldest_first_and_values_overtake_them() -> None:
    async with running() as run:
        hello = frames.PREFACE + frames.settings([(frames.SETTING_INITIAL_WINDOW_SIZE, 2**30)])
        client = await RawClient.connect(run.port, hello)
        for stream_id, size in ((1, 4_000_000), (3, 4_000_000), (5, 1_500_000)):
            client.call(stream_id, b"", "/pkg.Svc/Never")
            await run.until(lambda: run.service.calls)
            run.service.calls.pop().reply(bytes(size))
        client.send(frames.window_update(0, 2**30))
        await client.answered(3)
        order = [frame.stream_id for frame in client.frames if frame.kind == frames.DATA]
        before_second = order[: order.index(3)]
        assert before_second.count(1) == order.count(1)
        assert before_second[:-1].count(5) == order.count(5)
        await client.close()


async def test_requests_are_read_while_a_large_response_fills_the_socket() -> None:
    async with running() as run:
        hello = frames.PREFACE + frames.settings([(frames.SETTING_INITIAL_WINDOW_SIZE, 2**30)])
        client = await RawClient.connect(run.port, hello + frames.window_update(0, 2**30))
        client.call(1, b"", "/pkg.Svc/Never")
        await run.until(lambda: run.service.calls)
        run.service.calls.pop().reply(bytes(50_000_000))
        client.call(3, b"renewal")
        await run.until(lambda: run.service.calls)
        client.writer.transport.abort()


async def test_every_open_call_may_send_a_window_update() -> None:
    """grpcio does so, and calls can be open for long while they wait for memory."""
    async with running(
        TransportLimits(control_frames_burst=10, control_frames_per_second=0)
    ) as run:
        client = await RawClient.connect(run.port)
        for stream_id in range(1, 100, 2):
            client.call(stream_id, b"", "/pkg.Svc/Never")
            client.send(frames.window_update(stream_id, 5))
        client.call(101, b"x")
        assert (await client.answered(101))["grpc-status"] == "0"
        await client.close()


async def test_all_open_calls_may_be_cancelled_at_once() -> None:
    async with running(
        TransportLimits(control_frames_burst=10, control_frames_per_second=0)
    ) as run:
        client = await RawClient.connect(run.port)
        stream_ids = range(1, 200, 2)
        for stream_id in stream_ids:
            client.call(stream_id, b"", "/pkg.Svc/Never")
            client.send(frames.window_update(stream_id, 5))
        client.send(*[frames.rst_stream(stream_id, 8) for stream_id in stream_ids])
        client.call(201, b"x")
        assert (await client.answered(201))["grpc-status"] == "0"
        await client.close()


async def test_first_request_with_a_valid_token_does_not_wait_for_anonymous_ones() -> None:
    async with running(LIMITS) as run:
        run.server.context.is_valid_token = lambda token: token == "valid"
        anonymous = await RawClient.connect(run.port)
        anonymous.send(begun(1))
        await run.until(lambda: run.server.context.memory.uploads.used_bytes)
        user = await RawClient.connect(run.port)
        head = block(*replaced(), ("token", "valid"))
        user.send(frames.frame(frames.HEADERS, frames.END_HEADERS, 1, head))
        user.send_message(1, bytes(40_000))
        await user.answered(1)
        post = b"POST / HTTP/1.1\r\nAuthorization: valid\r\nContent-Length: 40000\r\n\r\n"
        web = await RawClient.connect(run.port, post + bytes(40_000))
        await web.reader.readuntil(b"200 OK")
        assert run.log == []
        for client in (anonymous, user, web):
            await client.close()
