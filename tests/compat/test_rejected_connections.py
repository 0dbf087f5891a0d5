"""Rejected connections are logged with etcd's messages (spec/config.md §5 rule 3)."""

from __future__ import annotations

import json
import socket
import ssl
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import pytest

from kvserver.testing.ports import free_port
from tests.support.access.certificates import Authority, Identity
from tests.support.members.servers import ServerProcess, etcd_server, keydeck_server, wait_until
from tests.support.programs.etcd_binaries import EtcdRelease

SECONDS_MAX = 60.0
Attempt = Callable[[int], None]


def handshake_client(
    directory: Path, *, identity: Identity | None = None, **settings: object
) -> Callable[[int], None]:
    """Return a client function that attempts a TLS handshake and waits until the server
    disconnects."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    if identity is not None:
        cert, key = identity.write(directory, f"{identity.serial:x}")
        context.load_cert_chain(cert, key)
    context.maximum_version = ssl.TLSVersion.TLSv1_2
    for name, value in settings.items():
        if name == "ciphers":
            context.set_ciphers(str(value))
        else:
            setattr(context, name, value)

    def attempt(port: int) -> None:
        plain = socket.create_connection(("127.0.0.1", port), timeout=SECONDS_MAX)
        with plain, suppress(OSError), context.wrap_socket(plain, server_hostname="db") as secured:
            secured.recv(1)

    return attempt


def plain_text(port: int) -> None:
    with socket.create_connection(("127.0.0.1", port), timeout=SECONDS_MAX) as plain:
        plain.sendall(b"GET /health HTTP/1.1\r\nHost: x\r\n\r\n")
        with suppress(OSError):
            plain.recv(1)


def reasons(server: ServerProcess) -> list[tuple[str, str]]:
    """Return the server name and error of each logged rejection. Port probes are left out, because
    etcd may log them late. Newer etcd releases append the client's cipher suites."""
    found = []
    for line in server.log(1_000_000).splitlines():
        with suppress(ValueError):
            fields = json.loads(line)
            if fields["msg"].startswith("rejected connection") and fields["error"] != "EOF":
                error = fields["error"].partition("; client offered")[0]
                found.append((fields["server-name"], error))
    return found


@pytest.fixture
def servers(tmp_path: Path, release: EtcdRelease) -> list[ServerProcess]:
    authority = Authority()
    cert, key = authority.issue("member", "127.0.0.1").write(tmp_path, "member")
    ca = tmp_path / "ca.crt"
    ca.write_bytes(authority.certificate)
    flags = (f"--cert-file={cert}", f"--key-file={key}", f"--trusted-ca-file={ca}")
    return [
        etcd_server(release, tmp_path / "etcd" / "data", flags=flags, client_port=free_port()),
        keydeck_server(tmp_path / "kd" / "data", flags=flags, client_port=free_port()),
    ]


def test_rejected_connections_are_logged_like_in_etcd(
    tmp_path: Path, servers: list[ServerProcess]
) -> None:
    untrusted = Authority("another authority").issue("mallory")
    attempts: dict[str, Attempt] = {
        "no certificate": handshake_client(tmp_path),
        "another authority": handshake_client(tmp_path, identity=untrusted),
        "no TLS": plain_text,
        "a suite that the server does not have": handshake_client(
            tmp_path, ciphers="ECDHE-RSA-AES128-GCM-SHA256"
        ),
    }
    received: list[dict[str, tuple[str, str]]] = []
    for server in servers:
        server.tls = {"tls_ca": b"-"}  # its URL is https
        server.spawn()
        try:
            wait_until(lambda of=server: listens(of), SECONDS_MAX, "it listens")
            found: dict[str, tuple[str, str]] = {}
            for name, attempt in attempts.items():
                before = len(reasons(server))
                attempt(server.client_port)
                wait_until(
                    lambda of=server, than=before: len(reasons(of)) > than, SECONDS_MAX, name
                )
                found[name] = reasons(server)[-1]
            received.append(found)
        finally:
            server.terminate()
    assert received[1] == received[0]


def listens(server: ServerProcess) -> bool:
    with suppress(OSError):
        socket.create_connection(("127.0.0.1", server.client_port), timeout=1).close()
        return True
    return False
