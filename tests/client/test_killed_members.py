"""Both clients while the members of a cluster are killed or partitioned."""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partialmethod
from itertools import count, takewhile

import pytest

from kvserver.client import Client, LockLost, OutcomeUnknown, Unavailable
from kvserver.client.transport import Transport
from kvserver.proto import rpc_pb2
from kvserver.testing.ports import free_port
from tests.support.members.clusters import Cluster, cluster_of, retry_during_elections
from tests.support.members.peer_proxy import PeerProxy, apart
from tests.support.members.servers import kinds, program, wait_until

SECONDS_MAX = 120.0
"""A timeout that only a hanging test reaches."""
HOLDER = rpc_pb2.DeleteRangeRequest(key=b"steps/holder")

pytestmark = pytest.mark.integration


@pytest.fixture(scope="module", params=kinds())
def three(request, tmp_path_factory) -> Iterator[Cluster]:
    with cluster_of(tmp_path_factory.mktemp("killed"), *[program(request.param)] * 3) as cluster:
        yield cluster


@pytest.fixture
def urls(three: Cluster) -> list[str]:
    three.start()
    return [member.process.client_url for member in three.members]


def test_no_write_is_repeated_and_no_event_or_lock_is_lost(three: Cluster, urls, connect) -> None:
    etcd = connect(urls, timeout_seconds=3)
    outcomes: list[tuple[bytes, str]] = []
    stops = threading.Event()

    def write(writer: int) -> None:
        for number in takewhile(lambda _: not stops.is_set(), count()):
            value, outcome = b"%d-%d" % (writer, number), "applied"
            try:
                etcd.put("killed/key", value)
            except OutcomeUnknown:
                outcome = "unknown"
            except Unavailable:
                outcome = "not applied"
            outcomes.append((value, outcome))

    def wait_for_writes() -> None:
        start = len(outcomes)
        wait_until(
            lambda: [o for _, o in outcomes[start:]].count("applied") >= 20, SECONDS_MAX, "writes"
        )

    patient = etcd.with_options(timeout_seconds=SECONDS_MAX)
    with patient.lock("killed-lock", ttl_seconds=30), patient.watch("killed/key") as events:
        with ThreadPoolExecutor() as pool:
            writers = [pool.submit(write, number) for number in range(4)]
            try:
                for member in three.members:
                    wait_for_writes()
                    member.process.kill()
                    wait_for_writes()
                    three.start()
            finally:
                stops.set()
        assert [writer.result() for writer in writers] == [None] * 4
        three.leader().put(b"killed/key", b"end")
        seen = list(takewhile(lambda event: event.kv.value != b"end", events))
    versions = [event.kv.version for event in seen]
    assert versions == list(range(versions[0], versions[0] + len(seen)))
    times = Counter(event.kv.value for event in seen)
    allowed = {"applied": (1,), "unknown": (0, 1), "not applied": (0,)}
    assert [(v, o, times[v]) for v, o in outcomes if times[v] not in allowed[o]] == []


def test_maintenance_and_serializable_reads_work_without_a_quorum(
    three: Cluster, urls, connect
) -> None:
    for member in three.members[:2]:
        member.process.kill()
    assert connect(urls).status().version
    connect(urls).defragment()
    assert connect(urls).get("absent", serializable=True) is None
    assert len(connect(urls).list_members(serializable=True).members) == 3


def test_without_members_the_lock_is_lost_and_calls_wait(three: Cluster, urls, connect) -> None:
    etcd = connect(urls)
    with (
        pytest.raises(LockLost),
        etcd.with_options(timeout_seconds=3).lock("a", ttl_seconds=4) as a,
    ):
        for member in three.members:
            member.process.kill()
        is_noticed = a.wait_lost(SECONDS_MAX)
    assert is_noticed
    with pytest.raises(Unavailable):
        etcd.with_options(timeout_seconds=0.1).put("killed/unsent", "")
    with ThreadPoolExecutor() as pool:
        read = pool.submit(etcd.get, "killed/unsent")
        three.start()
        assert read.result() is None


def test_lock_survives_a_killed_leader_at_each_step(three: Cluster, urls, monkeypatch) -> None:
    """The steps are the grant, joining the queue, the check after the wait, and the release."""
    monkeypatch.setattr(Transport, "keep_connections_open", lambda _: None)  # also a TxnRequest
    steps = ["LeaseGrantRequest", "TxnRequest", "TxnRequest", "LeaseRevokeRequest"]

    def call(self, real, endpoint, method, request, *rest):
        if self is etcd.transport and steps[:1] == [type(request).__name__] and not is_repeated:
            is_repeated.append(steps.pop(0))
            three.start()
            three.leader().process.kill()
        return real(self, endpoint, method, request, *rest)

    async def write(self, *arguments):
        response = await real_write(self, *arguments)
        is_repeated.clear()
        return response

    is_repeated: list[str] = []
    real_write = Transport.write
    with Client(urls, timeout_seconds=SECONDS_MAX) as etcd, Client(urls) as other:
        other.put("steps/holder", "")
        monkeypatch.setattr(Transport, "_call", partialmethod(call, Transport._call))
        monkeypatch.setattr(Transport, "_start", partialmethod(call, Transport._start))
        monkeypatch.setattr(Transport, "write", write)
        lock = etcd.lock("steps", ttl_seconds=600)
        with ThreadPoolExecutor() as pool:
            waiter = pool.submit(lock.acquire)
            wait_until(lambda: len(steps) == 2 and not is_repeated, SECONDS_MAX, "it waits")
            three.start()
            retry_during_elections(lambda: three.leader().kv.DeleteRange(HOLDER, SECONDS_MAX))
            assert waiter.result(SECONDS_MAX)
        is_repeated.clear()
        assert lock.release()
        assert (steps, etcd.range("steps/", prefix=True).count) == ([], 0)
        assert etcd.get_lease(lock.id).TTL == -1


@pytest.mark.parametrize("kind", kinds())
def test_watch_and_writes_leave_a_member_that_is_cut_off_from_the_others(
    kind: str, tmp_path
) -> None:
    """That member still answers the requests that need no quorum."""
    with (
        closing(PeerProxy(lambda: {p.name: p.pid for p in processes if p.process})) as proxy,
        cluster_of(tmp_path, *[program(kind)] * 3, starts=False) as cluster,
    ):
        processes = [member.process for member in cluster.members]
        for process in processes:
            port = free_port()
            process.flags = (f"--listen-peer-urls=http://127.0.0.1:{port}",)
            proxy.open(process.name, process.peer_port, port)
        cluster.start()
        leader, (cut, other) = cluster.roles()
        urls = [member.process.client_url for member in (cut, other, leader)]
        with Client(urls, timeout_seconds=SECONDS_MAX) as etcd, etcd.watch("key") as events:
            leader.put(b"key", b"before")
            assert events.get(SECONDS_MAX).kv.value == b"before"
            proxy.cut(apart([cut.process.name], [leader.process.name, other.process.name]))
            revision = leader.put(b"key", b"after")
            changes = iter(lambda: events.get(SECONDS_MAX), None)
            assert any(event.kv.mod_revision == revision for event in changes)
        wait_until(lambda: cut.status().leader == 0, SECONDS_MAX, "it has no leader")
        with Client(urls, timeout_seconds=SECONDS_MAX) as etcd:
            assert etcd.put("key", "new client").header.revision > revision
