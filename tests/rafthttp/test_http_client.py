"""The HTTP client for other members, with URLs that a member list can contain."""

from __future__ import annotations

import asyncio
import gc
import weakref

import pytest

from kvserver.rafthttp.http_client import HttpClient, HttpConnection, PeerUnreachable
from tests.transport.running import running


@pytest.mark.parametrize(
    "url",
    ["http://a..b:1", f"http://{'a' * 64}:1", "http://[", "http://a:99999", "unix://a\0\u0100:1"],
)
async def test_request_to_an_invalid_url_fails_as_unreachable(url: str) -> None:
    client = HttpClient(asyncio.get_running_loop())
    with pytest.raises(PeerUnreachable):
        await client.request(url, "GET", "/version")


async def test_connection_that_was_never_made_is_freed_without_a_garbage_collection() -> None:
    assert weakref.ref(HttpConnection(asyncio.get_running_loop()))() is None


async def test_closed_connection_is_freed_without_a_garbage_collection() -> None:
    async with running() as run:
        connection = await HttpClient(asyncio.get_running_loop()).open(f"http://{run.target}")
        reference = weakref.ref(connection)
        gc.disable()
        try:
            connection.close()
            del connection
            await run.until(lambda: reference() is None)
        finally:
            gc.enable()
