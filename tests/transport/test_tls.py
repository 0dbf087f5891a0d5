"""TLS listeners: ALPN, plain HTTP over HTTP/2, client certificates, handshakes that go wrong."""

from __future__ import annotations

import asyncio
import gc
import socket
import ssl
import time
import weakref
from contextlib import ExitStack, suppress
from functools import partial
from itertools import count, pairwise
from pathlib import Path
from typing import NamedTuple
from unittest.mock import Mock

import grpc
import grpc.aio
import h2.events
import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvserver.platform.process_limits import raise_open_files_limit
from kvserver.platform.scheduler import STEP_SECONDS, Scheduler
from kvserver.transport.http2 import frames
from kvserver.transport.limits import TransportLimits
from kvserver.transport.server import ALPN_PROTOCOLS
from kvserver.transport.tls import RECORD_BYTES, TlsLayer, TlsRefused, server_name_of
from kvserver.transport.turns import Turns
from tests.support.access.certificates import Authority
from tests.transport.raw import RawClient
from tests.transport.running import WAIT_SECONDS, FixedTls, H2Client, Running, message, running


class Certificates(NamedTuple):
    """The certificate files of a CA, a server and a client."""

    ca: Path
    server_cert: Path
    server_key: Path
    client_cert: Path
    client_key: Path


@pytest.fixture(scope="module")
def certificates(tmp_path_factory: pytest.TempPathFactory) -> Certificates:
    directory = tmp_path_factory.mktemp("tls")
    authority = Authority()
    ca, _ = authority.identity.write(directory, "ca")
    hosts = ("localhost", "127.0.0.1")
    server = authority.issue("localhost", *hosts).write(directory, "server")
    client = authority.issue("alice", *hosts).write(directory, "client")
    return Certificates(ca, *server, *client)


def server_context(certificates: Certificates, client_auth: bool = False) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.load_cert_chain(certificates.server_cert, certificates.server_key)
    context.set_alpn_protocols(ALPN_PROTOCOLS)
    if client_auth:
        context.verify_mode = ssl.CERT_REQUIRED
        context.load_verify_locations(certificates.ca)
    return context


def client_context(
    certificates: Certificates, alpn: list[str], with_certificate: bool = False
) -> ssl.SSLContext:
    context = ssl.create_default_context(cafile=str(certificates.ca))
    context.check_hostname = False
    if alpn:
        context.set_alpn_protocols(alpn)
    if with_certificate:
        context.load_cert_chain(certificates.client_cert, certificates.client_key)
    return context


async def test_grpc_is_served_over_tls(certificates: Certificates) -> None:
    async with running(ssl=server_context(certificates)) as run:
        credentials = grpc.ssl_channel_credentials(certificates.ca.read_bytes())
        async with grpc.aio.secure_channel(f"localhost:{run.port}", credentials) as channel:
            body = b"s" * 300_000
            assert await channel.unary_unary("/pkg.Svc/Echo")(body, timeout=60) == body
        remote = run.service.calls[0].remote
        assert remote.is_tls
        assert remote.common_name is None


async def test_common_name_of_the_client_certificate_reaches_the_handler(
    certificates: Certificates,
) -> None:
    """The identity comes only from the connection's own TLS session."""
    async with running(ssl=server_context(certificates, client_auth=True)) as run:
        credentials = grpc.ssl_channel_credentials(
            certificates.ca.read_bytes(),
            certificates.client_key.read_bytes(),
            certificates.client_cert.read_bytes(),
        )
        async with grpc.aio.secure_channel(f"localhost:{run.port}", credentials) as channel:
            await channel.unary_unary("/pkg.Svc/Echo")(b"x", timeout=60)
        assert run.service.calls[0].remote.common_name == "alice"


async def test_closed_http1_connection_is_freed_without_a_garbage_collection(
    certificates: Certificates,
) -> None:
    context = client_context(certificates, ["http/1.1"])
    async with running(ssl=server_context(certificates)) as run:
        reader, writer = await asyncio.open_connection("127.0.0.1", run.port, ssl=context)
        writer.write(b"GET /health HTTP/1.1\r\nHost: test\r\n\r\n")
        await reader.readuntil(b"GET /health")
        [connection] = map(weakref.ref, run.server.context.connections)
        gc.disable()
        try:
            writer.close()
            await writer.wait_closed()
            await run.until(lambda: connection() is None)
        finally:
            gc.enable()


