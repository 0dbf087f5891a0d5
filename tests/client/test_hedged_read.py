"""Hedged reads: the order in which members are tried, and how unresponsive ones are handled."""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Iterator
from concurrent.futures import Future
from contextlib import closing

import grpc
import pytest

from kvserver.client import CallFailed, Client, ClientConfig, Endpoint
from kvserver.client.errors import FAILOVER_CODES
from kvserver.client.hedged_read import HedgedRead
from kvserver.client.resumable_watch import Events, Progress, ResumableWatch, Resuming
from kvserver.client.watch_stream import WatchStream
from kvserver.proto import rpc_pb2
from tests.support.members.clusters import running_cluster
from tests.support.members.servers import ServerProcess, kinds

GET = rpc_pb2.RangeRequest(key=b"k")
A, B, C = (Endpoint("h", port) for port in (1, 2, 3))
HAS_LEADER = rpc_pb2.StatusResponse(leader=1)
FOREVER = 3600.0
WAIT_SECONDS_MAX = 120.0
"""A timeout that only a hanging test reaches."""


class Failed(grpc.RpcError):
    def __init__(self, code: grpc.StatusCode = grpc.StatusCode.UNAVAILABLE) -> None:
        self._code = code

    def code(self) -> grpc.StatusCode:
        return self._code

    def details(self) -> str:
        return ""


class Members:
    """Fake members. Each returns a given response or error, or never responds."""

    def __init__(self, **outcomes: object) -> None:
        self.outcomes = outcomes
        self.called: list[Endpoint] = []
        self.calls: list[Future[object]] = []

    def begin(self, endpoint: Endpoint) -> Future[object]:
        self.called.append(endpoint)
        call: Future[object] = Future()
        self.calls.append(call)
        outcome = self.outcomes.get("abc"[endpoint.port - 1])
        if isinstance(outcome, Exception):
            call.set_exception(outcome)
        elif outcome is not None:
            call.set_result(outcome)
        return call


def test_hedged_read_tries_the_next_member_and_cancels_the_unanswered_call() -> None:
    members = Members(b="from b")
    for endpoint, call in HedgedRead([A, B, C], members.begin, hedge_seconds=0.0):
        assert (endpoint, call.result()) == (B, "from b")
        break
    assert members.called == [A, B]
    assert members.calls[0].cancelled()


def test_hedged_read_sends_no_copy_and_ends_after_its_deadline() -> None:
    members = Members()
    assert [*HedgedRead([A, B], members.begin, hedge_seconds=0.0, pauses=[0.0], deadline=0.0)] == []
    assert members.called == [A] and members.calls[0].cancelled()


def test_next_member_is_asked_at_once_after_a_failure() -> None:
    members = Members(a=Failed(), b=Failed(), c="from c")
    read = HedgedRead([A, B, C], members.begin, hedge_seconds=FOREVER)
    assert [endpoint for endpoint, _ in read] == [A, B, C]


def test_call_to_an_unreachable_member_is_cancelled() -> None:
    members, probes = Members(), Members(a=Failed(), b=Failed())
    read = HedgedRead([A, B], members.begin, hedge_seconds=0.0, probe=probes.begin)
    outcomes = {endpoint: call.exception() for endpoint, call in read}
    assert outcomes.keys() == {A, B}
    assert all(isinstance(failed, Failed) for failed in outcomes.values())
    assert all(call.cancelled() for call in members.calls)


@pytest.mark.parametrize("probe_result", [HAS_LEADER, Failed(grpc.StatusCode.PERMISSION_DENIED)])
def test_read_is_retried_on_a_slow_member_that_answers_the_probe(probe_result: object) -> None:
    """An error response to the probe also shows that the member is running."""
    members, probes = Members(), Members(a=probe_result)

    def begin(endpoint: Endpoint) -> Future[object]:
        members.outcomes = {"a": "late"} if members.calls else {}
        return members.begin(endpoint)

    read = HedgedRead([A], begin, hedge_seconds=0.0, probe=probes.begin, pauses=[0.0])
    assert next(iter(read))[1].result() == "late"
    assert members.called == [A, A]


def test_read_is_not_copied_while_its_member_answers_the_probe(monkeypatch) -> None:
    """On a slow link, the copies of a large response would delay each other."""
    members, now = Members(), [0.0]
    monkeypatch.setattr("kvserver.client.hedged_read.monotonic", lambda: now[0])
    read = HedgedRead(
        [A, B], members.begin, hedge_seconds=1, probe=Members(a=HAS_LEADER).begin, pauses=[10]
    )

    async def take(deadline: float) -> object:
        if read._ended.items:
            return read._ended.items.popleft()
        now[0] = min(deadline, 5)
        if now[0] == 5:
            members.calls[0].set_result("large")
        return None

    monkeypatch.setattr(read._ended, "take", take)
    assert next(iter(read))[1].result() == "large"
    assert members.called == [A]


