"""A member that dies at a failpoint loses no acknowledged change."""

from __future__ import annotations

import contextlib
import http.client
from collections.abc import Iterator
from pathlib import Path

import grpc
import pytest

from kvserver.platform import failpoints
from kvserver.proto import rpc_pb2 as rpc
from kvserver.testing.ports import free_port
from tests.e2e.ledger import Housekeeping, Ledger, Load, audit
from tests.support import grpc_stubs as services
from tests.support.members.clusters import cluster_of
from tests.support.members.servers import KEYDECK_COMMAND, ServerProcess, make_subject, wait_until
from tests.support.programs.etcd_binaries import REPOSITORY

DEATH_SECONDS_MAX = 90
UNDER_WRITES = (
    "raftBeforeSave",
    "raftAfterSave",
    "raftBeforeWALSaveSnaphot",
    "walBeforeSync",
    "walAfterSync",
    "beforeWritebackBuf",
    "beforeApplyOneEntryNormal",
    "beforeCommit",
    "afterCommit",
)
UNDER_COMPACTION = (
    "compactBeforeCommitScheduledCompact",
    "compactAfterCommitScheduledCompact",
    "compactAfterAcquiredBatchTxLock",
    "compactBeforeCommitBatch",
    "compactAfterCommitBatch",
    "compactBeforeSetFinishedCompact",
    "compactAfterSetFinishedCompact",
)
UNDER_DEFRAGMENTATION = ("defragBeforeCopy", "defragBeforeRename")


def test_every_listed_failpoint_exists_in_the_server_code() -> None:
    listed = Path(failpoints.__file__)
    sources = [p.read_text() for p in (REPOSITORY / "kvserver").rglob("*.py") if p != listed]
    unused = {name for name in failpoints.NAMES if not any(f'"{name}"' in s for s in sources)}
    assert unused == set()


class Failpoints:
    """Client of the endpoint that `GOFAIL_HTTP` opens."""

    def __init__(self, port: int) -> None:
        self._port = port

    def request(self, method: str, path: str, body: str = "") -> tuple[int, str]:
        connection = http.client.HTTPConnection("127.0.0.1", self._port, timeout=30)
        try:
            connection.request(method, path, body)
            response = connection.getresponse()
            return response.status, response.read().decode()
        finally:
            connection.close()

    def arm(self, name: str, term: str) -> None:
        status, text = self.request("PUT", f"/{name}", term)
        assert status < 300, text


@pytest.fixture
def member(make_member, failpoint_port: int) -> ServerProcess:  # type: ignore[no-untyped-def]
    """A running member with the failpoint endpoint and frequent snapshots."""
    server: ServerProcess = make_member(
        "--snapshot-count=100", environment={"GOFAIL_HTTP": f"127.0.0.1:{failpoint_port}"}
    )
    server.start()
    return server


@pytest.fixture(scope="module")
def shared_member(
    tmp_path_factory: pytest.TempPathFactory,
) -> Iterator[tuple[ServerProcess, Ledger]]:
    """A member that successive tests crash, and the record of all writes that it has
    acknowledged."""
    server = make_subject(
        tmp_path_factory.mktemp("lasting") / "data",
        flags=("--snapshot-count=100",),
        environment={"GOFAIL_HTTP": f"127.0.0.1:{free_port()}"},
    )
    yield server, Ledger()
    if server.running():
        server.kill()


@pytest.mark.parametrize("name", UNDER_WRITES + UNDER_COMPACTION + UNDER_DEFRAGMENTATION)
def test_member_that_dies_at_a_failpoint_keeps_acknowledged_writes(
    shared_member: tuple[ServerProcess, Ledger], name: str
) -> None:
    member, ledger = shared_member
    if not member.running():
        member.start()
    endpoint = Failpoints(int(member.environment["GOFAIL_HTTP"].rpartition(":")[2]))
    with contextlib.ExitStack() as stack:
        load = stack.enter_context(Load(member, ledger, len(ledger.records)))
        load.wait_for(100)
        if name not in UNDER_WRITES:
            stack.enter_context(Housekeeping(member))
        with contextlib.suppress(ConnectionError):  # it may die before it has answered
            endpoint.arm(name, "panic")
        wait_until(lambda: not member.running(), DEATH_SECONDS_MAX, f"{name} is reached")
    member.start()
    audit(member, ledger)
    # After the restart, the member passes the same failpoint without failing.
    with Load(member, ledger, len(ledger.records)) as load:
        load.wait_for(100)
        assert load.alive, member.log()


def test_crash_while_adding_a_learner_adds_it_completely_or_not_at_all(
    member: ServerProcess, failpoint_port: int
) -> None:
    """The learner has been added completely or not at all."""
    Failpoints(failpoint_port).arm("beforeApplyOneConfChange", "panic")
    add = rpc.MemberAddRequest(peerURLs=["http://127.0.0.1:9"], isLearner=True)
    with grpc.insecure_channel(member.endpoint) as channel, pytest.raises(grpc.RpcError):
        services.ClusterStub(channel).MemberAdd(add, timeout=DEATH_SECONDS_MAX)
    member.wait_exit(DEATH_SECONDS_MAX)
    member.start()
    with grpc.insecure_channel(member.endpoint) as channel:
        listed = services.ClusterStub(channel).MemberList(rpc.MemberListRequest(), timeout=60)
        assert len(listed.members) in (1, 2)
        assert [m.isLearner for m in listed.members if "127.0.0.1:9" in str(m)] in ([], [True])


def test_leader_whose_raft_loop_is_delayed_is_replaced(tmp_path: Path, failpoint_port: int) -> None:
    """The leader stops sending heartbeats, as if its disk hung, even without new entries."""
    with cluster_of(
        tmp_path, KEYDECK_COMMAND, KEYDECK_COMMAND, KEYDECK_COMMAND, starts=False
    ) as cluster:
        stuck, *others = cluster.members
        stuck.process.environment = {"GOFAIL_HTTP": f"127.0.0.1:{failpoint_port}"}
        cluster.start()
        cluster.lead(stuck)
        stuck.put(b"k", b"1")
        Failpoints(failpoint_port).arm("raftBeforeSave", '1*sleep("1h")')
        assert cluster.leader(others) in others
        others[0].put(b"k", b"2")
        assert stuck.get(b"k", serializable=True) == b"1"


def test_failpoint_endpoint_lists_sets_and_clears_failpoints(
    member: ServerProcess, failpoint_port: int
) -> None:
    """etcd's failpoint endpoint: GET lists, PUT sets and DELETE clears."""
    endpoint = Failpoints(failpoint_port)
    status, text = endpoint.request("GET", "/")
    assert status == 200
    names = {line.partition("=")[0] for line in text.splitlines()}
    assert names == set(failpoints.NAMES)
    endpoint.arm("raftBeforeSave", 'sleep("1ms")')
    assert 'raftBeforeSave=sleep("1ms")' in endpoint.request("GET", "/")[1]
    assert endpoint.request("DELETE", "/raftBeforeSave")[0] < 300
    assert "raftBeforeSave=\n" in endpoint.request("GET", "/")[1]
    assert endpoint.request("PUT", "/noSuchPlace", "panic")[0] >= 400