async def test_cancelled_http2_request_is_freed_without_a_garbage_collection(
    certificates: Certificates,
) -> None:
    async with running(ssl=server_context(certificates)) as run:
        client = await H2Client.connect(run.port, client_context(certificates, ["h2"]))
        client.request("/upload", b"x", content_type="", end=False)
        await run.until(lambda: run.open_streams == 1)
        [connection] = run.server.context.connections
        [exchange] = map(weakref.ref, connection.table.streams.values())
        gc.disable()
        try:
            await client.close()
            await run.until(lambda: exchange() is None)
        finally:
            gc.enable()


async def test_non_grpc_requests_are_served_over_http2(certificates: Certificates) -> None:
    """Any content type other than application/grpc is plain HTTP (spec/wire-api.md §3.4)."""
    async with running(ssl=server_context(certificates)) as run:
        client = await H2Client.connect(run.port, client_context(certificates, ["h2"]))
        get = client.request("/health?x=1", content_type="", method="GET")
        fields, body = await client.answer(get)
        assert (fields[":status"], body) == ("200", b"GET /health x=1 0")
        post = client.request("/v3/kv", b"{}", content_type="application/json")
        assert (await client.answer(post))[1] == b"POST /v3/kv  2"
        head = client.request("/health", content_type="", method="HEAD")
        fields, body = await client.answer(head)
        assert (fields["content-length"], body) == ("15", b"")
        streamed = client.request("/stream", content_type="", method="GET")
        assert (await client.answer(streamed))[1] == b"piece 0\npiece 1\npiece 2\n"
        broken = client.request("/broken", content_type="", method="GET")
        assert (await client.answer(broken))[0][":status"] == "500"
        upload = client.request("/upload", b"u" * 9000, content_type="")
        assert (await client.answer(upload))[1] == b"9000"
        call = client.request("/pkg.Svc/Echo", message(b"x"))
        assert (await client.answer(call))[0]["grpc-status"] == "0"
        unknown = client.request("/no.Such/Method", message(b"x"))
        assert (await client.answer(unknown))[0]["grpc-status"] == "12"
        await client.close()


async def test_body_size_limit_applies_to_non_grpc_requests_over_http2(
    certificates: Certificates,
) -> None:
    limits = TransportLimits(http_body_bytes_max=1000)
    async with running(limits, ssl=server_context(certificates)) as run:
        client = await H2Client.connect(run.port, client_context(certificates, ["h2"]))
        stream = client.request("/v3/kv", b"x" * 1001, content_type="", end=False)
        assert (await client.answer(stream))[0][":status"] == "413"
        cancelled = client.request("/upload", b"x", content_type="", end=False)
        await run.until(lambda: run.open_streams == 1)
        client.h2.reset_stream(cancelled)
        client.flush()
        await run.until(lambda: run.open_streams == 0)
        await client.close()
        assert client.of(h2.events.ConnectionTerminated) == []


@pytest.mark.parametrize("alpn", [[], ["http/1.1"]])
async def test_http1_is_served_over_tls(certificates: Certificates, alpn: list[str]) -> None:
    async with running(ssl=server_context(certificates)) as run:
        reader, writer = await asyncio.open_connection(
            "127.0.0.1", run.port, ssl=client_context(certificates, alpn)
        )
        writer.write(b"GET /health HTTP/1.1\r\nHost: h\r\n\r\n")
        assert await asyncio.wait_for(reader.readuntil(b"GET /health  0"), WAIT_SECONDS)
        writer.close()


async def test_request_followed_by_tls_shutdown_causes_no_warning(
    certificates: Certificates, caplog: pytest.LogCaptureFixture
) -> None:
    """TLS can't be half-closed, and asyncio would log a warning about the attempt."""
    async with running(ssl=server_context(certificates)) as run:
        reader, writer = await asyncio.open_connection(
            "127.0.0.1", run.port, ssl=client_context(certificates, ["http/1.1"])
        )
        writer.write(b"GET /health HTTP/1.1\r\nHost: h\r\n\r\n")
        await asyncio.wait_for(reader.readuntil(b"GET /health  0"), WAIT_SECONDS)
        writer.write(b"GET /health HTTP/1.1\r\nHost: h\r\n\r\n")
        writer.close()
        await asyncio.gather(writer.wait_closed(), return_exceptions=True)
    assert "eof_received" not in caplog.text


