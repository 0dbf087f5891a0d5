"""Past revisions for watchers (spec/watch.md §2, §3, D5)."""

from __future__ import annotations

import pytest

from kvserver.proto import kv_pb2
from kvserver.storage.mvcc.txn import run_txn
from tests.storage.mvcc.rig import ALL, Delete, Put, Rig, txn


@pytest.fixture
def rig() -> Rig:
    """Revisions 2 (a), 3 (a), 4 (x, y, a deleted), 5 (b), 6 (all deleted: b, x, y)."""
    rig = Rig(5)
    rig.put(b"a", b"1", lease=5)
    rig.put(b"a", b"2")
    run_txn(rig.store, txn(Put(key=b"y"), Put(key=b"x"), Delete(key=b"a")))
    rig.put(b"b")
    rig.delete(**ALL)
    return rig


def test_history_equals_the_events_of_watchers(rig: Rig) -> None:
    """V1 to V3: replayed events equal the live ones."""
    assert rig.store.events_from(1, 0, 6, 100) == rig.store.take_events()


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
def test_history_can_be_read_from_within_a_revision(
    rig: Rig, first: tuple[int, int], last: int, limit: int, expected: list[tuple[int, int]]
) -> None:
    assert [(e.main, e.sub) for e in rig.store.events_from(*first, last, limit)] == expected


def test_deletion_event_has_key_and_revision(rig: Rig) -> None:
    """Deletion event has key and revision (spec/watch.md V2)."""
    (deleted,) = rig.store.events_from(4, 2, 4, 1)
    assert deleted.is_delete
    assert kv_pb2.KeyValue.FromString(deleted.kv) == kv_pb2.KeyValue(key=b"a", mod_revision=4)


def test_previous_value_is_that_of_one_revision_earlier(rig: Rig) -> None:
    """Previous value is that of one revision earlier (spec/watch.md N1)."""
    kv = kv_pb2.KeyValue.FromString(rig.store.kv_at(b"a", 3) or b"")
    assert (kv.value, kv.version, kv.mod_revision) == (b"2", 2, 3)
    assert rig.store.kv_at(b"a", 1) is None
    assert rig.store.kv_at(b"a", 4) is None
    assert rig.store.kv_at(b"never", 4) is None
    first = rig.store.kv_at(b"a", 2)
    assert first is not None
    assert kv_pb2.KeyValue.FromString(first).lease == 5
