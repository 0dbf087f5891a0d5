"""Downloads use bounded memory with slow browsers, and a failed one never looks complete."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator

import pytest
import requests

from console.serving.ports import accepts
from console.web import file_download as streaming
from console.web.file_download import DISCONNECTED, FileDownload
from kvserver.testing.ports import free_ports
from tests.support.members.servers import wait_until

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


SERVER = """
import sys
from console.serving.server import ConsoleServer

sent_mib = 0

async def application(scope, receive, send):
    global sent_mib
    await send({"type": "http.response.start", "status": 200})
    block = {"type": "http.response.body", "body": bytes(2**20), "more_body": True}
    if scope["path"] == "/fails":
        await send(block)
        raise OSError("no digest")
    if scope["path"] == "/large":
        for sent_mib in range(1, 201):
            await send(block)
    await send({"type": "http.response.body", "body": b"%d" % sent_mib})

ConsoleServer(application, [f"tcp:{sys.argv[1]}:interface=127.0.0.1"]).run()
"""


@pytest.fixture(scope="module")
def address() -> Iterator[str]:
    """The URL of the console's web server with the application above."""
    [port] = free_ports(1)
    environment = os.environ | {"DJANGO_SETTINGS_MODULE": "console.settings"}
    with subprocess.Popen([sys.executable, "-c", SERVER, str(port)], env=environment) as process:
        try:
            wait_until(lambda: accepts("127.0.0.1", port), SECONDS_MAX, "the server listens")
            yield f"http://127.0.0.1:{port}"
        finally:
            process.kill()


@pytest.mark.integration
def test_download_waits_for_its_reader(address: str) -> None:
    with requests.get(f"{address}/large", stream=True, timeout=SECONDS_MAX) as download:
        assert int(requests.get(f"{address}/sent", timeout=SECONDS_MAX).text) < 100
        assert sum(map(len, download.iter_content(2**20))) == 200 * 2**20 + len("200")


def test_failed_response_closes_the_connection(address: str) -> None:
    with pytest.raises(requests.RequestException, match=r"Connection (broken|aborted)|prematurely"):
        requests.get(f"{address}/fails", timeout=SECONDS_MAX)