@pytest.mark.parametrize(
    ("is_tls", "serve_http", "reason"),
    [
        (True, True, b"too many control frames"),
        (True, False, b"too_many_pings"),
        (False, True, b"too_many_pings"),
    ],
    ids=["TLS", "TLS for gRPC only", "plain on the same port"],
)
async def test_pings_end_a_tls_connection_to_a_port_with_http_only_as_a_flood(
    certificates: Certificates, is_tls: bool, serve_http: bool, reason: bytes
) -> None:
    """etcd limits pings only where its gRPC server has the connection (spec/wire-api.md §3.3)."""
    limits = TransportLimits(control_frames_burst=100, control_frames_per_second=0.0)
    tls = server_context(certificates)
    async with running(limits, tls, serve_http=serve_http, accept_plain=True) as run:
        context = client_context(certificates, ["h2"]) if is_tls else None
        client = await RawClient.connect(run.port, ssl=context)
        client.send(frames.ping(bytes(8)) * 200)
        assert (await client.first(frames.GOAWAY)).payload[8:] == reason
        await client.until_closed()
        await client.close()


async def rejected(run: Running) -> dict[str, object]:
    await run.until(lambda: run.log)
    level, text, fields = run.log[0]
    assert (level, text) == ("warn", "rejected connection on client endpoint")
    return fields


async def test_plain_text_on_a_tls_port_is_rejected(certificates: Certificates) -> None:
    async with running(ssl=server_context(certificates)) as run:
        client = await RawClient.connect(run.port)
        await client.until_closed()
        assert str((await rejected(run))["remote-addr"]).startswith("127.0.0.1:")
        assert len(run.log) == 1
        await client.close()


async def test_client_without_a_required_certificate_is_rejected(
    certificates: Certificates,
) -> None:
    async with running(ssl=server_context(certificates, client_auth=True)) as run:
        context = client_context(certificates, ["h2"])
        context.maximum_version = ssl.TLSVersion.TLSv1_2
        with pytest.raises(ssl.SSLError, match="ALERT_HANDSHAKE_FAILURE"):
            await asyncio.open_connection("127.0.0.1", run.port, ssl=context)
        await rejected(run)


async def test_stalled_tls_handshake_times_out(certificates: Certificates) -> None:
    limits = TransportLimits(handshake_seconds=0.05)
    async with running(limits, ssl=server_context(certificates)) as run:
        client = await RawClient.connect(run.port, b"")
        await client.until_closed()
        await rejected(run)
        await client.close()


HALF_A_HELLO = b"\x16\x03\x01\x02\x00\x01"


async def served(run: Running, context: ssl.SSLContext | None) -> H2Client:
    client = await H2Client.connect(run.port, context)
    call = client.request("/pkg.Svc/Echo", message(b"x"))
    assert (await client.answer(call))[0]["grpc-status"] == "0"
    return client


async def test_oldest_stalled_handshake_is_evicted_at_the_connection_limit(
    certificates: Certificates,
) -> None:
    limits = TransportLimits(handshakes_max=2, handshake_seconds=2 * WAIT_SECONDS)
    async with running(limits, ssl=server_context(certificates)) as run:
        stalled = [await RawClient.connect(run.port, HALF_A_HELLO) for _ in range(3)]
        assert (await rejected(run))["error"] == "too many TLS handshakes in progress"
        client = await served(run, client_context(certificates, ["h2"]))
        await run.until(lambda: len(run.server.context.pending) == 1)
        for connection in (client, *stalled):
            await connection.close()
        await run.until(lambda: not run.server.context.pending)


@pytest.mark.parametrize("sent", [b"", HALF_A_HELLO, b"GET / H", frames.PREFACE])
async def test_connection_without_a_request_is_evicted_at_the_connection_limit(
    certificates: Certificates, sent: bytes
) -> None:
    seconds = 2 * WAIT_SECONDS
    limits = TransportLimits(connections_max=2, handshake_seconds=seconds, preface_seconds=seconds)
    async with running(limits, ssl=server_context(certificates), accept_plain=True) as run:
        first = await served(run, None)
        stalled = await RawClient.connect(run.port, sent)
        second = await served(run, client_context(certificates, ["h2"]))
        await stalled.until_closed()
        call = first.request("/pkg.Svc/Echo", message(b"x"))
        assert (await first.answer(call))[0]["grpc-status"] == "0"
        for connection in (first, second, stalled):
            await connection.close()


