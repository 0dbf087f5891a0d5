"""A member with TLS on every listener, and real clients (spec/config.md §5)."""

from __future__ import annotations

import http.client
import json
import os
import socket
import ssl
import subprocess
from collections.abc import ItemsView, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import grpc
import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from kvserver.proto import rpc_pb2 as rpc
from kvserver.testing.ports import free_ports
from kvserver.tls.certificates import serial_text
from tests.support import grpc_stubs as services
from tests.support.access.certificates import Authority, Identity
from tests.support.members.clusters import running_cluster
from tests.support.members.servers import KEYDECK, KEYDECK_COMMAND, ServerProcess, wait_until
from tests.support.programs.etcd_binaries import etcd_release

SECONDS_MAX = 60.0
"""Timeout that only a hanging test reaches."""
READ = rpc.RangeRequest(key=b"k")


@dataclass
class TlsMember:
    """A member that requires client certificates on every listener."""

    server: ServerProcess
    directory: Path
    authority: Authority
    ports: dict[str, int]
    alice: Identity
    carol: Identity

    @property
    def cert(self) -> Path:
        return self.directory / "member.crt"

    @property
    def crl(self) -> Path:
        return self.directory / "crl.der"

    def context(self, identity: Identity | None) -> ssl.SSLContext:
        context = ssl.create_default_context(cadata=self.authority.certificate.decode())
        if identity is not None:
            cert, key = identity.write(self.directory, f"client-{identity.serial:x}")
            context.load_cert_chain(cert, key)
        return context

    def status(self, listener: str, identity: Identity | None) -> int:
        """Return the status of `GET /health` at a listener, or 0 if the connection is rejected."""
        connection = http.client.HTTPSConnection(
            "127.0.0.1", self.ports[listener], timeout=SECONDS_MAX, context=self.context(identity)
        )
        try:
            connection.request("GET", "/health")
            return connection.getresponse().status
        except (OSError, http.client.HTTPException):
            return 0
        finally:
            connection.close()

    def channel(self, identity: Identity) -> grpc.Channel:
        credentials = grpc.ssl_channel_credentials(
            self.authority.certificate, identity.key, identity.certificate
        )
        return grpc.secure_channel(
            f"127.0.0.1:{self.ports['client']}",
            credentials,
            [("grpc.use_local_subchannel_pool", 1)],
        )

    def rejected(self) -> list[dict[str, Any]]:
        written = self.server.log_path.read_bytes()
        complete = written[: written.rfind(b"\n") + 1].splitlines()  # the last may be incomplete
        lines = [json.loads(line) for line in complete if line]
        return [line for line in lines if line["msg"].startswith("rejected connection on ")]

    def wait_for_refusal(self, kind: str, error: str, **more: object) -> dict[str, Any]:
        """Wait for the log line of a rejection. It may be written after the client sees the
        connection close."""
        wanted = {"msg": f"rejected connection on {kind} endpoint", "error": error, **more}
        found: list[dict[str, Any]] = []

        def is_logged() -> bool:
            found[:] = [line for line in self.rejected() if wanted.items() <= comparable(line)]
            return bool(found)

        wait_until(is_logged, SECONDS_MAX, f"{wanted}")
        return found[0]


def comparable(line: dict[str, Any]) -> ItemsView[str, Any]:
    fields = {name: tuple(v) if isinstance(v, list) else v for name, v in line.items()}
    return fields.items()


