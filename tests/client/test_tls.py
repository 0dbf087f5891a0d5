"""The client's TLS: server verification, client certificates and a custom server name."""

from __future__ import annotations

import select
import socket
import ssl
import struct
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import click
import pytest

from kvserver.admin.fan_out import fan_out
from kvserver.client import Client, ClientConfig, Denied, TlsFailed
from kvserver.client.tls import tls_problem
from kvserver.proto import rpc_pb2
from kvserver.tools.kvctl.connection import OPTIONS, CtlSettings, client_config
from tests.support.access.certificates import Authority
from tests.support.members.clusters import running_cluster
from tests.support.members.servers import kinds

pytestmark = pytest.mark.integration


@dataclass(frozen=True)
class TlsServer:
    address: str
    options: dict[str, Any]
    """The client's options that the server accepts."""


@pytest.fixture(scope="module", params=kinds())
def tls_server(request, tmp_path_factory) -> Iterator[TlsServer]:
    directory: Path = tmp_path_factory.mktemp("tls")
    authority = Authority()
    client = authority.issue("ada")
    certificate, key = authority.issue("member", "db.internal").write(directory, "member")
    (directory / "ca.crt").write_bytes(authority.certificate)
    tls = {
        "tls_ca": authority.certificate,
        "tls_certificate": client.certificate,
        "tls_key": client.key,
        "tls_server_name": "db.internal",
    }
    flags = [
        f"--cert-file={certificate}",
        f"--key-file={key}",
        f"--trusted-ca-file={directory / 'ca.crt'}",
        "--client-cert-auth=true",
    ]
    cert_file, key_file = client.write(directory, "ada")
    options = {
        "ca_file": directory / "ca.crt",
        "cert_file": cert_file,
        "key_file": key_file,
        "server_name": "db.internal",
    }
    with running_cluster(request.param, directory, flags=flags, tls=tls) as [server]:
        yield TlsServer(server.endpoint, options)


def test_right_certificates_allow_a_connection(tls_server: TlsServer, connect) -> None:
    assert connect(tls_server.address, **tls_server.options).get("k") is None


@pytest.mark.parametrize("of_kvctl", [False, True])
def test_renewed_certificate_is_used_without_a_new_client(
    tls_server: TlsServer, tmp_path: Path, of_kvctl: bool
) -> None:
    given, (cert, key) = tls_server.options, Authority().issue("ada").write(tmp_path, "ada")
    config = ClientConfig.of(tls_server.address, **given | {"cert_file": cert, "key_file": key})
    if of_kvctl:
        flags = [f"--cacert={given['ca_file']}", f"--cert={cert}", f"--key={key}"]
        settings = CtlSettings()
        click.Command("kvctl", params=[*OPTIONS]).make_context("kvctl", flags, obj=settings)
        config = client_config(settings, [tls_server.address])
    with Client(replace(config, tls_server_name=given["server_name"], timeout_seconds=60)) as etcd:
        for path, name in ((cert, "cert_file"), (key, "key_file")):
            with pytest.raises(TlsFailed, match="rejected"):
                etcd.get("k")
            path.write_bytes(given[name].read_bytes())
        assert etcd.get("k") is None


@pytest.mark.parametrize(
    ("mistake", "cause"),
    [
        ("another name", "not trusted: Hostname mismatch"),
        ("another authority", "not trusted: (unable to get local issuer|self.signed)"),
        ("no client certificate", "client certificate is missing or was rejected"),
        ("a foreign client certificate", "client certificate is missing or was rejected"),
        ("no TLS", "requires TLS; use https://"),
    ],
)
def test_tls_error_names_its_cause(
    tls_server: TlsServer, connect, tmp_path, mistake, cause
) -> None:
    other = Authority()
    (tmp_path / "ca.crt").write_bytes(other.certificate)
    cert_file, key_file = other.issue("eve").write(tmp_path, "eve")
    changes = {
        "another name": {"server_name": "other.internal"},
        "another authority": {"ca_file": tmp_path / "ca.crt"},
        "no client certificate": {"cert_file": None, "key_file": None},
        "a foreign client certificate": {"cert_file": cert_file, "key_file": key_file},
        "no TLS": dict.fromkeys(tls_server.options),
    }[mistake]
    etcd = connect(tls_server.address, **tls_server.options | changes)
    with pytest.raises(TlsFailed, match=cause):
        etcd.get("k")
    with pytest.raises(TlsFailed, match=cause):
        etcd.put("k", "v")
    with pytest.raises(TlsFailed, match=cause), etcd.watch("k", start_revision=1):
        pass


@pytest.mark.parametrize("kind", kinds())
def test_tls_to_a_plain_port_names_its_cause(kind, tmp_path) -> None:
    with (
        running_cluster(kind, tmp_path) as [server],
        Client(f"https://{server.endpoint}") as etcd,
        pytest.raises(TlsFailed, match="doesn't use TLS; try http://"),
    ):
        etcd.get("k")


