"""What a `Watch` knows about its place in the history, and how watches share their stream."""

from __future__ import annotations

import math
import shutil
import uuid
from collections.abc import Iterator
from contextlib import closing

import pytest

from kvserver.client import Client, Compacted, Put, Rewound
from kvserver.client.resumable_watch import Events, ResumableWatch, _SharedStream
from kvserver.client.transport import Transport
from kvserver.client.watch_stream import WatchStream
from kvserver.proto import rpc_pb2
from tests.support.members.clusters import running_cluster
from tests.support.members.servers import ServerProcess, kinds, wait_until

pytestmark = pytest.mark.integration

SECONDS_MAX = 60.0
"""A timeout that only a hanging test reaches."""


@pytest.fixture(scope="module", params=kinds())
def server(request, tmp_path_factory) -> Iterator[ServerProcess]:
    with running_cluster(request.param, tmp_path_factory.mktemp("position")) as [member]:
        yield member


@pytest.fixture
def etcd(server: ServerProcess) -> Iterator[Client]:
    with Client(server.client_url, timeout_seconds=SECONDS_MAX) as client:
        yield client


@pytest.fixture
def key() -> str:
    return str(uuid.uuid4())


def test_batch_is_one_revision_and_polling_returns_what_has_arrived(server, connect, key) -> None:
    etcd = connect(server.client_url)
    with etcd.watch(key, prefix=True) as events, etcd.watch(key, prefix=True) as later:
        first = etcd.txn(then=[Put(f"{key}/{n}", "") for n in range(3)]).header.revision
        revisions = [etcd.put(key, "").header.revision for _ in range(5)]
        assert (next(events).kv.mod_revision, events.revision) == (first, first - 1)
        assert (len(events.get_batch()), events.revision) == (2, first)
        etcd.put(f"{key}/last", "")
        assert len(later.get_batch()) == 3
        assert [next(later) for _ in range(6)][-1].kv.key.endswith(b"last")
        wait_until(lambda: events._updates._subscription.position > revisions[-1] + 1, 60, "all")
        assert [events.get(0).kv.mod_revision for _ in revisions] == revisions


def test_quiet_watch_advances_and_survives_a_compaction(etcd: Client, key, monkeypatch) -> None:
    """A watch that waits for a future revision doesn't prevent that."""
    monkeypatch.setattr("kvserver.client.resumable_watch.PROGRESS_SECONDS", 0.1)
    with etcd.watch(key) as events, etcd.watch(key, start_revision=10**9) as future:
        last = [etcd.put(f"{key}-other", "") for _ in range(3)][-1].header.revision
        wait_until(lambda: events.revision == last, SECONDS_MAX, "the watch advances")
        etcd.compact(last)
        events._updates._shared.stream.close()  # as if the connection had failed
        assert etcd.put(key, "").header.revision == events.get(SECONDS_MAX).kv.mod_revision
        assert (future.get(0), future.revision) == (None, 10**9 - 1)


def test_quiet_watch_advances_although_a_new_watch_follows_each_write(etcd: Client, key) -> None:
    with etcd.watch(key) as events:
        shared = events._updates._shared
        wait_until(lambda: shared._by_id, SECONDS_MAX, "the watch is created")
        shared._trusts_progress, shared._tick_at = True, math.inf
        revision = etcd.put(f"{key}-other", "").header.revision
        with etcd.watch(f"{key}-other"):
            wait_until(lambda: events.revision == revision, SECONDS_MAX, "the watch advances")


@pytest.mark.parametrize(
    ("version", "is_safe"),
    [("3.4.23", False), ("3.5.12", False), ("3.5.13", True), ("3.7.0", True)],
)
def test_progress_of_old_releases_is_not_trusted(version: str, is_safe: bool, monkeypatch) -> None:
    async def send_to(*_: object) -> rpc_pb2.StatusResponse:
        return rpc_pb2.StatusResponse(version=version)

    monkeypatch.setattr(Transport, "send_to", send_to)
    assert _SharedStream(Client().transport)._has_safe_progress(None) is is_safe


def test_late_progress_response_skips_no_events_of_a_newer_watch(etcd, key, monkeypatch) -> None:
    """The response to an earlier request arrives between a watch's creation and its past events."""
    real, held = WatchStream.__iter__, []

    def reordered(stream: WatchStream) -> Iterator[rpc_pb2.WatchResponse]:
        for response in real(stream):
            if response.watch_id == -1:
                held.append(response)
                continue
            yield response
            if held and response.created:
                new._subscription.wants_progress = True
                yield held[0]

    monkeypatch.setattr(WatchStream, "__iter__", reordered)
    first = etcd.put(key, "").header.revision
    new = ResumableWatch(etcd.transport, rpc_pb2.WatchCreateRequest(key=key.encode()), start=first)
    with etcd.watch(key) as old, closing(new):
        etcd.put(f"{key}-other", "")  # a member ignores requests before the start of a watch
        wait_until(lambda: old._updates.request_progress() or held, SECONDS_MAX, "a response")
        updates = iter(new)
        assert next(updates).revision == first
        assert isinstance(next(updates), Events)


def test_unread_watch_is_bounded_and_stops_no_other(etcd: Client, key: str, monkeypatch) -> None:
    monkeypatch.setattr("kvserver.client.resumable_watch.UNREAD_BYTES_MAX", 50_000)
    monkeypatch.setattr("kvserver.client.resumable_watch.SLOW_READER_SECONDS", 0.01)
    with etcd.watch(key) as unread, etcd.watch(key) as events:
        for version in range(1, 31):
            etcd.put(key, bytes(10_000))
            assert events.get(SECONDS_MAX).kv.version == version
        assert unread._updates._subscription.unread_bytes < 70_000
        assert [unread.get(SECONDS_MAX).kv.version for _ in range(30)] == list(range(1, 31))


def test_compacted_watch_ends_alone(etcd: Client, key: str) -> None:
    first = etcd.put(key, "1").header.revision
    etcd.compact(etcd.put(key, "2").header.revision)
    with etcd.watch(key) as events, etcd.watch(key, start_revision=first) as old:
        for _ in range(2):
            with pytest.raises(Compacted):
                old.get(SECONDS_MAX)
        assert old.revision == first - 1
        etcd.put(key, "3")
        assert events.get(SECONDS_MAX).kv.value == b"3"


def test_watch_raises_if_the_revision_goes_back(server: ServerProcess, etcd: Client, key) -> None:
    with etcd.watch(key) as events:
        etcd.put(key, "")
        next(events)
        server.kill()
        shutil.rmtree(server.data_dir)
        server.start()
        with pytest.raises(Rewound, match="went back"):
            events.get(SECONDS_MAX)