@pytest.fixture(scope="module")
def tls_member(tmp_path_factory: pytest.TempPathFactory) -> Iterator[TlsMember]:
    directory = Path(tmp_path_factory.mktemp("tls"))
    authority = Authority()
    cert, key = authority.issue("member", "127.0.0.1").write(directory, "member")
    ca, crl = directory / "ca.crt", directory / "crl.der"
    ca.write_bytes(authority.certificate)
    crl.write_bytes(authority.revoke().public_bytes(Encoding.DER))
    http_port, metrics_port, peer_port = free_ports(3)
    alice = authority.issue("alice", "clients.example.com")
    flags = [
        f"--cert-file={cert}",
        f"--key-file={key}",
        f"--trusted-ca-file={ca}",
        "--client-cert-auth",
        f"--client-crl-file={crl}",
        "--client-cert-allowed-hostname=clients.example.com",
        f"--listen-client-http-urls=https://127.0.0.1:{http_port}",
        f"--listen-metrics-urls=https://127.0.0.1:{metrics_port}",
        f"--peer-cert-file={cert}",
        f"--peer-key-file={key}",
        f"--peer-trusted-ca-file={ca}",
        f"--peer-crl-file={crl}",
        "--peer-skip-client-san-verification",
        f"--listen-peer-urls=https://127.0.0.1:{peer_port}",
        f"--initial-advertise-peer-urls=https://127.0.0.1:{peer_port}",
        f"--initial-cluster=m0=https://127.0.0.1:{peer_port}",
        "--log-level=debug",
    ]
    tls = {
        "tls_ca": authority.certificate,
        "tls_certificate": alice.certificate,
        "tls_key": alice.key,
    }
    with running_cluster(KEYDECK, directory, flags=flags, tls=tls) as [server]:
        ports = {
            "client": server.client_endpoint.port,
            "http": http_port,
            "metrics": metrics_port,
            "peer": peer_port,
        }
        carol = authority.issue("carol", "clients.example.com")
        yield TlsMember(server, directory, authority, ports, alice, carol)


def test_every_listener_requires_a_client_certificate(tls_member: TlsMember) -> None:
    """Covers spec/config.md case 17."""
    for listener in ("http", "metrics"):
        assert tls_member.status(listener, None) == 0
        assert tls_member.status(listener, tls_member.alice) == 200
    assert tls_member.status("peer", None) == 0
    assert tls_member.status("peer", tls_member.alice) in (200, 404)
    with tls_member.channel(tls_member.alice) as channel:
        services.KVStub(channel).Put(rpc.PutRequest(key=b"k", value=b"v"), timeout=SECONDS_MAX)


def test_every_listener_sends_the_alert_of_a_failed_handshake(tls_member: TlsMember) -> None:
    stranger = Authority("other").issue("alice")
    for port in tls_member.ports.values():
        for identity, alert in (None, "CERTIFICATE_REQUIRED"), (stranger, "UNKNOWN_CA"):
            plain = socket.create_connection(("127.0.0.1", port), SECONDS_MAX)
            with (
                pytest.raises(ssl.SSLError, match=f"ALERT_{alert}"),
                tls_member.context(identity).wrap_socket(plain, server_hostname="127.0.0.1") as tls,
            ):
                tls.recv(1)


def test_client_with_another_common_name_is_rejected(tls_member: TlsMember) -> None:
    other_client = tls_member.authority.issue("alice", "elsewhere.example.com")
    assert tls_member.status("http", other_client) == 0
    refused_name = {"dns-names": ("elsewhere.example.com",)}
    tls_member.wait_for_refusal(
        "client", "client certificate authentication failed", **refused_name
    )
    with tls_member.channel(other_client) as channel, pytest.raises(grpc.RpcError) as refused:
        services.KVStub(channel).Range(READ, timeout=2)
    assert refused.value.code() in (
        grpc.StatusCode.UNAVAILABLE,
        grpc.StatusCode.DEADLINE_EXCEEDED,
    )


def test_rejected_connections_are_logged_with_etcds_messages(tls_member: TlsMember) -> None:
    """Operators' alerts search for these messages (spec/config.md §5 rule 3)."""
    wait_for = tls_member.wait_for_refusal
    assert tls_member.status("peer", None) == 0
    wait_for("peer", "tls: client didn't provide a certificate")
    with socket.create_connection(("127.0.0.1", tls_member.ports["client"])) as plain:
        plain.sendall(b"GET /health HTTP/1.1\r\nHost: x\r\n\r\n")
        with suppress(ConnectionResetError):
            assert plain.recv(1) == b""
    line = wait_for("client", "tls: first record does not look like a TLS handshake")
    assert line["level"] == "warn"
    assert line["remote-addr"].startswith("127.0.0.1:")
    socket.create_connection(("127.0.0.1", tls_member.ports["client"])).close()
    assert wait_for("client", "EOF")["level"] == "debug"
    context = tls_member.context(None)
    context.check_hostname = False
    context.maximum_version = ssl.TLSVersion.TLSv1_2
    with (
        socket.create_connection(("127.0.0.1", tls_member.ports["client"])) as plain,
        pytest.raises(OSError),
    ):
        context.wrap_socket(plain, server_hostname="db.internal")
    name = {"server-name": "db.internal"}
    wait_for("client", "tls: client didn't provide a certificate", **name)