@pytest.mark.parametrize("checks_clients", [False, True])
def test_proxy_that_closes_the_connection_is_no_tls_error(checks_clients: bool, tmp_path) -> None:
    """A proxy that terminates TLS does this while its member restarts."""
    authority = Authority()
    (ca_file := tmp_path / "ca.crt").write_bytes(authority.certificate)
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=ca_file)
    context.load_cert_chain(*authority.issue("proxy", "127.0.0.1").write(tmp_path, "proxy"))
    context.verify_mode = ssl.CERT_REQUIRED if checks_clients else ssl.CERT_NONE
    cert_file, key_file = authority.issue("ada").write(tmp_path, "ada")

    def serve() -> None:
        with context.wrap_socket(listener.accept()[0], server_side=True) as connection:
            connection.recv(100)

    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor() as pool:
        url = f"https://127.0.0.1:{listener.getsockname()[1]}"
        config = ClientConfig.of(url, ca_file=ca_file, cert_file=cert_file, key_file=key_file)
        served = pool.submit(serve)
        assert tls_problem(config, config.endpoints[0]) is None
        served.result()


def test_unusable_files_are_rejected_before_connecting(tmp_path) -> None:
    certificate, key = Authority().issue("ada").write(tmp_path, "ada")
    _, other_key = Authority().issue("eve").write(tmp_path, "eve")
    with pytest.raises(ValueError, match="contains no PEM certificate"):
        Client(ca_file=key)
    with pytest.raises(ValueError, match="must be given together"):
        Client(cert_file=certificate)
    with pytest.raises(ValueError, match="aren't a PEM certificate and its unencrypted key"):
        Client(cert_file=certificate, key_file=other_key)
    with pytest.raises(FileNotFoundError, match="missing"):
        Client(ca_file=tmp_path / "missing")
    with pytest.raises(TypeError, match="'cacert'"):
        Client(cacert=certificate)


@pytest.mark.parametrize("sign_in", ["skipped", "failed"])
def test_user_without_a_token_does_not_act_as_the_certificate(
    tls_server: TlsServer, request, monkeypatch, sign_in: str
) -> None:
    monkeypatch.setattr("kvserver.client.transport.FRESH_SECONDS", 3600)
    admin = Client(tls_server.address, **tls_server.options)
    client = Client(tls_server.address, user="eve", password="wrong", **tls_server.options)
    request.addfinalizer(admin.close)
    request.addfinalizer(client.close)
    client.put("secret", "value")  # the client notes that authentication is off
    endpoints = admin.config.endpoints
    auth = admin.transport.stubs(endpoints[0]).auth
    for name in ("root", "ada"):
        auth.UserAdd(rpc_pb2.AuthUserAddRequest(name=name, options={"no_password": True}))
        auth.UserGrantRole(rpc_pb2.AuthUserGrantRoleRequest(user=name, role="root"))
    auth.AuthEnable(rpc_pb2.AuthEnableRequest())

    def without_quorum(_deadline: float) -> None:
        raise client.transport.unavailable()

    try:
        if sign_in == "skipped":
            with pytest.raises(Denied):
                client.get("secret")
        else:
            monkeypatch.setattr(client.transport, "_authenticate", without_quorum)
            read = rpc_pb2.RangeRequest(key=b"secret", serializable=True)
            [result] = fan_out(client, endpoints, lambda s: s.kv.Range, read, 60)
            assert "user name is empty" in str(result.failure)
    finally:
        auth.AuthDisable(rpc_pb2.AuthDisableRequest())
        for name in ("root", "ada"):
            auth.UserDelete(rpc_pb2.AuthUserDeleteRequest(name=name))


@pytest.mark.parametrize("scheme", ["http", "https"])
def test_connection_that_is_reset_before_the_handshake_is_closed(monkeypatch, scheme: str) -> None:
    """An unclosed socket fails the test with a ResourceWarning."""
    connect = socket.socket.connect

    def connect_and_reset(connection: socket.socket, address: Any) -> None:
        connect(connection, address)
        with listener.accept()[0] as accepted:
            accepted.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        select.select([connection], [], [])

    monkeypatch.setattr(socket.socket, "connect", connect_and_reset)
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        Client(f"{scheme}://127.0.0.1:{listener.getsockname()[1]}") as client,
    ):
        assert tls_problem(client.config, client.config.endpoints[0]) is None


def test_absolute_server_name_matches_the_certificate(tls_server: TlsServer) -> None:
    options = tls_server.options | {"server_name": "db.internal."}
    with Client(tls_server.address, **options) as etcd:
        assert etcd.get("k") is None
        assert tls_problem(etcd.config, etcd.config.endpoints[0]) is None