def test_patient_read_outlasts_a_failed_probe_and_retries_other_members() -> None:
    members, probes = Members(b=Failed()), Members(a=Failed())
    read = HedgedRead([A, B], members.begin, hedge_seconds=0.0, probe=probes.begin, is_patient=True)
    outcomes = iter(read)
    assert next(outcomes)[0] == B
    read.retry(B, 0.0, is_optional=True)
    assert next(outcomes)[0] == B
    read.retry(B, FOREVER, is_optional=True)
    members.calls[0].set_result("late")
    assert [(endpoint, call.result()) for endpoint, call in outcomes] == [(A, "late")]


def test_watch_stays_if_no_other_member_answers_either() -> None:
    """Its probes may only be queued behind its events."""
    with Client([f"127.0.0.1:{port}" for port in (1, 2)]) as client:
        assert not client.transport.has_better_than(client.config.endpoints[0], b"k")


def with_timeout(call) -> object:  # type: ignore[no-untyped-def]
    """Return the result of `call`, failing if it takes longer than WAIT_SECONDS_MAX."""
    found: list[object] = []
    thread = threading.Thread(target=lambda: found.append(call()), daemon=True)
    thread.start()
    thread.join(WAIT_SECONDS_MAX)
    assert found, "the call waited for the frozen member"
    return found[0]


@pytest.fixture(scope="module", params=kinds())
def three(request: pytest.FixtureRequest, tmp_path_factory) -> Iterator[list[ServerProcess]]:
    with running_cluster(request.param, tmp_path_factory.mktemp("three"), size=3) as servers:
        yield servers


class Frozen:
    """Freezes a member with SIGSTOP during a block. Its connections stay open."""

    def __init__(self, server: ServerProcess) -> None:
        assert server.process
        self._pid = server.process.pid

    def __enter__(self) -> None:
        os.kill(self._pid, signal.SIGSTOP)

    def __exit__(self, *_: object) -> None:
        os.kill(self._pid, signal.SIGCONT)


@pytest.mark.parametrize("number", [0, 1, 2])
def test_stopped_member_does_not_delay_reads_or_writes(
    three: list[ServerProcess], number: int
) -> None:
    """Each member is frozen in one of the cases, including the leader."""
    endpoints = tuple(server.client_endpoint for server in three)
    client = Client(ClientConfig(endpoints[number:] + endpoints[:number]))
    get_with_retries(client)  # connected to the one that stops
    with Frozen(three[number]):
        with_timeout(lambda: get_with_retries(client))
        with_timeout(lambda: put_with_retries(client))
        with_timeout(lambda: get_with_retries(client))
    client.close()


def get_with_retries(client: Client) -> object:
    """Retry a read until it succeeds: on a busy machine, an election can outlast a read."""
    while True:
        try:
            return client.read(lambda s: s.kv.Range, GET, 600)
        except CallFailed as error:
            assert error.code in FAILOVER_CODES, error


def put_with_retries(client: Client) -> int:
    """Retry a put until it succeeds, for example after an election, and return its revision."""
    while True:
        try:
            put = rpc_pb2.PutRequest(key=b"/standing", value=b"v")
            return int(client.write(lambda s: s.kv.Put, put, 600).header.revision)
        except CallFailed:
            get_with_retries(client)


def test_watch_moves_away_from_a_stopped_member(three: list[ServerProcess], monkeypatch) -> None:
    monkeypatch.setattr("kvserver.client.watch_stream.IDLE_SECONDS", 0.2)
    endpoints = tuple(server.client_endpoint for server in three)
    client = Client(ClientConfig(endpoints, keepalive_seconds=3600))
    get_with_retries(client)  # there is a leader
    revision = put_with_retries(client)
    watch = ResumableWatch(
        client.transport, rpc_pb2.WatchCreateRequest(key=b"/standing"), start=revision + 1
    )
    items = iter(watch)
    assert isinstance(with_timeout(lambda: next(items)), Progress)
    [serving] = [server for server in three if server.client_endpoint == watch.endpoint]
    with Frozen(serving):
        with_timeout(lambda: get_with_retries(client))  # there is a leader again
        with_timeout(lambda: put_with_retries(client))
        seen = [with_timeout(lambda: next(items))]
        while not isinstance(seen[-1], Events):
            seen.append(with_timeout(lambda: next(items)))
    assert any(isinstance(item, Resuming) for item in seen)
    assert seen[-1].events[0].kv.mod_revision > revision
    watch.close()
    client.close()


def test_busy_stream_leaves_a_member_that_answers_everything_but_reads(
    three: list[ServerProcess], monkeypatch
) -> None:
    """That is how etcd behaves while its disk hangs."""

    async def fail(*_: object) -> None:
        raise client.transport.unavailable()

    monkeypatch.setattr("kvserver.client.watch_stream.IDLE_SECONDS", 0.2)
    with Client(ClientConfig(tuple(server.client_endpoint for server in three))) as client:
        monkeypatch.setattr(client.transport, "send_to", fail)
        stream = WatchStream(
            client.transport, three[0].client_endpoint, seconds=20, probes_idle=True
        )
        with closing(stream), pytest.raises(CallFailed, match="does not answer any more"):
            stream.create(rpc_pb2.WatchCreateRequest(key=b"k"))
            for _ in stream:
                stream.create(rpc_pb2.WatchCreateRequest(key=b"k"))
