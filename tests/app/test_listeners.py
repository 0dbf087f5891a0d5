"""From URLs and TLS flags to listeners (spec/config.md §2.1, §5)."""

from __future__ import annotations

import asyncio
import socket
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import pytest

from kvserver.app.listeners import Listeners
from kvserver.config import Config, ConfigError
from kvserver.config.complete import complete
from kvserver.config.config_file import read_file
from kvserver.errors import FatalError
from kvserver.observability.logs import Logger
from kvserver.platform.clock import SystemClock
from kvserver.testing.ports import free_port
from kvserver.transport import HttpRequest, HttpResponse, Server
from kvserver.transport.acceptor import ProtocolDetector
from tests.support.access.certificates import Authority
from tests.support.members.in_process import Lines, config


def listeners(found: Config, lines: Lines) -> Listeners:
    return Listeners(found, SystemClock(), Logger((lines,)))


@asynccontextmanager
async def listening(found: Config, lines: Lines) -> AsyncIterator[None]:
    """Open the client and metrics listeners of a configuration, with a trivial handler."""

    async def answer(request: HttpRequest) -> HttpResponse:
        return HttpResponse(200, {}, b"here")

    servers = Server((), answer), Server((), answer)
    try:
        opened = listeners(found, lines)
        await opened.listen_to_clients(servers[0])
        await opened.listen_to_monitoring(servers[1])
        yield
    finally:
        for server in servers:
            await server.drain(0)


async def test_listeners_can_share_a_port_with_socket_reuse_port(tmp_path: Path) -> None:
    url = f"http://127.0.0.1:{free_port()}"
    for shared in (True, False):
        flags: dict[str, Any] = {
            "listen_client_urls": (url,),
            "advertise_client_urls": (url,),
            "socket_reuse_port": shared,
        }
        found = config(tmp_path, **flags)
        async with listening(found, Lines()):
            if shared:
                async with listening(found, Lines()):
                    continue
            with pytest.raises(FatalError, match="address already in use"):
                async with listening(found, Lines()):
                    pytest.fail("it listens")


async def status_at(url: str, ca: Path) -> int | None:
    """Return the HTTP status at `url`, or None if the connection is refused."""
    parts = urlsplit(url)
    context = ssl.create_default_context(cafile=str(ca)) if parts.scheme == "https" else None
    try:
        reader, writer = await asyncio.open_connection(parts.hostname, parts.port, ssl=context)
    except ConnectionRefusedError:
        return None
    writer.write(b"GET /health HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n")
    status = (await asyncio.wait_for(reader.read(), 60)).split()[1]
    writer.close()
    return int(status)


@pytest.mark.integration
@pytest.mark.parametrize(
    ("listen", "reachable"),
    [
        (["http://127.0.0.1", "http://127.0.0.1"], ["http://127.0.0.1"]),
        (["http://127.0.0.1", "http://localhost"], ["http://127.0.0.1"]),
        (["https://127.0.0.1", "http://127.0.0.1"], ["https://127.0.0.1", "http://127.0.0.1"]),
        (["http://127.0.0.1", "https://localhost"], ["https://127.0.0.1", "http://127.0.0.1"]),
        (["http://0.0.0.0"], ["http://127.0.0.1", "http://[::1]"]),
        (["http://[::]"], ["http://127.0.0.1", "http://[::1]"]),
        (["http://[::]", "https://0.0.0.0"], ["http://127.0.0.1", "https://[::1]"]),
        (["http://localhost"], ["http://127.0.0.1"]),
        (["http://[::1]"], ["http://[::1]"]),
    ],
)
@pytest.mark.parametrize("flag", ["listen_client_urls", "listen_metrics_urls"])
async def test_listen_urls_are_reachable_at_the_same_addresses_as_with_etcd(
    tmp_path: Path, flag: str, listen: list[str], reachable: list[str]
) -> None:
    authority = Authority()
    cert, key = authority.issue("m", "127.0.0.1", "::1").write(tmp_path, "m")
    ca = tmp_path / "ca.crt"
    ca.write_bytes(authority.certificate)
    port = free_port()
    urls = tuple(f"{url}:{port}" for url in listen)
    found = config(tmp_path, **{flag: urls}, cert_file=str(cert), key_file=str(key))
    async with listening(found, Lines()):
        all_urls = [f"{s}://{h}:{port}" for s in ("http", "https") for h in ("127.0.0.1", "[::1]")]
        hosts = {urlsplit(url).hostname for url in reachable}
        schemes = {urlsplit(url).scheme for url in reachable}
        for url in all_urls:
            if urlsplit(url).hostname not in hosts:
                assert await status_at(url, ca) is None, url
            elif urlsplit(url).scheme in schemes:
                assert await status_at(url, ca) == 200, url