def test_revoked_certificate_is_rejected_on_every_listener(tls_member: TlsMember) -> None:
    """Every listener uses the CRL (spec/config.md case 22)."""
    listeners = ("client", "http", "metrics", "peer")
    with tls_member.channel(tls_member.alice) as channel:
        kv = services.KVStub(channel)
        kv.Range(READ, timeout=SECONDS_MAX)
        for listener in listeners[1:]:
            assert tls_member.status(listener, tls_member.carol)
        tls_member.crl.write_bytes(
            tls_member.authority.revoke(tls_member.carol).public_bytes(Encoding.PEM)
        )
        for listener in listeners:
            assert tls_member.status(listener, tls_member.carol) == 0
        for _ in range(10):
            with (
                tls_member.channel(tls_member.carol) as revoked,
                pytest.raises(grpc.RpcError) as refusal,
            ):
                # Less than the 20 s after which the client gives a connection up by itself.
                services.KVStub(revoked).Range(READ, timeout=15)
            assert refusal.value.code() is grpc.StatusCode.UNAVAILABLE
        kv.Range(READ, timeout=SECONDS_MAX)
    assert tls_member.status("http", tls_member.alice) == 200
    text = f"transport: certificate serial {serial_text(tls_member.carol.serial)} revoked"
    for kind in ("client", "peer"):
        tls_member.wait_for_refusal(kind, text)


def test_renewed_certificate_is_used_without_a_restart(tls_member: TlsMember) -> None:
    """Open connections continue; new ones get the new certificate (spec/config.md case 21)."""

    def served_serial() -> int:
        address = ("127.0.0.1", tls_member.ports["http"])
        with (
            socket.create_connection(address) as plain,
            tls_member.context(tls_member.alice).wrap_socket(
                plain, server_hostname="127.0.0.1"
            ) as secured,
        ):
            der = secured.getpeercert(binary_form=True)
        assert der is not None
        return x509.load_der_x509_certificate(der).serial_number

    with tls_member.channel(tls_member.alice) as channel:
        kv = services.KVStub(channel)
        kv.Range(READ, timeout=SECONDS_MAX)
        before = served_serial()
        renewed = tls_member.authority.issue("member", "127.0.0.1")
        renewed.write(tls_member.directory, "member")
        assert served_serial() == renewed.serial != before
        kv.Range(READ, timeout=SECONDS_MAX)


def test_etcdctl_works_with_mutual_tls(tls_member: TlsMember) -> None:
    """Covers writes, reads and `endpoint status`."""
    cert, key = tls_member.alice.write(tls_member.directory, "alice")
    url, ca = tls_member.server.client_url, tls_member.directory / "ca.crt"
    reach = ("--endpoints", url, "--cacert", str(ca))
    tls_flags = (*reach, "--cert", str(cert), "--key", str(key))
    assert etcdctl(tls_member.server, *tls_flags, "put", "fromctl", "v") == "OK\n"
    assert etcdctl(tls_member.server, *tls_flags, "get", "fromctl") == "fromctl\nv\n"
    assert "m0, " in etcdctl(tls_member.server, *tls_flags, "member", "list")
    assert url in etcdctl(tls_member.server, *tls_flags, "endpoint", "status")
    with pytest.raises(AssertionError, match=r"context deadline exceeded|Unavailable"):
        etcdctl(tls_member.server, *reach, "get", "fromctl", seconds=2)


# -- other listeners


