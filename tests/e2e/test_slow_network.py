"""Members that use TLS and whose messages take 0.3 s in each direction, so that a round trip takes
longer than the intervals at which requests are repeated."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import permutations
from pathlib import Path

from kvserver.proto import rpc_pb2 as rpc
from kvserver.testing.ports import free_port
from tests.support.access.certificates import Authority
from tests.support.members.clusters import Cluster, cluster_of
from tests.support.members.peer_proxy import PeerProxy
from tests.support.members.servers import KEYDECK_COMMAND

DELAY_SECONDS = 0.3
REQUEST_SECONDS_MAX = 5.0 + 2 * 2.5
"""The server's own request timeout with the election timeout below."""
TIMING = ("--heartbeat-interval=500", "--election-timeout=2500")


@contextmanager
def distant_cluster(directory: Path) -> Iterator[Cluster]:
    """Create three members that reach each other through the peer proxy. They are not started."""
    with cluster_of(directory, *(KEYDECK_COMMAND,) * 3, starts=False, scheme="https") as cluster:
        processes = [member.process for member in cluster.members]
        tls = peer_tls(directory)
        proxy = PeerProxy(lambda: {p.name: p.pid for p in processes if p.process is not None})
        try:
            for process in processes:
                port = free_port()
                listen_flag = f"--listen-peer-urls=https://127.0.0.1:{port}"
                process.flags = (listen_flag, *TIMING, *tls(process.name))
                proxy.open(process.name, process.peer_port, port)
            proxy.slow(permutations([process.name for process in processes], 2), DELAY_SECONDS)
            yield cluster
        finally:
            for member in cluster.members:
                if member.process.running():
                    member.process.kill()
            proxy.close()


def peer_tls(directory: Path) -> Callable[[str], tuple[str, ...]]:
    authority = Authority()
    ca = directory / "ca.crt"
    ca.write_bytes(authority.certificate)

    def flags(name: str) -> tuple[str, ...]:
        certificate, key = authority.issue(name, "127.0.0.1").write(directory, name)
        return (
            f"--peer-cert-file={certificate}",
            f"--peer-key-file={key}",
            f"--peer-trusted-ca-file={ca}",
        )

    return flags


def test_members_on_a_slow_network_answer_reads_writes_and_lease_renewals(tmp_path: Path) -> None:
    with distant_cluster(tmp_path) as cluster:
        cluster.start()
        lease = cluster[0].lease.LeaseGrant(
            rpc.LeaseGrantRequest(TTL=600), timeout=REQUEST_SECONDS_MAX, wait_for_ready=True
        )
        for member in cluster.members:
            name = member.process.name.encode()
            member.kv.Put(
                rpc.PutRequest(key=name), timeout=REQUEST_SECONDS_MAX, wait_for_ready=True
            )
            found = member.kv.Range(
                rpc.RangeRequest(key=name), timeout=REQUEST_SECONDS_MAX, wait_for_ready=True
            )
            assert [kv.key for kv in found.kvs] == [name]
            renewal = iter([rpc.LeaseKeepAliveRequest(ID=lease.ID)])
            renewed = member.lease.LeaseKeepAlive(
                renewal, timeout=REQUEST_SECONDS_MAX, wait_for_ready=True
            )
            assert next(renewed).TTL == 600
        members = cluster[0].members()
        assert all(member.clientURLs for member in members)
        assert "timed out waiting for read index response" not in cluster[1].process.log(1_000_000)
