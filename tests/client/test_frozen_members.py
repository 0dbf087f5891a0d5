"""Reads, writes and watches while a member is frozen."""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Iterator

import pytest

from kvserver.client import CallFailed, Client, ClientConfig
from kvserver.client.errors import FAILOVER_CODES
from kvserver.client.resumable_watch import Events, Progress, ResumableWatch, Resuming
from kvserver.proto import rpc_pb2
from tests.support.members.clusters import running_cluster
from tests.support.members.servers import ServerProcess, freeze, kinds

GET = rpc_pb2.RangeRequest(key=b"k")
WAIT_SECONDS_MAX = 120.0
"""A timeout that only a hanging test reaches."""


pytestmark = pytest.mark.integration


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
        freeze(self._pid)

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
