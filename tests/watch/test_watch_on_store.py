"""Tests of the hub with the real store as its history."""

from __future__ import annotations

import pytest

from kvserver.lease.lessor import Lessor
from kvserver.proto import kv_pb2, rpc_pb2
from kvserver.storage.mvcc.store import Store
from kvserver.watch.stream import WatchStream
from tests.storage.mvcc.fakes import run_txn
from tests.support.storage.memory_backend import MemoryBackend
from tests.watch.fakes import FakeSink, new_hub


class WatchedStore:
    def __init__(self) -> None:
        self.lessor = Lessor(ttl_min=2)
        self.store = Store(MemoryBackend(), self.lessor)
        self.hub = new_hub(self.store)
        self.sink = FakeSink()
        self.stream = WatchStream(self.hub, self.sink)

    def notify_hub(self) -> None:
        events = self.store.take_events()
        if events:
            self.hub.notify(events[0].main, events)

    def put(self, key: bytes, value: bytes = b"v", lease: int = 0) -> None:
        self.store.put(rpc_pb2.PutRequest(key=key, value=value, lease=lease))
        self.notify_hub()

    def delete(self, key: bytes, end: bytes = b"") -> None:
        self.store.delete_range(rpc_pb2.DeleteRangeRequest(key=key, range_end=end))
        self.notify_hub()

    def compact(self, revision: int) -> None:
        job = self.store.compact(revision)
        while not job.step():
            pass

    def watch(self, key: bytes, end: bytes = b"", start: int = 0) -> list[kv_pb2.Event]:
        """All events of a new watch with prev_kv, until it has caught up."""
        request = rpc_pb2.WatchCreateRequest(
            key=key, range_end=end, start_revision=start, prev_kv=True
        )
        self.stream.request(rpc_pb2.WatchRequest(create_request=request))
        return self.events()

    def events(self) -> list[kv_pb2.Event]:
        while self.hub.step():
            pass
        return [event for response in self.sink.read() for event in response.events]


@pytest.fixture
def watched() -> WatchedStore:
    return WatchedStore()


def test_replayed_events_equal_the_events_that_live_watchers_received(
    watched: WatchedStore,
) -> None:  # V1-V4, N1
    assert watched.watch(b"", b"\x00") == []
    watched.lessor.grant(5, 60, 0.0)
    watched.put(b"a")
    watched.put(b"b", lease=5)
    watched.put(b"a", b"2")
    watched.delete(b"a", b"c")
    watched.delete(b"nothing")
    txn = rpc_pb2.TxnRequest()
    for key in (b"f2", b"f1"):
        txn.success.add().request_put.key = key
    txn.success.add().request_delete_range.key = b"none"
    run_txn(watched.store, txn)
    watched.notify_hub()
    live = watched.events()
    assert [e.kv.mod_revision for e in live] == [2, 3, 4, 5, 5, 6, 6]
    assert [e.kv.key for e in live] == [b"a", b"b", b"a", b"a", b"b", b"f2", b"f1"]
    assert [e.prev_kv.mod_revision for e in live] == [0, 0, 2, 4, 3, 0, 0]
    assert live[4].prev_kv.lease == 5
    assert watched.watch(b"", b"\x00", start=1) == live


def test_lease_revocation_sends_delete_events(
    watched: WatchedStore,
) -> None:  # cases 30, 31; spec/lease.md case 14
    watched.lessor.grant(100, 60, 0.0)
    for key in (b"zz", b"b", b"z"):
        watched.put(key, lease=100)
    watched.watch(b"", b"\x00")
    watched.store.lease_revoke_keys(watched.lessor.revoke(100))
    watched.notify_hub()
    events = watched.events()
    assert [(e.type, e.kv.key, e.prev_kv.lease) for e in events] == [
        (kv_pb2.Event.DELETE, key, 100) for key in (b"b", b"z", b"zz")
    ]
    assert events[0].kv == kv_pb2.KeyValue(key=b"b", mod_revision=5)


@pytest.mark.integration
def test_replay_of_many_revisions_is_complete(watched: WatchedStore) -> None:  # case 20
    for number in range(2500):
        watched.put(b"k%d" % (number % 7), b"%d" % number)
    assert [e.kv.mod_revision for e in watched.watch(b"", b"\x00", start=1)] == list(range(2, 2502))


def test_watch_can_start_at_the_compact_revision_of_the_store(
    watched: WatchedStore,
) -> None:  # cases 14, 17, N2, D5
    for _ in range(3):
        watched.put(b"h")
    watched.delete(b"h")
    watched.put(b"x")
    watched.compact(3)
    events = watched.watch(b"h", start=3)
    assert [e.kv.mod_revision for e in events] == [3, 4, 5]
    assert [e.prev_kv.mod_revision for e in events] == [0, 3, 4]
    watched.compact(5)
    (tombstone,) = watched.watch(b"h", start=5)
    assert (tombstone.type, tombstone.kv.mod_revision) == (kv_pb2.Event.DELETE, 5)
    assert [e.kv.key for e in watched.watch(b"", b"\x00", start=5)] == [b"h", b"x"]


def test_key_changed_twice_in_one_revision_is_replayed_as_two_events(
    watched: WatchedStore,
) -> None:  # case 37, N3
    watched.put(b"tmp", b"old")
    watched.watch(b"tmp")
    txn = rpc_pb2.TxnRequest()
    inner = txn.success.add().request_txn
    inner.success.add().request_put.key = b"tmp"
    other = txn.success.add().request_txn
    other.success.add().request_delete_range.key = b"tmp"
    run_txn(watched.store, txn)
    watched.notify_hub()
    events = watched.events()
    assert [e.type for e in events] == [kv_pb2.Event.PUT, kv_pb2.Event.DELETE]
    assert [e.prev_kv.value for e in events] == [b"old", b"old"]
