"""Past revisions for watchers (spec/watch.md §2, §3, D5)."""

from __future__ import annotations

import pytest

from kvserver.proto import kv_pb2
from tests.storage.mvcc.fakes import ALL, Delete, MemoryStore, Put, run_txn, txn


@pytest.fixture
def kv_store() -> MemoryStore:
    """A store with revisions 2 (a), 3 (a), 4 (x, y, a deleted), 5 (b) and 6 (b, x, y deleted)."""
    kv_store = MemoryStore(5)
    kv_store.put(b"a", b"1", lease=5)
    kv_store.put(b"a", b"2")
    run_txn(kv_store.store, txn(Put(key=b"y"), Put(key=b"x"), Delete(key=b"a")))
    kv_store.put(b"b")
    kv_store.delete(**ALL)
    return kv_store


def test_events_read_from_history_equal_the_events_sent_to_watchers(kv_store: MemoryStore) -> None:
    """Replayed events equal the live ones (V1 to V3)."""
    assert kv_store.store.events_from(1, 0, 6, 100) == kv_store.store.take_events()


@pytest.mark.parametrize(
    ("first", "last", "limit", "expected"),
    [
        ((1, 0), 6, 2, [(2, 0), (3, 0)]),
        ((4, 0), 4, 9, [(4, 0), (4, 1), (4, 2)]),
        ((4, 2), 6, 3, [(4, 2), (5, 0), (6, 0)]),
        ((6, 3), 99, 9, []),
        ((6, 0), 5, 9, []),
    ],
)
def test_reading_the_history_can_start_in_the_middle_of_a_revision(
    kv_store: MemoryStore,
    first: tuple[int, int],
    last: int,
    limit: int,
    expected: list[tuple[int, int]],
) -> None:
    assert [(e.main, e.sub) for e in kv_store.store.events_from(*first, last, limit)] == expected


def test_delete_event_contains_the_key_and_the_revision(kv_store: MemoryStore) -> None:
    """Deletion event has key and revision (spec/watch.md V2)."""
    (deleted,) = kv_store.store.events_from(4, 2, 4, 1)
    assert deleted.is_delete
    assert kv_pb2.KeyValue.FromString(deleted.kv) == kv_pb2.KeyValue(key=b"a", mod_revision=4)


def test_key_lookup_at_a_past_revision_returns_the_value_at_that_revision(
    kv_store: MemoryStore,
) -> None:
    # spec/watch.md N1
    kv = kv_pb2.KeyValue.FromString(kv_store.store.kv_at(b"a", 3) or b"")
    assert (kv.value, kv.version, kv.mod_revision) == (b"2", 2, 3)
    assert kv_store.store.kv_at(b"a", 1) is None
    assert kv_store.store.kv_at(b"a", 4) is None
    assert kv_store.store.kv_at(b"never", 4) is None
    first = kv_store.store.kv_at(b"a", 2)
    assert first is not None
    assert kv_pb2.KeyValue.FromString(first).lease == 5