async def test_ipv4_client_of_a_dual_stack_listener_has_an_ipv4_address() -> None:
    addresses: list[str] = []

    async def answer(request: HttpRequest) -> HttpResponse:
        addresses.append(request.remote.address)
        return HttpResponse(200)

    server = Server((), answer)
    _, port = await server.listen_tcp("0.0.0.0", 0)
    for host in ("127.0.0.1", "[::1]"):
        assert await status_at(f"http://{host}:{port}", Path()) == 200
    await server.drain(0)
    assert [address.rpartition(":")[0] for address in addresses] == ["127.0.0.1", "[::1]"]


async def test_insecure_listeners_are_logged(tmp_path: Path) -> None:
    cert, key = Authority().issue("m").write(tmp_path, "m")
    lines = Lines()
    urls = ("http://127.0.0.1:0", "https://127.0.0.1:0")
    found = config(
        tmp_path,
        listen_client_urls=urls,
        listen_metrics_urls=("http://127.0.0.1:0",),
        cert_file=str(cert),
        key_file=str(key),
    )
    async with listening(found, lines):
        messages = {line["url"]: line["msg"] for line in lines.lines if "url" in line}
    assert messages[urls[1]] == "serving client traffic securely"
    assert lines.find("serving client traffic insecurely; this is strongly discouraged!")
    assert len(lines.find("serving metrics traffic")) == 1
    (tls,) = lines.find("starting with client TLS")
    assert tls["tls-info"].startswith(f"cert = {cert}, key = {key}, ")


def test_auto_tls_is_ignored_if_certificates_are_given(tmp_path: Path) -> None:
    cert, key = Authority().issue("m").write(tmp_path, "m")
    lines = Lines()
    found = config(
        tmp_path,
        listen_client_urls=("https://127.0.0.1:0",),
        cert_file=str(cert),
        key_file=str(key),
        auto_tls=True,
    )
    listeners(found, lines)
    assert lines.find("ignoring client auto TLS since certs given")
    assert not (tmp_path / "fixtures").exists()


def test_auto_tls_creates_no_certificate_without_an_https_url(tmp_path: Path) -> None:
    listeners(config(tmp_path, auto_tls=True, peer_auto_tls=True), Lines())
    assert not (tmp_path / "fixtures").exists()


def test_member_enforces_the_allowed_certificate_names_from_its_config_file(tmp_path: Path) -> None:
    """The configuration file can restrict clients' common names, although etcd has no flag for it
    (spec/config.md §3). Ignoring the setting would admit all clients."""
    text = "listen-client-urls: https://127.0.0.1:2379\nclient-transport-security:\n"
    text = "advertise-client-urls: https://127.0.0.1:2379\n" + text
    text += "  auto-tls: true\n  allowed-cn: [alice]\n"
    path = tmp_path / "etcd.yaml"
    path.write_text(text)
    assert complete(read_file(str(path)).values).client_cert_allowed_cn == ("alice",)
    path.write_text(text + "  allowed-hostname: [a.example.com]\n")
    with pytest.raises(ConfigError, match="AllowedCNs and AllowedHostnames are mutually exclusive"):
        complete(read_file(str(path)).values)


