"""With a TLS endpoint, no credentials go to the members' advertised URLs without TLS."""

from __future__ import annotations

import select
import socket
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from kvserver.backup import Source
from kvserver.client import Client
from kvserver.testing.ports import free_port
from tests.support.access.certificates import Authority
from tests.support.access.clusters import FAST_HASHES, AuthAdmin
from tests.support.members.clusters import Cluster, cluster_of
from tests.support.members.servers import KEYDECK_COMMAND, wait_until
from tests.tools.cli.calling import Result, call

pytestmark = pytest.mark.integration


@dataclass
class TlsCluster:
    """Two members. Each advertises its URL in `tls_urls`, and a plain URL that leads to `trap`."""

    cluster: Cluster
    tls_urls: list[str]
    ca: Path
    trap: socket.socket

    @property
    def plain_url(self) -> str:
        return f"http://127.0.0.1:{self.trap.getsockname()[1]}"

    @property
    def was_plain_url_called(self) -> bool:
        return bool(select.select([self.trap], [], [], 0)[0])

    def client(self, *urls: str) -> Client:
        return Client(urls, ca_file=self.ca, user="root", password="pw", timeout_seconds=60)

    def kvctl(self, command: str, *more_endpoints: str) -> Result:
        flags = [f"--endpoints={','.join([self.tls_urls[0], *more_endpoints])}", "--user=root:pw"]
        return call(*flags, f"--cacert={self.ca}", "--command-timeout=20s", *command.split())


@pytest.fixture(scope="module")
def tls(tmp_path_factory: pytest.TempPathFactory) -> Iterator[TlsCluster]:
    directory = tmp_path_factory.mktemp("plain")
    authority = Authority()
    ca, _ = authority.identity.write(directory, "ca")
    cert, key = authority.issue("member", "127.0.0.1").write(directory, "member")
    with (
        socket.create_server(("127.0.0.1", 0)) as trap,
        cluster_of(directory, *[KEYDECK_COMMAND] * 2, starts=False) as cluster,
    ):
        tls = TlsCluster(cluster, [f"https://127.0.0.1:{free_port()}" for _ in "ab"], ca, trap)
        for member, url in zip(cluster.members, tls.tls_urls, strict=True):
            member.process.flags = [
                *(FAST_HASHES, f"--cert-file={cert}", f"--key-file={key}"),
                f"--listen-client-urls={member.process.client_url},{url}",
                f"--advertise-client-urls={url},{tls.plain_url}",
            ]
        cluster.start()
        with cluster[1].process.client() as client:
            client.put("k", "written through the second member")
            AuthAdmin(client).enable("pw")
        yield tls


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        ("blame k", "127.0.0.1:"),  # only the second member knows the address
        ("log", "127.0.0.1:"),
        ("get k --at=now", ""),
        ("user last-used", "root"),
        ("clients list", "root"),
        ("endpoint status --cluster", "https://"),
        ("endpoint health --cluster", ""),
        ("defrag --cluster", "Finished"),
    ],
)
def test_command_reaches_all_members_only_with_tls(tls, command: str, expected: str) -> None:
    result = tls.kvctl(command)
    assert not tls.was_plain_url_called
    assert result.code == 0 and expected in result.out and "m1" not in result.err, result


def test_backup_with_one_plain_endpoint_follows_no_plain_url(tls) -> None:
    with tls.client(tls.tls_urls[0], tls.cluster[0].process.client_url) as client:
        authors = Source(client).authors(range(2, 3))
    assert not tls.was_plain_url_called
    assert authors.by_revision[2].address


def test_member_without_a_tls_url_is_named_and_can_be_added_to_the_endpoints(tls) -> None:
    """This test comes last, because it changes the second member."""
    second = tls.cluster[1].process
    second.terminate()
    second.flags = [*second.flags[:-1], f"--advertise-client-urls={tls.plain_url}"]
    second.spawn()
    wait_until(lambda: tls.tls_urls[1] not in listed(tls), 60, "the member has published its URL")
    assert f"m1 wasn't asked at {tls.plain_url}" in tls.kvctl("blame k").err
    refused = tls.kvctl("endpoint health --cluster")
    assert refused.code == 1 and "m1 has no client URL with TLS" in refused.err
    result = tls.kvctl("blame k", tls.tls_urls[1])
    assert "127.0.0.1:" in result.out and "m1" not in result.err
    assert not tls.was_plain_url_called


def listed(tls: TlsCluster) -> str:
    """The member list, or all TLS URLs while the cluster doesn't answer."""
    return tls.kvctl("member list").out or " ".join(tls.tls_urls)
