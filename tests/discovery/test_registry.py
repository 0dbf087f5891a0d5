"""v3 discovery against a Keydeck member and a real etcd (spec/cluster.md §8.2, case 29)."""

from __future__ import annotations

import itertools
import socket
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from kvserver.client import Client
from kvserver.discovery.registry import Registry, client_config, register_and_wait
from kvserver.errors import FatalError
from kvserver.membership import member_id
from kvserver.proto import rpc_pb2
from tests.support.access.certificates import Authority
from tests.support.members.clusters import running_cluster
from tests.support.members.in_process import config
from tests.support.members.servers import (
    KEYDECK,
    KEYDECK_COMMAND,
    STOPPED,
    ServerProcess,
    kinds,
    wait_until,
)

pytestmark = pytest.mark.integration

WAIT_SECONDS = 120.0
"""A timeout that only ends a hanging test."""
_tokens = itertools.count()


@pytest.fixture(scope="module", params=kinds())
def service(request: Any, tmp_path_factory: pytest.TempPathFactory) -> Iterator[ServerProcess]:
    with running_cluster(request.param, Path(tmp_path_factory.mktemp("registry"))) as [server]:
        yield server


def put(server: ServerProcess, key: str, value: str) -> None:
    client = server.client()
    request = rpc_pb2.PutRequest(key=key.encode(), value=value.encode())
    client.write(lambda stubs: stubs.kv.Put, request, WAIT_SECONDS)
    client.close()


def token_of_size(server: ServerProcess, size: str) -> str:
    token = f"token-{next(_tokens)}"
    put(server, f"/_etcd/registry/{token}/_config/size", size)
    return token


def discard_log(message: str, **fields: object) -> None:
    """Discard a log message."""


def discovered(
    server: ServerProcess, token: str, name: str, *urls: str
) -> Mapping[str, tuple[str, ...]]:
    registry = Registry(server.client().config, token, WAIT_SECONDS, discard_log)
    try:
        return register_and_wait(registry, name, urls, token, discard_log)
    finally:
        registry.close()


def test_discovery_for_size_three_admits_three_members_and_rejects_the_fourth(
    service: ServerProcess,
) -> None:
    token = token_of_size(service, "3")
    names = ("a", "b", "c", "d")

    def start(name: str) -> Mapping[str, tuple[str, ...]] | str:
        try:
            return discovered(service, token, name, f"http://{name}:1", f"http://{name}:2")
        except FatalError as refusal:
            return str(refusal)

    with ThreadPoolExecutor(len(names)) as pool:
        outcomes = list(pool.map(start, names))
    clusters = [found for found in outcomes if not isinstance(found, str)]
    assert len(clusters) == 3
    assert clusters[0] == clusters[1] == clusters[2]
    assert clusters[0] == {
        name: (f"http://{name}:1", f"http://{name}:2")
        for name, found in zip(names, outcomes, strict=True)
        if not isinstance(found, str)
    }
    assert [found for found in outcomes if isinstance(found, str)] == ["discovery: cluster is full"]
    # A member that was killed before it formed the cluster gets the same result again.
    name = min(clusters[0])
    assert discovered(service, token, name, *clusters[0][name]) == clusters[0]


def test_member_registers_with_the_discovery_service_in_etcds_format(
    service: ServerProcess,
) -> None:
    token = token_of_size(service, "1")
    assert discovered(service, token, "a", "http://a:1") == {"a": ("http://a:1",)}
    client = service.client()
    prefix = f"/_etcd/registry/{token}/members/".encode()
    request = rpc_pb2.RangeRequest(key=prefix, range_end=prefix[:-1] + b"0")
    (found,) = client.read(lambda stubs: stubs.kv.Range, request, WAIT_SECONDS).kvs
    client.close()
    assert found.key == prefix + b"%x" % member_id(("http://a:1",), token)
    assert found.value == b"a=http://a:1"


@pytest.mark.parametrize("size", ["", "0", "-1", "many"])
def test_invalid_cluster_size_is_rejected(service: ServerProcess, size: str) -> None:
    token = token_of_size(service, size)
    with pytest.raises(FatalError, match="discovery: size key is bad"):
        discovered(service, token, "a", "http://a:1")


def test_unknown_discovery_token_is_rejected(service: ServerProcess) -> None:
    with pytest.raises(FatalError, match="discovery: size key not found"):
        discovered(service, "no-such-token", "a", "http://a:1")


def test_invalid_registration_of_a_member_is_rejected(service: ServerProcess) -> None:
    token = token_of_size(service, "2")
    put(service, f"/_etcd/registry/{token}/members/1234", "x=ftp://nowhere")
    with pytest.raises(FatalError, match="a registration is not a valid name=url pair"):
        discovered(service, token, "a", "http://a:1")


@pytest.fixture
def closed_port() -> Iterator[int]:
    """Yield a port that is reserved but has no listener."""
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        yield taken.getsockname()[1]


def test_unavailable_discovery_service_is_retried(service: ServerProcess, closed_port: int) -> None:
    token = token_of_size(service, "1")
    config = service.client().config
    unreachable = replace(config.endpoints[0], port=closed_port)
    pauses: list[float] = []

    def pause(seconds: float) -> None:
        pauses.append(seconds)
        if len(pauses) == 11:
            registry.close()
            registry._client = Client(config)

    away = replace(config, endpoints=(unreachable,), connect_seconds=0.2)
    registry = Registry(away, token, WAIT_SECONDS, discard_log, pause)
    try:
        assert registry.size() == 1
    finally:
        registry.close()
    assert pauses == [1, 2, 4, 8, 16, 32, 64, 128, 256, 256, 256]


