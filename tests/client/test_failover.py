"""Which member gets a call, and how often, with fake members whose faults the test controls."""

from __future__ import annotations

import asyncio
import threading
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from functools import partial

import grpc
import pytest

from kvserver.client import AsyncClient, Client, ClientConfig, Endpoint, OutcomeUnknown, Unavailable
from kvserver.client.errors import NO_LEADER, NOT_FOR_LEARNER
from kvserver.client.waiting import in_thread
from kvserver.proto import rpc_pb2
from kvserver.storage.bbolt.bump import ClockBump
from tests.support.members.servers import wait_until

pytestmark = pytest.mark.integration

SECONDS_MAX = 60.0
"""A timeout that only a hanging test reaches."""
CLOSED = "127.0.0.1:1"
UNAVAILABLE = grpc.StatusCode.UNAVAILABLE
NO_USER = grpc.StatusCode.INVALID_ARGUMENT, "etcdserver: user name is empty"
CALLS = [
    pytest.param(lambda etcd: etcd.range("k"), id="read"),
    pytest.param(lambda etcd: etcd.put("k", "v"), id="write"),
    pytest.param(lambda etcd: etcd.renew_lease(7), id="renewal"),
]


def restored_revision(seconds_ago: float = 0) -> int:
    return ClockBump(time.time() - seconds_ago).revision_after(1)


class Member(grpc.GenericRpcHandler):
    """A fake member. Calls are named by their method, and the monitor's are named `probe`."""

    def __init__(self, number: int) -> None:
        self.address = ""
        self.header = rpc_pb2.ResponseHeader(
            cluster_id=10, member_id=number, raft_term=1, revision=1
        )
        self.received = Counter[str]()
        self.errors: dict[str, tuple[grpc.StatusCode, str]] = {}
        self.silent: set[str] = set()
        self.silent_tokens: set[str] = set()
        self.held: dict[str, list[threading.Event]] = {}
        """For each call to a silent method, the event that lets the member answer it."""

    def service(self, details: grpc.HandlerCallDetails) -> grpc.RpcMethodHandler:
        answer = partial(self._answer, details.method.rpartition("/")[2])
        return grpc.unary_unary_rpc_method_handler(answer)

    def wait_for(self, name: str, count: int = 1) -> None:
        wait_until(lambda: self.received[name] >= count, SECONDS_MAX, f"{count} of {name}")

    def _answer(self, name: str, request: bytes, context: grpc.ServicerContext) -> bytes:
        if name == "Range" and rpc_pb2.RangeRequest.FromString(request).count_only:
            name = "probe"
        may_answer = threading.Event()
        token = dict(context.invocation_metadata()).get("token")
        if (name in self.silent or token in self.silent_tokens) and context.add_callback(
            may_answer.set
        ):
            self.held.setdefault(name, []).append(may_answer)
        else:
            may_answer.set()
        self.received[name] += 1
        may_answer.wait()
        if error := self.errors.get(name):
            context.abort(*error)
        if name == "Authenticate":
            return rpc_pb2.AuthenticateResponse(token=str(self.received[name])).SerializeToString()
        return rpc_pb2.PutResponse(header=self.header).SerializeToString()  # fits all methods


@pytest.fixture
def members() -> Iterator[list[Member]]:
    members = [Member(1), Member(2)]
    with ExitStack() as stack:
        for member in members:
            server = grpc.server(stack.enter_context(ThreadPoolExecutor(200)), [member])
            member.address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
            server.start()
            stack.callback(lambda server=server: server.stop(None).wait())
        yield members


@pytest.fixture
def etcd(members: list[Member], connect) -> Client:
    return connect([member.address for member in members])