def etcdctl(server: ServerProcess, *arguments: str, seconds: int = 30) -> str:
    """Run etcdctl with a longer timeout than its default, for a busy machine."""
    done = subprocess.run(
        [etcd_release().etcdctl, *arguments],
        capture_output=True,
        text=True,
        timeout=SECONDS_MAX,
        env={
            **os.environ,
            "ETCDCTL_API": "3",
            "ETCDCTL_COMMAND_TIMEOUT": f"{seconds}s",
            "ETCDCTL_DIAL_TIMEOUT": f"{seconds}s",
        },
        cwd=server.data_dir.parent,
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


READY = "ready to serve client requests"


@contextmanager
def member(directory: Path, client_url: str, peer_url: str, *flags: str) -> Iterator[ServerProcess]:
    """Run a member whose readiness a client can't check yet, because it first has to create its
    files."""
    urls = (
        *(f"--{flag}-client-urls={client_url}" for flag in ("listen", "advertise")),
        *(f"--{flag}-peer-urls={peer_url}" for flag in ("listen", "initial-advertise")),
        f"--initial-cluster=m0={peer_url}",
    )
    server = ServerProcess(KEYDECK_COMMAND, directory / "m0", "m0", (*urls, *flags))
    try:
        server.spawn()
        wait_ready(server)
        yield server
    finally:
        server.terminate()


def wait_ready(server: ServerProcess, starts: int = 1) -> None:
    wait_until(
        lambda: server.log_path.read_text().count(READY) == starts,
        SECONDS_MAX,
        READY,
    )


def test_auto_tls_creates_certificates_once(tmp_path: Path) -> None:
    """Certificates are generated at the first start and used afterwards (spec/config.md case
    18)."""
    fixtures = tmp_path / "m0" / "fixtures"
    port, peer_port = free_ports(2)
    client, peer = f"https://127.0.0.1:{port}", f"https://127.0.0.1:{peer_port}"
    flags = ("--auto-tls", "--peer-auto-tls", "--self-signed-cert-validity=3")
    with member(tmp_path, client, peer, *flags) as server:
        reach = ("--endpoints", client, "--cacert", str(fixtures / "client" / "cert.pem"))
        assert etcdctl(server, *reach, "put", "a", "b") == "OK\n"
        generated = {path: path.read_bytes() for path in fixtures.rglob("*.pem")}
        assert {str(path.relative_to(fixtures)) for path in generated} == {
            f"{kind}/{name}.pem" for kind in ("client", "peer") for name in ("cert", "key")
        }
        served_serial = ssl.get_server_certificate(("127.0.0.1", port))
        certificate = x509.load_pem_x509_certificate(served_serial.encode())
        assert generated[fixtures / "client" / "cert.pem"] == served_serial.encode()
        lifetime = certificate.not_valid_after_utc - certificate.not_valid_before_utc
        assert lifetime.days == 3 * 365
        credentials = grpc.ssl_channel_credentials(served_serial.encode())
        with grpc.secure_channel(f"127.0.0.1:{port}", credentials) as channel:
            services.KVStub(channel).Put(rpc.PutRequest(key=b"a", value=b"b"), timeout=SECONDS_MAX)
        server.terminate()
        server.spawn()
        wait_ready(server, starts=2)
        assert etcdctl(server, *reach, "get", "a") == "a\nb\n"
        assert {path: path.read_bytes() for path in fixtures.rglob("*.pem")} == generated


def test_unix_sockets_serve_with_and_without_tls(tmp_path: Path) -> None:
    """The socket file is removed at the end (spec/config.md §5 rule 11, case 16)."""
    authority = Authority()
    cert, key = authority.issue("member", "localhost").write(tmp_path, "member")
    plain, secured = tmp_path / "plain.sock", tmp_path / "secured.sock"
    with socket.socket(socket.AF_UNIX) as left:  # a socket file left by a killed member
        left.bind(str(plain))
    peer = f"unix://{tmp_path / 'peer.sock'}"
    flags = (f"--cert-file={cert}", f"--key-file={key}")
    with member(tmp_path, f"unix://{plain},unixs://{secured}", peer, *flags):
        with grpc.insecure_channel(f"unix:{plain}") as channel:
            put = rpc.PutRequest(key=b"k", value=b"v")
            services.KVStub(channel).Put(put, timeout=SECONDS_MAX)
        credentials = grpc.ssl_channel_credentials(authority.certificate)
        options = [("grpc.ssl_target_name_override", "localhost")]
        with grpc.secure_channel(f"unix:{secured}", credentials, options) as channel:
            found = services.KVStub(channel).Range(READ, timeout=SECONDS_MAX)
            assert found.kvs[0].value == b"v"
    assert not list(tmp_path.glob("*.sock"))