# -- the flags


def test_discovery_works_with_tls_and_password_authentication(tmp_path: Path) -> None:
    """Discovery works with the TLS and user flags, and with verification disabled."""
    authority = Authority()
    member, client = authority.issue("member", "localhost"), authority.issue("own")
    cert, key = member.write(tmp_path, "member")
    client_cert, client_key = client.write(tmp_path, "own")
    ca = tmp_path / "ca.crt"
    ca.write_bytes(authority.certificate)
    tls = {
        "tls_ca": authority.certificate,
        "tls_certificate": client.certificate,
        "tls_key": client.key,
        "tls_server_name": "localhost",
    }
    flags = [f"--cert-file={cert}", f"--key-file={key}", f"--trusted-ca-file={ca}"]
    with running_cluster(KEYDECK, tmp_path / "service", flags=flags, tls=tls) as [server]:
        token = token_of_size(server, "1")
        port = server.client_endpoint.port
        files = {"discovery_cert": str(client_cert), "discovery_key": str(client_key)}
        for more in (
            {"discovery_endpoints": (f"localhost:{port}",), "discovery_cacert": str(ca)},
            {
                "discovery_endpoints": (f"https://127.0.0.1:{port}",),
                "discovery_insecure_skip_tls_verify": True,
            },
        ):
            found = config(
                tmp_path,
                discovery_token=token,
                discovery_insecure_transport=False,
                **files,
                **more,
            )
            registry = Registry(client_config(found), token, WAIT_SECONDS, discard_log)
            assert registry.size() == 1
            registry.close()
    found = found._replace(discovery_user="u", discovery_password="secret")
    assert (client_config(found._replace(discovery_insecure_skip_tls_verify=False)).user) == "u"
    assert "secret" not in repr(found)


@pytest.mark.parametrize(
    ("flags", "is_tls"),
    [
        ({}, False),
        ({"discovery_insecure_transport": False}, True),
        ({"discovery_cacert": "ca"}, True),
        ({"discovery_insecure_skip_tls_verify": True}, True),
    ],
)
def test_tls_flags_apply_to_endpoints_without_a_scheme(
    tmp_path: Path, monkeypatch, flags: dict, is_tls: bool
) -> None:
    authority = Authority().certificate
    monkeypatch.setattr(
        "kvserver.discovery.registry._read", lambda path: authority if path else None
    )
    fetch = "kvserver.discovery.registry.fetch_certificates_to_trust"
    monkeypatch.setattr(fetch, lambda *_: (authority, ()))
    given = config(tmp_path, discovery_endpoints=("a:1",), discovery_token="t", **flags)
    assert [endpoint.is_tls for endpoint in client_config(given).endpoints] == [is_tls]


def test_discovery_rejects_invalid_tls_files_and_endpoints(tmp_path: Path) -> None:
    for flags, text in (
        ({"discovery_cacert": "/missing"}, "open /missing: no such file or directory"),
        ({"discovery_cert": __file__}, "together"),
        ({"discovery_endpoints": ("ftp://x",)}, "--discovery-endpoints: "),
    ):
        given = {"discovery_endpoints": ("http://a:1",), "discovery_token": "t", **flags}
        with pytest.raises(FatalError) as refusal:
            client_config(config(tmp_path, **given))
        assert text in str(refusal.value)


class DiscoveryMember(ServerProcess):
    """A member that is started without `--initial-cluster`."""

    def arguments(self) -> list[str]:
        return [a for a in super().arguments() if not a.startswith("--initial-cluster=")]


@pytest.mark.parametrize("service", kinds()[:1], indirect=True)
def test_members_form_a_cluster_through_a_discovery_service(
    service: ServerProcess, tmp_path: Path
) -> None:
    """The members find each other with the discovery flags. A restart doesn't use discovery."""
    token = token_of_size(service, "2")
    flags = (
        f"--discovery-endpoints={service.client_url}",
        f"--discovery-token={token}",
        "--initial-cluster-token=ignored",
    )
    members = [
        DiscoveryMember(KEYDECK_COMMAND, tmp_path / name, name, flags) for name in ("a", "b")
    ]
    try:
        for member in members:
            member.spawn()
        for member in members:
            member.wait_ready(WAIT_SECONDS)
        service_log = members[0].log(200_000)
        assert "found peers from discovery service" in service_log
        assert members[0].terminate() == STOPPED
        members[0].flags = ("--discovery-endpoints=http://127.0.0.1:1", "--discovery-token=x")
        members[0].spawn()
        members[0].wait_ready(WAIT_SECONDS)
        late = DiscoveryMember(KEYDECK_COMMAND, tmp_path / "c", "c", flags)
        late.spawn()
        assert late.wait_exit(WAIT_SECONDS) == 1
        assert "discovery: cluster is full" in late.log()
    finally:
        for member in members:
            if member.running():
                member.kill()


@pytest.mark.parametrize("service", kinds()[-1:], indirect=True)
def test_member_can_be_stopped_while_discovery_waits_for_other_members(
    service: ServerProcess, tmp_path: Path
) -> None:
    token = token_of_size(service, "2")
    flags = (f"--discovery-endpoints={service.client_url}", f"--discovery-token={token}")
    member = DiscoveryMember(KEYDECK_COMMAND, tmp_path / "a", "a", flags)
    member.spawn()
    try:
        wait_until(lambda: "found peers" in member.log(100_000), WAIT_SECONDS, "it waits")
    finally:
        status = member.terminate(WAIT_SECONDS)
    assert status not in (-9, 0)
