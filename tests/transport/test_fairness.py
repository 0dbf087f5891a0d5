"""No connection delays the others, and blocked streams cost no time."""

from __future__ import annotations

import asyncio
import socket
import struct

import pytest

from kvserver.platform.scheduler import STEP_SECONDS, Scheduler
from kvserver.transport.handler_turns import HandlerTurns
from kvserver.transport.http2 import frames
from kvserver.transport.http2.frame_writer import FrameWriter
from kvserver.transport.http2.request_head import RequestHead
from kvserver.transport.http2.stream import Http2Stream
from kvserver.transport.limits import TransportLimits
from kvserver.transport.outbox import Outbox
from kvserver.transport.remote import Remote
from kvserver.transport.sending_threads import SendingThreads
from kvserver.transport.turns import Turns
from tests.support.members.manual_loop import ManualLoop
from tests.transport.raw import RawClient, block, replaced
from tests.transport.running import message, running


class Busy:
    """A connection that always has more work."""

    def __init__(self, loop: ManualLoop, turns: Turns, name: str, seen: list[str]) -> None:
        self._loop, self._turns, self._name, self._seen = loop, turns, name, seen

    def run(self) -> None:
        self._seen.append(self._name)
        self._loop.now += STEP_SECONDS / 2
        self._turns.add(self.run)


def test_busy_connections_take_turns_within_the_time_budget() -> None:
    loop, seen = ManualLoop(), []
    turns = Turns(loop.scheduler, lambda: seen.append("members"))
    for name in "abc":
        turns.add(Busy(loop, turns, name, seen).run)
    for _ in range(3):
        loop.iterate()
    assert seen == ["members", "a", "b", "members", "c", "a", "members", "b", "c"]


def test_time_budget_for_parsing_input_resets_in_every_event_loop_iteration() -> None:
    loop = ManualLoop()
    turns = Turns(loop.scheduler)
    assert not turns.check_clock()
    loop.now += STEP_SECONDS
    assert turns.check_clock() and turns.is_over and turns.count()
    loop.iterate()
    assert not turns.is_over and not turns.check_clock()


async def test_connection_with_much_queued_work_takes_turns_with_other_connections() -> None:
    loop = asyncio.get_running_loop()
    order: list[str] = []
    turns = Turns(Scheduler(loop, loop.time))
    many, single = HandlerTurns(loop, turns), HandlerTurns(loop, turns)

    async def work(name: str, handlers: HandlerTurns) -> None:
        await handlers.next_turn()
        order.append(name)

    tasks = [loop.create_task(work("many", many)) for _ in range(10)]
    tasks.append(loop.create_task(work("single", single)))
    await asyncio.gather(*tasks)
    assert order.index("single") <= 1


async def test_call_is_answered_while_another_connection_sends_without_pause() -> None:
    async with running() as run:
        busy = socket.create_connection(("127.0.0.1", run.port))
        other = await RawClient.connect(run.port)
        fields = block(*replaced())
        calls = [
            frames.frame(frames.HEADERS, 4, number, fields)
            + frames.frame(frames.DATA, 1, number, message(b"busy"))
            for number in range(1, 4001, 2)
        ]
        busy.sendall(frames.PREFACE + frames.settings([]))
        await run.until(lambda: run.open_connections == 2)
        # The loop does not run in between: it finds both sockets ready.
        busy.setblocking(False)
        busy.send(b"".join(calls))
        other.call(1, b"other")
        await other.answered(1)
        await run.until(lambda: len(run.service.calls) > 1000)
        order = [call.request for call in run.service.calls]
        assert order.index(b"other") < 500
        busy.close()
        await other.close()


class Waiting:
    """A stream with a closed window that counts reads of `send_window`."""

    window_reads = 0
    is_streaming = True

    def __init__(self, stream_id: int) -> None:
        self.stream_id = stream_id
        self.queued_bytes = 0
        self.queue = None

    @property
    def send_window(self) -> int:
        type(self).window_reads += 1
        return 0