@pytest.mark.integration
async def test_listener_admits_only_clients_with_allowed_names(tmp_path: Path) -> None:
    authority = Authority()
    cert, key = authority.issue("m", "127.0.0.1").write(tmp_path, "m")
    ca = tmp_path / "ca.crt"
    ca.write_bytes(authority.certificate)
    found = config(
        tmp_path,
        listen_client_urls=("https://127.0.0.1:0",),
        cert_file=str(cert),
        key_file=str(key),
        trusted_ca_file=str(ca),
        client_cert_allowed_cn=("alice",),
    )
    lines = Lines()
    async with listening(found, lines):
        (line,) = lines.find("serving client traffic securely")
        host, _, port = line["address"].rpartition(":")
        for name, status in (("alice", True), ("bob", False)):
            own_cert, own_key = authority.issue(name).write(tmp_path, name)
            context = ssl.create_default_context(cafile=str(ca))
            context.load_cert_chain(own_cert, own_key)
            assert await is_admitted(host, int(port), context) is status


async def is_admitted(host: str, port: int, context: ssl.SSLContext) -> bool:
    """Whether an HTTP request gets a response."""
    try:
        reader, writer = await asyncio.open_connection(host, port, ssl=context)
        writer.write(b"GET /health HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n")
        answer = await asyncio.wait_for(reader.read(), 60)
        writer.close()
    except (OSError, ssl.SSLError):
        return False
    return answer.startswith(b"HTTP/1.1 ")


@pytest.mark.parametrize(
    ("peer_authorities", "allowed", "expected"),
    [("a", (), True), ("ba", (), True), ("b", (), False), ("a", ("member",), False)],
)
def test_authority_on_both_ports_admits_clients_as_peers_unless_names_are_restricted(
    tmp_path: Path, peer_authorities: str, allowed: tuple[str, ...], expected: bool
) -> None:
    pems = {name: Authority(name).certificate for name in "ab"}
    (tmp_path / "clients").write_bytes(pems["a"])
    (tmp_path / "peers").write_bytes(b"".join(pems[name] for name in peer_authorities))
    found = config(
        tmp_path,
        trusted_ca_file=str(tmp_path / "clients"),
        peer_trusted_ca_file=str(tmp_path / "peers"),
        peer_cert_allowed_cn=allowed,
    )
    assert listeners(found, Lines()).admits_clients_as_peers() == expected


@pytest.mark.integration
@pytest.mark.parametrize("scheme", ["http", "https"])
def test_peer_certificate_named_like_its_ca_is_a_problem_only_on_a_tls_port(
    tmp_path: Path, scheme: str
) -> None:
    cert, key = Authority().issue_namesake().write(tmp_path, "peer")
    urls = (f"{scheme}://127.0.0.1:0",)
    found = config(
        tmp_path, listen_peer_urls=urls, peer_cert_file=str(cert), peer_key_file=str(key)
    )
    assert (str(cert) in listeners(found, Lines()).peer_tls_problem) == (scheme == "https")


@pytest.mark.parametrize(
    ("listen", "host"), [("127.0.0.1", "127.0.0.1"), ("0.0.0.0", "127.0.0.1"), ("::1", "::1")]
)
async def test_accepted_connection_has_etcds_tcp_keepalive(
    listen: str, host: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """All listeners are opened this way, and TLS or a protocol is chosen only after the accept."""
    accepted: asyncio.Queue[asyncio.Transport] = asyncio.Queue()
    monkeypatch.setattr(ProtocolDetector, "connection_made", lambda _, t: accepted.put_nowait(t))
    server = Server((), None)
    _, port = await server.listen_tcp(listen, 0)
    with socket.create_connection((host, port)), closing(await accepted.get()) as transport:
        option = transport.get_extra_info("socket").getsockopt
        assert option(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
        assert option(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE) == 30
        assert option(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL) == 15
        assert option(socket.IPPROTO_TCP, socket.TCP_KEEPCNT) == 9
        assert option(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT) == 0
    await server.drain(0)
