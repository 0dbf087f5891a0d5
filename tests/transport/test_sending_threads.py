"""Large responses are sent by threads (transport/sending_threads.py)."""

from __future__ import annotations

import asyncio
import errno
import os
import random
import socket
import threading
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from unittest.mock import Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvserver.transport.http2 import frames
from kvserver.transport.sending_threads import PARTS_MAX, SendingThreads, rest_of
from tests.transport.raw import RawClient, block, replaced, slow_socket
from tests.transport.running import WAIT_SECONDS, Running, message, running

pytestmark = pytest.mark.integration

HELLO = (
    frames.PREFACE
    + frames.settings([(frames.SETTING_INITIAL_WINDOW_SIZE, 2**31 - 1)])
    + frames.window_update(0, 2**31 - 1 - frames.WINDOW_BYTES_DEFAULT)
)
CHUNK = random.Random(1).randbytes(3_000_000)


def opened(stream_id: int) -> bytes:
    fields = block(*replaced(path="/pkg.Svc/Source"))
    data = frames.frame(frames.DATA, frames.END_STREAM, stream_id, message(b"go"))
    return frames.frame(frames.HEADERS, frames.END_HEADERS, stream_id, fields) + data


@asynccontextmanager
async def sending(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[tuple[Running, list[int]]]:
    """A server whose streams respond with 12 MB, and the number of bytes that each thread got."""
    sizes: list[int] = []
    send = SendingThreads.send

    def noted(self: SendingThreads, transport: object, parts: list[bytes], done: object) -> bool:
        assert len(parts) <= PARTS_MAX  # more are an error for the system call
        sizes.append(sum(map(len, parts)))
        return send(self, transport, parts, done)  # type: ignore[arg-type]

    monkeypatch.setattr(SendingThreads, "send", noted)
    async with running() as run:
        run.service.chunks, run.service.chunk = 4, CHUNK
        yield run, sizes


@pytest.fixture
def may_write(monkeypatch: pytest.MonkeyPatch) -> threading.Event:
    """Threads write to their sockets only after this event has been set."""
    event, writev = threading.Event(), os.writev

    def delayed(descriptor: int, parts: list[bytes]) -> int:
        assert event.wait(WAIT_SECONDS)
        return writev(descriptor, parts)

    monkeypatch.setattr(os, "writev", delayed)
    return event


def test_thread_that_outlives_the_event_loop_ends_without_an_error(
    may_write: threading.Event,
) -> None:
    """pytest fails a test in which a thread raises an exception."""
    loop = asyncio.new_event_loop()
    threads, others = SendingThreads(loop, 1), set(threading.enumerate())
    server_socket, client_socket = socket.socketpair()
    with server_socket, client_socket:
        for part in (b"first ", b"second"):
            assert threads.send(
                asyncio.Transport({"socket": server_socket}), [part], lambda rest: None
            )
        (thread,) = (t for t in set(threading.enumerate()) - others if t.name == "send")
        threads.close()
        loop.close()
        may_write.set()
        thread.join(WAIT_SECONDS)
        assert client_socket.recv(100) == b"first second"


async def test_two_large_streams_sent_by_threads_arrive_unchanged(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with sending(monkeypatch) as (run, sizes):
        client = await RawClient.connect(run.port, HELLO)
        client.send(opened(1), opened(3), frames.ping(b"meantime"))
        for stream_id in (1, 3):
            assert (await client.answered(stream_id))["grpc-status"] == "0"
            data = [f.payload for f in client.frames if f.stream_id == stream_id and f.kind == 0]
            assert b"".join(data) == 4 * message(CHUNK)
        await client.first(frames.PING, 0, frames.ACK)
        assert sum(sizes) > 20_000_000
        assert max(sizes) < 3_000_000
        await client.close()


async def test_client_that_pauses_reading_receives_all_data(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with sending(monkeypatch) as (run, sizes):
        loop = asyncio.get_running_loop()
        sock = await slow_socket(run.port)
        await loop.sock_sendall(sock, HELLO + opened(1))
        await run.until(lambda: sizes)
        (connection,) = run.server.context.connections
        await run.until(lambda: connection.writer.transport.get_write_buffer_size())  # type: ignore[attr-defined]
        received = bytearray()
        while run.open_streams or len(received) < connection.writer.bytes_sent:  # type: ignore[attr-defined]
            received += await asyncio.wait_for(loop.sock_recv(sock, 1 << 20), WAIT_SECONDS)
        client = RawClient(None, None)  # type: ignore[arg-type]
        client._cut(bytes(received))
        data = b"".join(f.payload for f in client.frames if f.kind == frames.DATA)
        assert data == 4 * message(CHUNK)
        sock.close()


async def test_goaway_is_sent_after_the_output_of_a_sending_thread(
    monkeypatch: pytest.MonkeyPatch, may_write: threading.Event
) -> None:
    async with sending(monkeypatch) as (run, sizes):
        client = await RawClient.connect(run.port, HELLO)
        client.send(opened(1))
        await run.until(lambda: sizes)
        (connection,) = run.server.context.connections
        assert connection.writer.is_thread_sending  # type: ignore[attr-defined]
        connection.fault(11, "enough")  # type: ignore[attr-defined]
        may_write.set()
        await client.until_closed()
        assert client.frames[-1].kind == frames.GOAWAY
        data = b"".join(f.payload for f in client.frames if f.kind == frames.DATA)
        assert len(data) >= 900_000
        assert (4 * message(CHUNK)).startswith(data)
        await client.close()


async def test_disconnect_during_a_large_response_leaks_nothing(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with sending(monkeypatch) as (run, sizes):
        before = len(os.listdir("/proc/self/fd"))
        for _ in range(20):
            sizes.clear()
            client = await RawClient.connect(run.port, HELLO)
            client.send(opened(1))
            await run.until(lambda: sizes)
            client.writer.transport.abort()
        await run.until(lambda: run.open_connections == 0)
        await run.until(lambda: len(os.listdir("/proc/self/fd")) <= before)


async def test_sending_thread_gets_no_more_buffers_than_one_system_call_accepts(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with sending(monkeypatch) as (run, _):
        run.service.chunks, run.service.chunk = PARTS_MAX, bytes(1000)
        window = frames.settings([(frames.SETTING_INITIAL_WINDOW_SIZE, 2**30)])
        client = await RawClient.connect(run.port, frames.PREFACE + window)
        streams = range(1, 21, 2)
        client.send(*map(opened, streams))
        await run.until(lambda: [s.writable for s in run.service.streams] == 10 * [False])
        client.send(frames.window_update(0, 2**30))
        for stream_id in streams:
            assert (await client.answered(stream_id))["grpc-status"] == "0"
        await client.close()


@given(st.lists(st.binary()), st.data())
def test_partial_send_leaves_only_the_unsent_bytes(parts: list[bytes], data: st.DataObject) -> None:
    sent = data.draw(st.integers(0, sum(map(len, parts))))
    rest = rest_of(list(parts), sent)
    assert b"".join(rest) == b"".join(parts)[sent:]
    assert not rest or len(rest[0])


async def test_multi_part_response_is_sent_by_a_thread(monkeypatch: pytest.MonkeyPatch) -> None:
    async with sending(monkeypatch) as (run, sizes):
        parts = [CHUNK[:600_000], b"-", CHUNK[600_000:]]
        method = run.server.context.methods["/pkg.Svc/Later"]
        method.handler = lambda call, _: call.reply(parts[0], parts[1:])
        client = await RawClient.connect(run.port, HELLO)
        client.call(1, b"", "/pkg.Svc/Later")
        assert (await client.answered(1))["grpc-status"] == "0"
        data = b"".join(f.payload for f in client.frames if f.kind == frames.DATA)
        assert data == message(b"".join(parts))
        assert sum(sizes) > 2_500_000
        await client.close()


@pytest.mark.parametrize("resource", ["thread", "file descriptor"])
async def test_event_loop_sends_the_data_itself_if_no_thread_or_file_descriptor_is_available(
    monkeypatch: pytest.MonkeyPatch, resource: str
) -> None:
    """The failure is limited to one module, because other threads run in the test's process."""
    module = Mock()
    if resource == "thread":
        failing_call = module.Thread.return_value.start
        failing_call.side_effect = RuntimeError("none left")
        monkeypatch.setattr("kvserver.transport.sending_threads.threading", module)
    else:
        failing_call = module.dup
        failing_call.side_effect = OSError(errno.EMFILE, "none left")
        monkeypatch.setattr("kvserver.transport.sending_threads.os", module)

    async with running() as run:
        run.service.chunks, run.service.chunk = 2, CHUNK
        client = await RawClient.connect(run.port, HELLO)
        client.send(opened(1))
        assert (await client.answered(1))["grpc-status"] == "0"
        assert failing_call.called
        data = b"".join(f.payload for f in client.frames if f.kind == frames.DATA)
        assert data == 2 * message(CHUNK)
        await client.close()