async def test_eviction_chooses_the_address_with_most_stalled_connections() -> None:
    limits = TransportLimits(connections_max=3, preface_seconds=2 * WAIT_SECONDS)
    async with running(limits) as run:
        address = ("127.0.0.1", run.port)
        slow = H2Client(*await asyncio.open_connection(*address, local_addr=("127.0.0.2", 0)))
        flood = [await RawClient.connect(run.port, b"") for _ in range(10)]
        await run.until(lambda: len(run.log) == 8)
        slow.h2.initiate_connection()
        call = slow.request("/pkg.Svc/Echo", message(b"x"))
        assert (await slow.answer(call))[0]["grpc-status"] == "0"
        for connection in (slow, *flood):
            await connection.close()


@pytest.mark.integration
async def test_burst_of_1000_handshakes_is_served(certificates: Certificates) -> None:
    raise_open_files_limit()
    context = client_context(certificates, ["http/1.1"])

    def burst(port: int) -> set[bytes]:
        with ExitStack() as stack:
            sockets = [socket.create_connection(("127.0.0.1", port)) for _ in range(1000)]
            clients = [
                stack.enter_context(context.wrap_socket(connection, do_handshake_on_connect=False))
                for connection in sockets
            ]
            for client in clients:
                client.setblocking(False)
                with suppress(ssl.SSLWantReadError):
                    client.do_handshake()
            for client in clients:
                client.settimeout(WAIT_SECONDS)
                client.sendall(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
            return {client.recv(12) for client in clients}

    limits = TransportLimits(handshake_seconds=5 * WAIT_SECONDS)
    async with running(limits, ssl=server_context(certificates)) as run:
        assert await asyncio.to_thread(burst, run.port) == {b"HTTP/1.1 200"}


@pytest.mark.integration
@pytest.mark.parametrize("sent_before", [0, 6], ids=["whole", "in two parts"])
async def test_event_loop_runs_between_the_handshakes_of_a_burst(
    certificates: Certificates, sent_before: int
) -> None:
    iteration, seen = 0, []

    def slow_step(*_: object) -> None:
        seen.append(iteration)
        time.sleep(2 * STEP_SECONDS)  # the work of a large key

    context = server_context(certificates)
    context.sni_callback = slow_step
    hello = client_hello(client_context(certificates, []))
    turns = Turns(Scheduler(asyncio.get_running_loop(), time.monotonic))
    async with running(ssl=context, turns=turns) as run:
        clients = [socket.create_connection(("127.0.0.1", run.port)) for _ in range(30)]
        for client in clients:
            client.send(hello[:sent_before])
        await run.until(lambda: len(run.server.context.pending) == len(clients))
        for _ in range(10 * len(clients)):
            await asyncio.sleep(0)
        for client in clients:
            client.send(hello[sent_before:])
        async with asyncio.timeout(WAIT_SECONDS):
            while len(seen) < len(clients):
                iteration += 1
                await asyncio.sleep(0)
        assert len(set(seen)) == len(clients)
        for client in clients:
            client.close()
        await run.until(lambda: not run.server.context.pending)


@pytest.mark.integration
async def test_disconnect_at_any_handshake_step_leaks_nothing(certificates: Certificates) -> None:
    context = client_context(certificates, ["h2"])
    async with running(TransportLimits(connections_max=3), server_context(certificates)) as run:

        async def connect(iterations: int) -> None:
            connecting = asyncio.create_task(RawClient.connect(run.port, ssl=context))
            for _ in range(iterations):
                await asyncio.sleep(0)
            connecting.cancel()
            with suppress(asyncio.CancelledError, OSError):
                (await connecting).writer.transport.abort()

        for iterations in range(30):
            await connect(iterations)
            await asyncio.gather(*(connect(iterations + more) for more in range(6)))
        await (await served(run, context)).close()
        await run.until(lambda: not run.server.context.pending)
        await run.until(lambda: not run.server.context.unused)


async def test_number_of_open_connections_is_limited(certificates: Certificates) -> None:
    """The remaining file descriptors are reserved for the WAL and the backend."""
    limits = TransportLimits(connections_max=2)
    async with running(limits, ssl=server_context(certificates)) as run:
        context = run.server.context
        client, second = [await served(run, client_context(certificates, ["h2"])) for _ in range(2)]
        third = await RawClient.connect(run.port, b"")
        await third.until_closed()
        assert (await rejected(run))["error"] == "too many open connections"
        await second.close()
        await run.until(lambda: run.open_connections == 1)
        # A failed or rejected handshake also frees its slot.
        for garbage in (b"GET / HTTP/1.1\r\n\r\n", b"\x16\x03\x01\x00\x04junk"):
            failed = await RawClient.connect(run.port, garbage)
            await failed.until_closed()
            await failed.close()
        await run.until(lambda: not context.pending)
        again = await H2Client.connect(run.port, client_context(certificates, ["h2"]))
        call = again.request("/pkg.Svc/Echo", message(b"x"))
        assert (await again.answer(call))[0]["grpc-status"] == "0"
        await third.close()
        await again.close()
        await client.close()


@pytest.mark.parametrize("state", ["plain", "silent", "handshake", "h2", "http/1.1"])
@pytest.mark.integration
async def test_idle_connections_above_the_memory_limit_are_closed_but_not_those_with_a_certificate(
    certificates: Certificates, state: str
) -> None:
    context = server_context(certificates, client_auth=True)
    context.verify_mode = ssl.CERT_OPTIONAL
    seconds = 2 * WAIT_SECONDS
    limits = TransportLimits(
        memory_ceiling_bytes=400_000, handshake_seconds=seconds, preface_seconds=seconds
    )
    async with running(limits, ssl=context, accept_plain=True) as run:
        known = await served(run, client_context(certificates, ["h2"], with_certificate=True))
        sent = {"plain": frames.PREFACE, "h2": frames.PREFACE, "handshake": HALF_A_HELLO}
        tls = client_context(certificates, [state]) if state in ALPN_PROTOCOLS else None
        idle = []
        for _ in range(40):
            with suppress(OSError):
                idle.append(await RawClient.connect(run.port, sent.get(state, b""), ssl=tls))
        await run.until(lambda: any("use too much memory" in text for _, text, _ in run.log))
        call = known.request("/pkg.Svc/Echo", message(b"x"))
        assert (await known.answer(call))[0]["grpc-status"] == "0"
        for client in (known, *idle):
            await client.close()


async def test_large_request_and_response_leave_only_small_tls_buffers(
    certificates: Certificates,
) -> None:
    async with running(ssl=server_context(certificates)) as run:
        client = await RawClient.connect(run.port, ssl=client_context(certificates, ["h2"]))
        client.send(frames.settings([(frames.SETTING_INITIAL_WINDOW_SIZE, 2**30)]))
        client.send(frames.window_update(0, 2**30))
        client.call(1, bytes(1_000_000))
        assert (await client.answered(1))["grpc-status"] == "0"
        (connection,) = run.server.context.connections
        assert connection.remote.tls is not None and connection.remote.tls.memory_bytes < 128_000
        await client.close()


async def test_mixed_listener_serves_grpc_and_http_with_and_without_tls(
    certificates: Certificates,
) -> None:
    limits = TransportLimits(handshakes_max=1)
    async with running(limits, ssl=server_context(certificates), accept_plain=True) as run:
        # Neither of these is a handshake in progress.
        silent = [await RawClient.connect(run.port, b"") for _ in range(2)]
        for context in (client_context(certificates, ["h2"]), None):
            client = await H2Client.connect(run.port, context)
            call = client.request("/pkg.Svc/Echo", message(b"x"))
            assert (await client.answer(call))[0]["grpc-status"] == "0"
            assert run.service.calls[-1].remote.is_tls is (context is not None)
            await client.close()
        for context in (client_context(certificates, ["http/1.1"]), None):
            reader, writer = await asyncio.open_connection("127.0.0.1", run.port, ssl=context)
            writer.write(b"GET / HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n")
            answer = await asyncio.wait_for(reader.read(), WAIT_SECONDS)
            assert answer.startswith(b"HTTP/1.1 200 OK")
            writer.close()
        for client in silent:
            await client.close()
        await run.until(lambda: not run.server.context.pending)


async def test_connection_is_released_if_the_client_is_rejected_after_the_handshake(
    certificates: Certificates,
) -> None:
    tls = FixedTls(server_context(certificates, client_auth=True), refusal="not you")
    async with running(ssl=None) as run:
        _, port = await run.server.listen_tcp("127.0.0.1", 0, tls)
        context = client_context(certificates, ["h2"], with_certificate=True)
        reader, writer = await asyncio.open_connection("127.0.0.1", port, ssl=context)
        with suppress(ConnectionError, ssl.SSLError):
            await asyncio.wait_for(reader.read(), WAIT_SECONDS)
        writer.close()
        fields = await rejected(run)
        assert fields["error"] == "not you"
        assert fields["dns-names"] == ["localhost"]
        assert fields["ip-addresses"] == ["127.0.0.1"]
        await run.until(lambda: not run.server.context.pending)


@pytest.mark.parametrize("name", ["localhost", "db.internal", ""])
async def test_server_name_of_a_client_hello_is_parsed(
    certificates: Certificates, name: str
) -> None:
    hello = client_hello(client_context(certificates, ["h2"]), name)
    assert server_name_of(hello) == name
    for end in range(len(hello)):
        assert server_name_of(hello[:end]) in (name, "")


@pytest.mark.integration
@given(st.binary(max_size=400))
def test_invalid_client_hello_has_no_server_name(data: bytes) -> None:
    assert isinstance(server_name_of(b"\x16\x03\x01\x00\x00\x01" + data), str)


@pytest.mark.integration
@pytest.mark.parametrize("protocol", ["h2", "http/1.1"])
async def test_unread_output_below_tls_counts_towards_the_memory_limit(
    certificates: Certificates, protocol: str
) -> None:
    async with running(ssl=server_context(certificates)) as run:
        context = client_context(certificates, [protocol])
        client = await RawClient.connect(
            run.port, frames.PREFACE if protocol == "h2" else b"GET", context
        )
        await run.until(lambda: run.open_connections)
        client.writer.transport.pause_reading()  # type: ignore[attr-defined]
        [connection] = run.server.context.connections
        transport = connection.writer.transport if protocol == "h2" else connection.transport
        transport.write(bytes(30_000_000))
        assert connection.measure().response_bytes + connection.measure().stream_bytes > 10_000_000
        connection.abort()
        connection.measure()  # it is closed, but still listed
        client.writer.transport.abort()


async def test_tls_input_is_decrypted_one_record_in_a_turn(
    certificates: Certificates, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Records such as key updates cost time, and give the protocol nothing to count."""
    decrypt, pieces, turns = TlsLayer._decrypt, [], set()

    def counted(layer: TlsLayer, data: bytes) -> None:
        pieces.append(len(data))
        asyncio.get_running_loop().call_soon(lambda: turns.add(len(pieces)))
        decrypt(layer, data)

    monkeypatch.setattr(TlsLayer, "_decrypt", counted)
    # Each reading of this clock is a second later, so that every turn uses up its time.
    scheduler = Scheduler(asyncio.get_running_loop(), partial(next, count(0.0)))
    async with running(ssl=server_context(certificates), turns=Turns(scheduler)) as run:
        client = await RawClient.connect(run.port, ssl=client_context(certificates, ["h2"]))
        client.call(1, bytes(60_000))
        assert (await client.answered(1))["grpc-status"] == "0"
        await client.close()
    assert max(sum(pieces[a:b]) for a, b in pairwise([0, *sorted(turns)])) <= 2 * RECORD_BYTES


async def test_session_with_a_client_certificate_is_never_cached(
    certificates: Certificates,
) -> None:
    """It would take memory, and could be resumed after the certificate has expired."""

    def request(port: int, session: ssl.SSLSession | None) -> tuple[ssl.SSLSession | None, bool]:
        plain = socket.create_connection(("127.0.0.1", port), WAIT_SECONDS)
        with client.wrap_socket(plain, session=session) as tls:
            tls.sendall(b"GET /health HTTP/1.1\r\nHost: h\r\n\r\n")
            assert b"200 OK" in tls.recv(1000)
            assert not server.session_stats()["number"]
            return tls.session, bool(tls.session_reused)

    server = server_context(certificates, client_auth=True)
    server.options |= ssl.OP_NO_TICKET
    client = client_context(certificates, ["http/1.1"], with_certificate=True)
    client.maximum_version = ssl.TLSVersion.TLSv1_2
    async with running(ssl=server) as run:
        session, _ = await asyncio.to_thread(request, run.port, None)
        assert not (await asyncio.to_thread(request, run.port, session))[1]


def client_hello(context: ssl.SSLContext, name: str = "") -> bytes:
    outgoing = ssl.MemoryBIO()
    with suppress(ssl.SSLWantReadError):
        context.wrap_bio(ssl.MemoryBIO(), outgoing, server_hostname=name or None).do_handshake()
    return outgoing.read()


def unconnected_layer(context: ssl.SSLContext) -> TlsLayer:
    return TlsLayer(Mock(), context, Mock(), Mock())


def shake_hands_with_chain(certificates: Certificates, chain: Path, chain_bytes: int) -> TlsLayer:
    """Complete a handshake in which the client sends `chain_bytes` of further certificates."""
    authority = certificates.ca.read_text()
    count = chain_bytes // len(ssl.PEM_cert_to_DER_cert(authority))
    chain.write_text(certificates.client_cert.read_text() + authority * count)
    context = client_context(certificates, ["h2"])
    context.load_cert_chain(chain, certificates.client_key)
    incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
    client = context.wrap_bio(incoming, outgoing)
    server = server_context(certificates, client_auth=True)
    layer = TlsLayer(
        Mock(write=incoming.write, writelines=lambda records: incoming.write(b"".join(records))),
        server,
        Mock(),
        Mock(),
    )
    while not layer.shake_hands(outgoing.read()):
        with suppress(ssl.SSLWantReadError):
            client.do_handshake()
    return layer


@pytest.mark.integration
def test_long_certificate_chain_is_accepted_and_counts_as_several_sessions(
    certificates: Certificates, tmp_path: Path
) -> None:
    assert shake_hands_with_chain(certificates, tmp_path / "chain", 0).memory_bytes < 100_000
    assert shake_hands_with_chain(certificates, tmp_path / "chain", 25_000).memory_bytes > 500_000


@pytest.mark.integration
def test_oversized_handshake_is_refused_with_advice(
    certificates: Certificates, tmp_path: Path
) -> None:
    with pytest.raises(TlsRefused, match="shorter certificate chain"):
        shake_hands_with_chain(certificates, tmp_path / "chain", 40_000)


@pytest.mark.parametrize("setting", ["cipher", "version"])
def test_listener_with_client_certificates_keeps_its_ciphers_and_versions(
    certificates: Certificates, setting: str
) -> None:
    server = server_context(certificates, client_auth=True)
    client = client_context(certificates, ["h2"])
    client.maximum_version = ssl.TLSVersion.TLSv1_2
    client.set_ciphers("ECDHE+AES128+AESGCM")
    unconnected_layer(server).shake_hands(client_hello(client))
    if setting == "cipher":
        server.set_ciphers("ECDHE+CHACHA20")
    else:
        server.minimum_version = ssl.TLSVersion.TLSv1_3
    with pytest.raises(ssl.SSLError, match=r"NO_SHARED_CIPHER|UNSUPPORTED_PROTOCOL"):
        unconnected_layer(server).shake_hands(client_hello(client))


@pytest.mark.integration
async def test_listener_begins_several_handshakes_per_iteration(certificates: Certificates) -> None:
    count, hello = 32, client_hello(client_context(certificates, ["h2"]))
    limits = TransportLimits(accepts_per_iteration=8)
    turns = Turns(Scheduler(asyncio.get_running_loop(), lambda: 0.0))
    async with running(limits, server_context(certificates), turns) as run:
        with ExitStack() as stack:
            for _ in range(count):
                client = stack.enter_context(socket.create_connection(("127.0.0.1", run.port)))
                client.sendall(hello)
            for _ in range(count // 2):
                await asyncio.sleep(0)
            assert sum(c.remote.tls is not None for c in run.server.context.pending) == count
