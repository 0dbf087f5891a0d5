"""The client's TLS: server verification, client certificates and a custom server name."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from kvserver.client import CallFailed, Client, ClientConfig
from kvserver.errors import Code
from kvserver.proto import rpc_pb2
from tests.support.certificates import Authority, Identity
from tests.support.clusters import running_cluster
from tests.support.servers import ServerProcess, kinds

pytestmark = pytest.mark.processes


@dataclass(frozen=True)
class TlsServer:
    server: ServerProcess
    authority: Authority
    client: Identity

    def connect(self, **changes: object) -> Client:
        config: dict[str, object] = {
            "tls_ca": self.authority.certificate,
            "tls_certificate": self.client.certificate,
            "tls_key": self.client.key,
            "tls_server_name": "db.internal",
        }
        return Client(ClientConfig((self.server.client_endpoint,), **(config | changes)))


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
    with running_cluster(request.param, directory, flags=flags, tls=tls) as [server]:
        yield TlsServer(server, authority, client)


def ask(client: Client, seconds: float = 3.0) -> int:
    try:
        request = rpc_pb2.RangeRequest(key=b"k")
        return client.read(lambda s: s.kv.Range, request, seconds).header.revision
    finally:
        client.close()


def test_right_certificates_allow_a_connection(tls_server: TlsServer) -> None:
    assert ask(tls_server.connect(), 60.0) >= 1


@pytest.mark.parametrize(
    "changes",
    [
        {"tls_server_name": None},
        {"tls_ca": Authority().certificate},
        {"tls_certificate": None, "tls_key": None},
    ],
    ids=["another name", "another authority", "no client certificate"],
)
def test_wrong_certificate_prevents_a_connection(tls_server: TlsServer, changes) -> None:
    with pytest.raises(CallFailed) as caught:
        ask(tls_server.connect(**changes))
    assert caught.value.code in {Code.UNAVAILABLE, Code.DEADLINE_EXCEEDED}