@pytest.fixture
def never_late(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keeps a slow machine from causing a probe or a move."""
    for name in ("LATE_SECONDS", "FRESH_SECONDS", "PROBE_SECONDS"):
        monkeypatch.setattr(f"kvserver.client.monitor.{name}", 3600)


@pytest.fixture
def no_search(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lets calls be late, but keeps a slow machine from making a probe late."""
    monkeypatch.setattr("kvserver.client.monitor.PROBE_LATE_SECONDS", 3600)


@pytest.mark.usefixtures("never_late", "no_search")
def test_healthy_member_gets_one_probe_before_the_first_write(etcd: Client, members) -> None:
    etcd.get("k")
    assert members[0].received == {"Range": 1}
    etcd.put("k", "1")
    etcd.put("k", "2")
    assert members[0].received == {"Range": 1, "probe": 1, "Put": 2}
    assert not members[1].received


@pytest.mark.usefixtures("no_search")
def test_slow_read_at_a_healthy_member_is_sent_once(etcd: Client, members) -> None:
    first, second = members
    first.silent = {"Range"}
    read = in_thread(lambda: etcd.range("k"))
    first.wait_for("Range")
    first.wait_for("probe", 2)
    first.held["Range"][0].set()
    assert read.result(SECONDS_MAX).header.member_id == 1
    assert first.received["Range"] == 1 and not second.received


def test_reads_and_renewals_leave_a_silent_member(etcd: Client, members) -> None:
    members[0].silent = {"probe", "Range", "LeaseKeepAlive"}
    renewal = in_thread(lambda: etcd.renew_lease(7))
    assert etcd.range("k").header.member_id == 2
    assert renewal.result(SECONDS_MAX).header.member_id == 2


def test_write_is_not_sent_until_a_member_shows_a_quorum(etcd: Client, members) -> None:
    """A follower whose leader has crashed still answers Status, and would lose the write."""
    first, second = members
    first.errors["probe"] = UNAVAILABLE, NO_LEADER
    second.silent = {"probe"}
    write = in_thread(lambda: etcd.put("k", "v"))
    second.wait_for("probe")
    assert second.received["Put"] == 0
    second.silent = set()
    write.result(SECONDS_MAX)
    assert [member.received["Put"] for member in members] == [0, 1]


@pytest.mark.usefixtures("never_late", "no_search")
def test_write_after_a_failure_waits_for_the_check(etcd: Client, members) -> None:
    """The member's earlier proof of a quorum no longer counts."""
    first, second = members
    etcd.put("k", "1")
    first.silent = {"probe"}
    first.errors["Put"] = UNAVAILABLE, "etcdserver: request timed out"
    with pytest.raises(OutcomeUnknown):
        etcd.put("k", "2")
    with pytest.raises(Unavailable):
        etcd.with_options(timeout_seconds=0.3).put("k", "3")
    assert first.received["Put"] == 2
    assert not second.received


@pytest.mark.usefixtures("never_late", "no_search")
@pytest.mark.parametrize("has_auth", [False, True])
def test_client_stays_with_its_cluster_without_a_quorum(etcd, members, has_auth, caplog) -> None:
    own, foreign = members
    foreign.header.cluster_id = 11
    if has_auth:
        foreign.errors["probe"] = NO_USER
    etcd.get("k")
    own.errors["probe"] = UNAVAILABLE, NO_LEADER
    assert etcd.transport.reachable().target == own.address
    own.errors = {}
    assert etcd.put("k", "v").header.cluster_id == 10
    assert f"Not using http://{foreign.address}" in caplog.text


@pytest.mark.usefixtures("never_late")
def test_client_stays_with_a_member_that_holds_its_probes(etcd: Client, members) -> None:
    own, foreign = members
    foreign.header.cluster_id = 11
    etcd.get("k")
    own.silent = {"probe"}
    write = in_thread(lambda: etcd.put("k", "v"))
    foreign.wait_for("probe")
    own.wait_for("Txn", 2)
    own.silent = set()
    assert write.result(SECONDS_MAX).header.cluster_id == 10


@pytest.mark.usefixtures("never_late")
@pytest.mark.parametrize("call", CALLS)
def test_client_leaves_an_address_that_another_cluster_has_taken(etcd, members, call) -> None:
    etcd.get("k")
    members[0].header.cluster_id = 11
    assert call(etcd).header.cluster_id == 10


@pytest.mark.usefixtures("never_late")
@pytest.mark.parametrize("has_auth", [False, True])
@pytest.mark.parametrize("call", CALLS)
def test_client_follows_a_restore_with_a_warning(members, connect, call, has_auth, caplog) -> None:
    member = members[0]
    if has_auth:
        member.errors["probe"] = NO_USER
    etcd = connect([member.address, CLOSED])
    etcd.get("k")
    member.header.cluster_id = 11
    member.header.revision = restored_revision()
    assert call(etcd).header.cluster_id == 11
    assert caplog.text.count("continuing with the cluster b") == 1


@pytest.mark.usefixtures("never_late")
@pytest.mark.parametrize("call", CALLS)
@pytest.mark.parametrize("kind", ["empty", "busier", "restored"])
def test_client_does_not_move_to_an_unrelated_cluster(etcd: Client, members, call, kind) -> None:
    own, other = members
    own.header.revision = 5
    other.header.cluster_id = 11
    other.header.revision = {"empty": 1, "busier": 5000, "restored": restored_revision()}[kind]
    etcd.get("k")
    own.errors = dict.fromkeys(
        ["probe", "Range", "Txn", "LeaseKeepAlive"], (UNAVAILABLE, "connection refused")
    )
    with pytest.raises(Unavailable, match="doesn't look like a restored copy"):
        call(etcd.with_options(timeout_seconds=1))
    assert not other.received["Put"]
    own.errors = {}
    assert call(etcd).header.cluster_id == 10


@pytest.mark.usefixtures("never_late")
@pytest.mark.parametrize("kind", ["busier", "restored yesterday"])
def test_client_refuses_an_older_cluster_that_has_taken_its_address(members, connect, kind) -> None:
    member = members[0]
    etcd = connect([member.address])
    etcd.get("k")
    member.header.cluster_id = 11
    member.header.revision = 5000 if kind == "busier" else restored_revision(86_400)
    with pytest.raises(Unavailable, match="doesn't look like a restored copy"):
        etcd.with_options(timeout_seconds=1).put("k", "v")
    assert not member.received["Put"]


@pytest.mark.usefixtures("never_late", "no_search")
@pytest.mark.parametrize("has_auth", [False, True])
def test_client_refuses_its_cluster_at_a_lower_revision(members, has_auth) -> None:
    member = members[0]
    if has_auth:
        member.errors["probe"] = NO_USER
    config = ClientConfig((Endpoint.parse(member.address),), timeout_seconds=SECONDS_MAX)
    with Client(config) as etcd:
        member.header.revision = 5
        etcd.put("k", "1")
        member.header.revision = 2
        with pytest.raises(OutcomeUnknown, match="another cluster"):
            etcd.put("k", "2")  # sent without a probe, because the last write was recent
        with pytest.raises(Unavailable, match="create a new client"):
            etcd.put("k", "3")
        with pytest.raises(Unavailable, match="create a new client"):
            etcd.get("k")
        assert member.received["Put"] == 2
        member.header.revision = 5
        assert etcd.range("k").header.revision == 5


@pytest.mark.usefixtures("never_late", "no_search")
def test_client_leaves_a_member_whose_revision_went_back(etcd: Client, members) -> None:
    for member in members:
        member.header.revision = 5
    etcd.get("k")
    members[0].header.revision = 1
    assert etcd.range("k").header.member_id == 2


@pytest.mark.usefixtures("never_late", "no_search")
def test_lagging_member_and_overtaken_read_cause_no_check(etcd: Client, members) -> None:
    member = members[0]
    member.silent = {"Range"}
    overtaken = in_thread(lambda: etcd.range("k"))
    member.wait_for("Range")
    member.silent = set()
    member.header.revision = 5
    etcd.get("k")
    member.header.revision = 4
    member.held["Range"][0].set()
    assert overtaken.result(SECONDS_MAX).header.revision == 4
    assert etcd.range("k", serializable=True).header.revision == 4
    assert etcd.status().header.revision == 4
    assert member.received == {"Range": 3, "Status": 1}


@pytest.mark.usefixtures("never_late", "no_search")
def test_client_that_follows_any_cluster_accepts_a_lower_revision(members) -> None:
    member = members[0]
    with Client(ClientConfig((Endpoint.parse(member.address),), follows_any_cluster=True)) as etcd:
        member.header.revision = 5
        etcd.get("k")
        member.header.revision = 2
        assert etcd.range("k").header.revision == etcd.put("k", "v").header.revision == 2


def test_client_replaces_a_token_that_a_restored_etcd_never_answers(members, connect) -> None:
    member = members[0]
    etcd = connect([member.address], user="ann", password="secret")
    etcd.get("k")
    member.silent_tokens = {str(member.received["Authenticate"])}
    assert etcd.range("k").header.member_id == 1


@pytest.mark.usefixtures("never_late")
def test_refusal_of_another_cluster_makes_the_client_leave_it(etcd: Client, members) -> None:
    etcd.get("k")
    members[0].header.cluster_id = 11
    members[0].errors["Range"] = grpc.StatusCode.PERMISSION_DENIED, "etcdserver: permission denied"
    assert etcd.range("k").header.cluster_id == 10


@pytest.mark.usefixtures("never_late")
def test_write_that_another_cluster_has_acknowledged_fails(etcd, members, monkeypatch) -> None:
    monkeypatch.setattr("kvserver.client.monitor.FRESH_SECONDS", 3600)
    etcd.put("k", "1")
    members[0].header.cluster_id = 11
    with pytest.raises(OutcomeUnknown, match="another cluster"):
        etcd.put("k", "2")
    assert etcd.put("k", "2").header.cluster_id == 10


def test_move_neither_cancels_nor_repeats_a_write(etcd: Client, members) -> None:
    first, second = members
    first.silent = {"Put"}
    second.silent = {"probe"}
    write = in_thread(lambda: etcd.put("k", "v"))
    first.wait_for("Put")
    first.errors["probe"] = UNAVAILABLE, NO_LEADER
    second.silent = set()
    wait_until(lambda: etcd.status().header.member_id == 2, SECONDS_MAX, "the client moves")
    first.held["Put"][0].set()
    assert write.result(SECONDS_MAX).header.member_id == 1
    assert [member.received["Put"] for member in members] == [1, 0]


@pytest.mark.parametrize("text", ["etcdserver: request timed out", "Socket closed"])
def test_write_with_an_unknown_outcome_is_not_repeated(etcd: Client, members, text: str) -> None:
    for member in members:
        member.errors["Put"] = UNAVAILABLE, text
    with pytest.raises(OutcomeUnknown):
        etcd.put("k", "v")
    assert sum(member.received["Put"] for member in members) == 1


@pytest.mark.usefixtures("never_late", "no_search")
def test_refused_write_is_sent_to_another_member(etcd: Client, members) -> None:
    etcd.put("k", "1")
    members[0].errors = dict.fromkeys(["probe", "Put"], (UNAVAILABLE, NO_LEADER))
    assert etcd.put("k", "2").header.member_id == 2
    assert [member.received["Put"] for member in members] == [2, 1]


@pytest.mark.parametrize(
    "error",
    [
        (grpc.StatusCode.PERMISSION_DENIED, "etcdserver: permission denied"),
        (grpc.StatusCode.INVALID_ARGUMENT, "etcdserver: user name is empty"),
        (grpc.StatusCode.DATA_LOSS, "etcdserver: corrupt cluster"),
    ],
)
def test_rejected_probe_counts_as_an_answer(etcd: Client, members, error) -> None:
    for member in members:
        member.errors["probe"] = error
    assert etcd.disarm_alarm(1, "CORRUPT").header.member_id


@pytest.mark.parametrize("text", [NO_LEADER, NOT_FOR_LEARNER])
def test_read_that_needs_no_quorum_reaches_the_only_running_member(members, connect, text) -> None:
    members[0].errors["probe"] = UNAVAILABLE, text
    etcd = connect([CLOSED, members[0].address])
    assert etcd.range("k", serializable=True).header.member_id == 1
    with pytest.raises(Unavailable):
        etcd.with_options(timeout_seconds=0.1).put("k", "v")
    assert members[0].received["Put"] == 0


def test_slow_renewal_counts_although_it_was_sent_again(members, connect) -> None:
    member = members[0]
    member.silent = {"LeaseKeepAlive"}
    etcd = connect(member.address)
    renewal = in_thread(lambda: etcd.renew_lease(7))
    member.wait_for("LeaseKeepAlive", 2)
    member.held["LeaseKeepAlive"][0].set()
    assert renewal.result(SECONDS_MAX).header.member_id == 1


def test_late_read_is_sent_again_in_a_new_raft_term(members, connect) -> None:
    member = members[0]
    etcd = connect(member.address)
    etcd.status()
    member.silent = {"Range"}
    read = in_thread(lambda: etcd.range("k"))
    member.wait_for("Range")
    member.header.raft_term = 2
    member.wait_for("Range", 2)
    member.silent = set()
    for may_answer in member.held["Range"]:
        may_answer.set()
    assert read.result(SECONDS_MAX).header.raft_term == 2


@pytest.mark.usefixtures("never_late")
async def test_member_is_left_although_the_caller_cancels_each_call(members) -> None:
    members[0].silent = {"probe", "Range"}
    async with AsyncClient([member.address for member in members]) as etcd:
        with suppress(TimeoutError):
            await asyncio.wait_for(etcd.get("k"), 0.05)
        await asyncio.to_thread(members[1].wait_for, "probe")
        patient = etcd.with_options(timeout_seconds=SECONDS_MAX)
        assert (await patient.range("k")).header.member_id == 2


def test_client_does_not_move_to_an_endpoint_that_was_removed(members) -> None:
    """The console removes an endpoint that has become part of another cluster."""
    member = members[0]
    member.silent = {"probe"}
    closed = Endpoint.parse(CLOSED)
    config = ClientConfig((closed, Endpoint.parse(member.address)), connect_seconds=SECONDS_MAX)
    with Client(config) as etcd:
        check = in_thread(etcd.transport.reachable)
        member.wait_for("probe")
        etcd.transport.use_endpoints((closed,))
        member.held["probe"][0].set()
        check.exception(SECONDS_MAX)
        with pytest.raises(Unavailable):
            etcd.put("k", "v")
    assert member.received["Put"] == 0


def test_failed_searches_leave_no_channels_open() -> None:
    with Client(ClientConfig((Endpoint.parse(CLOSED),), timeout_seconds=SECONDS_MAX)) as etcd:
        for _ in range(5):
            with pytest.raises(Unavailable):
                etcd.put("k", "v")
        assert len(etcd.transport._channels.opened) == 1
