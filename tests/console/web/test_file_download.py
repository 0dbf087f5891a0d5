"""Downloads use bounded memory with slow browsers, and a failed one never looks complete."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator

import pytest
from twisted.internet.testing import StringTransport
from zope.interface.verify import verifyObject

from console.web import file_download as streaming
from console.web.file_download import DISCONNECTED, FileDownload

SECONDS_MAX = 60


def chunks(count: int, taken: list[int], size: int = 64 * 1024) -> Iterator[bytes]:
    for number in range(count):
        taken.append(number)
        yield bytes(size)


async def read(response: FileDownload, blocks: int = 10**6) -> int:
    total = 0
    async for block in response.streaming_content:
        total += len(block)
        blocks -= 1
        if not blocks:
            break
    return total


async def test_download_reads_the_next_block_only_after_sending_the_previous_one() -> None:
    taken: list[int] = []
    reasons: list[str] = []
    response = FileDownload(chunks(100, taken), 100 * 64 * 1024, "x.db", reasons.append)
    assert await read(response, blocks=2) == 2 * streaming.BLOCK_BYTES
    assert len(taken) == 8
    response.close()
    assert reasons == [DISCONNECTED]


async def test_complete_download_calls_its_completion_callback_once() -> None:
    reasons: list[str] = []
    response = FileDownload(chunks(5, []), 5 * 64 * 1024, "x.db", reasons.append)
    assert await read(response) == 5 * 64 * 1024
    response.close()
    assert reasons == [""]
    assert response["Content-Length"] == str(5 * 64 * 1024)
    assert response["Content-Disposition"] == 'attachment; filename="x.db"'
    assert "sandbox" in response["Content-Security-Policy"]


async def test_read_error_during_a_download_closes_the_connection() -> None:
    def broken() -> Iterator[bytes]:
        yield bytes(streaming.BLOCK_BYTES)
        raise RuntimeError("the data do not have the digest")

    reasons: list[str] = []
    response = FileDownload(broken(), 10**6, "x.db", reasons.append)
    with pytest.raises(RuntimeError):
        await read(response)
    response.close()
    assert reasons == ["the data do not have the digest"]


async def test_server_pauses_a_response_while_the_socket_buffer_is_full() -> None:
    from twisted.internet.interfaces import IPushProducer

    from console.serving.server import FlowControl

    flow = FlowControl()
    assert verifyObject(IPushProducer, flow)
    transport = StringTransport()
    transport.registerProducer(flow, True)
    await asyncio.wait_for(flow.wait(), SECONDS_MAX)
    transport.producer.pauseProducing()
    waiting = asyncio.create_task(flow.wait())
    await asyncio.sleep(0)
    assert not waiting.done()
    transport.producer.resumeProducing()
    await asyncio.wait_for(waiting, 30)
    flow.pauseProducing()
    flow.stopProducing()  # a closed connection ends the wait
    await asyncio.wait_for(flow.wait(), SECONDS_MAX)


class Reader:
    """A fake of daphne's request object, for a browser that reads slowly."""

    def __init__(self) -> None:
        self.got: list[bytes] = []
        self.producer = None
        self.is_aborted = False
        self.channel = self
        self.transport = self
        self._response_started = True
        self.finished = False

    def handle_reply(self, message: dict) -> None:
        # Twisted complains about a response that ends with its producer still registered.
        assert message.get("more_body") or self.producer is None
        self.got.append(message["body"])
        if self.producer:
            self.producer.pauseProducing()

    def set_response_bytes(self, size_bytes: int) -> None:
        self.response_bytes = size_bytes

    def registerProducer(self, producer, streaming: bool) -> None:
        assert self.producer is None and streaming
        self.producer = producer

    def unregisterProducer(self) -> None:
        self.producer = None

    def abortConnection(self) -> None:
        self.is_aborted = True


def body(text: bytes, more: bool = True) -> dict:
    return {"type": "http.response.body", "body": text, "more_body": more}


async def test_next_download_block_waits_for_a_slow_browser() -> None:
    from console.serving.server import ConsoleServer

    reader = Reader()
    server = ConsoleServer(application=None, endpoints=["tcp:0"])
    server.connections = {reader: {}}
    sending = asyncio.create_task(server.handle_reply(reader, body(b"1")))
    await asyncio.sleep(0)
    assert reader.got == [b"1"] and not sending.done()
    reader.producer.resumeProducing()
    await asyncio.wait_for(sending, 30)
    second = asyncio.create_task(server.handle_reply(reader, body(b"2")))
    await asyncio.sleep(0)
    reader.producer.stopProducing()
    await asyncio.wait_for(second, 30)
    await asyncio.wait_for(server.handle_reply(reader, body(b"3", more=False)), SECONDS_MAX)
    assert reader.got == [b"1", b"2", b"3"]


async def test_server_sends_a_short_response_without_waiting_for_flow_control() -> None:
    from console.serving.server import ConsoleServer

    reader = Reader()
    server = ConsoleServer(application=None, endpoints=["tcp:0"])
    server.connections = {reader: {}}
    await asyncio.wait_for(server.handle_reply(reader, body(b"all", more=False)), SECONDS_MAX)
    assert reader.got == [b"all"] and reader.response_bytes == 3


@pytest.mark.parametrize(
    ("failure", "started", "finished", "aborted"),
    [
        (RuntimeError("no digest"), True, False, True),
        (RuntimeError("no digest"), False, False, False),  # daphne answers with 500
        (RuntimeError("no digest"), True, True, False),
        (None, True, False, False),
    ],
)
async def test_failed_response_closes_the_connection(failure, started, finished, aborted) -> None:
    from console.serving.server import _abort_failed_response

    reader = Reader()
    reader._response_started, reader.finished = started, finished
    task = asyncio.get_running_loop().create_future()
    task.set_exception(failure) if failure else task.set_result(None)
    _abort_failed_response(reader, task)
    assert reader.is_aborted is aborted
