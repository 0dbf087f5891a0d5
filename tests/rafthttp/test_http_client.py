"""The HTTP client for other members, with URLs that a member list can contain."""

from __future__ import annotations

import asyncio
import gc
import socket
import ssl
import threading
import weakref
from contextlib import suppress
from typing import Any

import pytest

from kvserver.rafthttp import http_client
from kvserver.rafthttp.http_client import HttpClient, HttpConnection, PeerUnreachable
from tests.transport.running import running

pytestmark = pytest.mark.integration


@pytest.mark.parametrize(
    "url",
    ["http://a..b:1", f"http://{'a' * 64}:1", "http://[", "http://a:99999", "unix://a\0\u0100:1"],
)
async def test_request_to_an_invalid_url_fails_as_unreachable(url: str) -> None:
    client = HttpClient(asyncio.get_running_loop())
    with pytest.raises(PeerUnreachable):
        await client.request(url, "GET", "/version")


async def test_connection_that_was_never_made_is_freed_without_a_garbage_collection() -> None:
    reference = weakref.ref(HttpConnection(asyncio.get_running_loop()))
    assert reference() is None


async def test_failed_request_is_freed_without_a_garbage_collection() -> None:
    server = await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", 0)
    url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
    gc.collect()
    gc.disable()
    try:
        before = count_connections()
        with suppress(PeerUnreachable):
            await HttpClient(asyncio.get_running_loop()).request(url, "POST", "/raft")
        await asyncio.sleep(0)  # the loop still has the callback that resumed this task
        assert count_connections() == before
    finally:
        gc.enable()
        server.close()


def count_connections() -> int:
    return sum(type(thing) is HttpConnection for thing in gc.get_objects())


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


async def test_tls_handshake_in_an_accept_queue_outlasts_the_dial_timeout(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(http_client, "PEER_HANDSHAKE_SECONDS", 3.0)
    loop = asyncio.get_running_loop()
    client, started_at = HttpClient(loop, dial_seconds_max=2.0), loop.time()
    with socket.create_server(("127.0.0.1", 0)) as listener:
        with pytest.raises(PeerUnreachable, match="timed out"):
            await client.open(f"https://127.0.0.1:{listener.getsockname()[1]}")
        assert loop.time() - started_at > 2.9


def address_rows(*addresses: str, port: int) -> list[Any]:
    return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (address, port)) for address in addresses]


async def test_dials_of_a_name_without_a_dns_response_do_not_delay_other_names(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    lookups, ended = [], threading.Event()

    def getaddrinfo(name: str, port: int | None, *_: Any, **__: Any) -> list[Any]:
        lookups.append(name)
        if name == "dead":
            ended.wait()
        return address_rows("127.0.0.1", port=port or 0)

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    client = HttpClient(asyncio.get_running_loop(), dial_seconds_max=0.001)
    try:
        for _ in range(40):
            with pytest.raises(PeerUnreachable):
                await client.open("http://dead:1")
        client.dial_seconds_max = 10.0
        with socket.create_server(("127.0.0.1", 0)) as listener:
            for _ in range(2):
                (await client.open(f"http://alive:{listener.getsockname()[1]}")).close()
    finally:
        ended.set()
    assert sorted(lookups) == ["alive", "alive", "dead"]


async def test_address_that_drops_packets_delays_only_the_first_dial(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    client = HttpClient(asyncio.get_running_loop(), dial_seconds_max=2.0)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
        with (
            socket.create_server(("127.0.0.2", port), backlog=0),
            socket.create_connection(("127.0.0.2", port)),  # a full accept queue drops packets
        ):
            rows = address_rows("127.0.0.2", "127.0.0.1", port=port)
            monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: rows)
            for _ in range(2):
                async with asyncio.timeout(30):
                    (await client.open(f"http://both:{port}")).close()
                client.dial_seconds_max = 60.0


async def test_absolute_host_name_is_sent_without_its_dot(monkeypatch: pytest.MonkeyPatch) -> None:
    loop, context, names = asyncio.get_running_loop(), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), []
    context.sni_callback = lambda _, name, __: names.append(name)
    async with await loop.create_server(asyncio.Protocol, "127.0.0.1", 0, ssl=context) as server:
        port = server.sockets[0].getsockname()[1]
        rows = {"db.internal.": address_rows("127.0.0.1", port=port)}
        monkeypatch.setattr(socket, "getaddrinfo", lambda name, *_, **__: rows[name])
        with pytest.raises(PeerUnreachable):  # the server has no certificate
            await HttpClient(loop, dial_seconds_max=10.0).open(f"https://db.internal.:{port}")
    assert names == ["db.internal"]