async def test_server_does_not_poll_streams_whose_flow_control_window_is_closed() -> None:
    loop = asyncio.get_running_loop()
    output = FrameWriter(
        asyncio.Transport(), lambda: None, TransportLimits(), Outbox(loop), Remote("")
    )
    Waiting.window_reads = 0
    for number in range(1000):
        output.enqueue(Waiting(number), [bytes(10)])  # type: ignore[arg-type]
    for _ in range(1000):
        output.send_window += 1
        output.pump()
    assert Waiting.window_reads == 1000


class FastSocket(asyncio.Transport):
    """A transport whose client reads everything at once."""

    def write(self, data: bytes | bytearray | memoryview) -> None:
        pass


async def test_large_response_to_a_fast_tls_client_lets_the_event_loop_run() -> None:
    loop = asyncio.get_running_loop()
    remote = Remote("", is_tls=True)
    threads = SendingThreads(loop, 1)
    output = FrameWriter(
        FastSocket(), lambda: None, TransportLimits(), Outbox(loop), remote, threads
    )
    output.send_window = 2**30
    stream = Http2Stream(1, RequestHead("grpc"), 2**30)
    stream.has_large_response = True
    output.enqueue(stream, [bytes(5_000_000)])
    output.pump()  # as for a WINDOW_UPDATE
    assert 0 < output.bytes_sent < 600_000
    output.discard_queue(stream)


@pytest.mark.parametrize("method", ["Echo", "Bidi"])
@pytest.mark.parametrize(
    "field", [("grpc-timeout", "x"), ("grpc-timeout", ""), ("content-length", "1" * 5000)]
)
async def test_malformed_header_field_fails_only_its_own_call(
    method: str, field: tuple[str, str]
) -> None:
    async with running() as run:
        client = await RawClient.connect(run.port)
        malformed = block(*replaced(path=f"/pkg.Svc/{method}"), field)
        client.send(frames.frame(frames.HEADERS, 4, 1, malformed))
        client.send_message(1, b"a")
        client.call(3, b"b")
        assert (await client.answered(3))["grpc-status"] == "0"
        if field[0] == "grpc-timeout":
            answer = await client.answered(1)
            assert (answer[":status"], answer["grpc-status"]) == ("400", "13")
        assert run.service.streams == []
        await client.close()


@pytest.mark.integration
async def test_messages_of_one_stream_do_not_delay_other_connections() -> None:
    async with running() as run:
        busy = await RawClient.connect(run.port)
        fields = block(*replaced(path="/pkg.Svc/Bidi"))
        empty_message = message(b"")
        busy.send(frames.frame(frames.HEADERS, 4, 1, fields))
        busy.send(*(frames.frame(frames.DATA, 0, 1, empty_message * 3000) for _ in range(4)))
        other = await RawClient.connect(run.port)
        other.call(1, b"other")
        await other.answered(1)
        counters = run.server.context.methods["/pkg.Svc/Bidi"].counters
        assert counters.messages_sent < 12_000
        await busy.until(lambda _: counters.messages_sent == 12_000)
        await busy.close()
        await other.close()


async def test_closed_connection_ends_all_its_calls() -> None:
    async with running() as run:
        client = await RawClient.connect(run.port)
        for number in range(1, 401, 2):
            client.call(number, b"x", "/pkg.Svc/Never")
        await run.until(lambda: len(run.service.calls) == 200)
        await client.close()
        await run.until(lambda: run.open_connections == 0)
        assert all(call.cancelled for call in run.service.calls)


async def test_raising_the_initial_window_resumes_many_blocked_streams_at_once() -> None:
    async with running() as run:
        client = await RawClient.connect(run.port, frames.PREFACE + frames.settings([(4, 0)]))
        for number in range(1, 201, 2):
            client.call(number, b"abc")
        await run.until(lambda: len(run.service.calls) == 100)
        client.send(frames.frame(frames.SETTINGS, 0, 0, struct.pack(">HI", 4, 100)))
        for number in range(1, 201, 2):
            assert (await client.answered(number))["grpc-status"] == "0"
        await client.close()
