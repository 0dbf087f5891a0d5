"""Put, DeleteRange and lease bindings (spec/kv.md §6, §7, §17 cases 2 and 14 to 16)."""

from __future__ import annotations

from typing import Any

import pytest

from kvserver.errors import EmptyKey, KeyNotFound, LeaseNotFound, LeaseProvided, ValueProvided
from kvserver.proto import kv_pb2
from kvserver.storage.mvcc.event import Event
from kvserver.storage.mvcc.validation import check_delete, check_put
from tests.storage.mvcc.fakes import ALL, Delete, MemoryStore, Put, keys


@pytest.fixture
def kv_store() -> MemoryStore:
    return MemoryStore(5, 7)


def test_each_put_increments_the_revision_by_one(kv_store: MemoryStore) -> None:
    # spec/kv.md case 2, M3, M4, P5
    assert kv_store.put(b"a", b"1").header.revision == 2
    response = kv_store.put(b"a", b"2", prev_kv=True)
    assert response.header.revision == 3
    expected = kv_pb2.KeyValue(key=b"a", create_revision=2, mod_revision=2, version=1, value=b"1")
    assert response.prev_kv == expected
    assert not kv_store.put(b"new", prev_kv=True).HasField("prev_kv")


def test_put_of_an_unchanged_value_still_creates_a_revision(kv_store: MemoryStore) -> None:
    # spec/kv.md M6
    kv_store.put(b"a", b"1")
    kv_store.put(b"a", b"1")
    assert kv_store.store.revision == 3
    assert kv_store.range(b"a").kvs[0].version == 2


def test_deleting_a_missing_key_does_not_change_the_store(kv_store: MemoryStore) -> None:
    # spec/kv.md case 14, M8
    kv_store.put(b"a")
    response = kv_store.delete(b"zzz")
    assert (response.deleted, response.header.revision) == (0, 2)


def test_put_after_a_deletion_resets_the_version_and_create_revision_of_the_key(
    kv_store: MemoryStore,
) -> None:
    # spec/kv.md case 15, M5
    kv_store.put(b"a", b"1")
    response = kv_store.delete(b"a", prev_kv=True)
    assert (response.deleted, response.header.revision) == (1, 3)
    assert [kv.value for kv in response.prev_kvs] == [b"1"]
    assert not kv_store.put(b"a", b"2", prev_kv=True).HasField("prev_kv")
    (kv,) = kv_store.range(b"a").kvs
    assert (kv.create_revision, kv.mod_revision, kv.version) == (4, 4, 1)


def test_range_deletion_deletes_its_keys_in_key_order_in_one_revision(
    kv_store: MemoryStore,
) -> None:
    # spec/kv.md D1, D2, M3
    for key in (b"b", b"a", b"c"):
        kv_store.put(key)
    kv_store.store.take_events()
    response = kv_store.delete(**ALL, prev_kv=True)
    assert [kv.key for kv in response.prev_kvs] == [b"a", b"b", b"c"]
    assert [(e.key, e.main, e.sub) for e in kv_store.store.take_events()] == [
        (b"a", 5, 0),
        (b"b", 5, 1),
        (b"c", 5, 2),
    ]
    assert kv_store.delete(b"c", b"a").deleted == 0


@pytest.mark.parametrize(
    ("fields", "error"),
    [
        ({"key": b""}, EmptyKey),
        ({"key": b"a", "value": b"x", "ignore_value": True}, ValueProvided),
        ({"key": b"a", "lease": 5, "ignore_lease": True}, LeaseProvided),
    ],
)
def test_invalid_put_is_rejected(fields: dict[str, Any], error: type[Exception]) -> None:
    # spec/kv.md case 16, P1
    with pytest.raises(error):
        check_put(Put(**fields))


def test_invalid_delete_is_rejected() -> None:
    # spec/kv.md D1
    with pytest.raises(EmptyKey):
        check_delete(Delete(range_end=b"a"))


def test_put_with_ignore_value_or_ignore_lease_requires_an_existing_key(
    kv_store: MemoryStore,
) -> None:
    """A rejected put writes nothing (case 16, P2 to P4)."""
    with pytest.raises(KeyNotFound):
        kv_store.put(b"nope", ignore_value=True)
    with pytest.raises(KeyNotFound):
        kv_store.put(b"nope", ignore_lease=True)
    with pytest.raises(LeaseNotFound):
        kv_store.put(b"a", lease=6)
    with pytest.raises(LeaseNotFound):
        kv_store.put(b"nope", lease=6, ignore_value=True)
    assert (kv_store.store.revision, kv_store.records(), kv_store.store.take_events()) == (
        1,
        [],
        [],
    )


def test_put_can_keep_the_value_or_the_lease(kv_store: MemoryStore) -> None:
    # spec/kv.md P3
    kv_store.put(b"a", b"1", lease=5)
    kv_store.put(b"a", ignore_value=True, lease=7)
    (kv,) = kv_store.range(b"a").kvs
    assert (kv.value, kv.lease, kv.version) == (b"1", 7, 2)
    kv_store.put(b"a", b"2", ignore_lease=True)
    (kv,) = kv_store.range(b"a").kvs
    assert (kv.value, kv.lease, kv.version) == (b"2", 7, 3)
    kv_store.put(b"a", ignore_value=True, ignore_lease=True)
    (kv,) = kv_store.range(b"a").kvs
    assert (kv.value, kv.lease, kv.version) == (b"2", 7, 4)


def test_key_is_attached_to_the_lease_of_its_newest_put(kv_store: MemoryStore) -> None:
    # spec/kv.md P6, D3
    kv_store.put(b"a", lease=5)
    assert kv_store.leases.keys == {5: {b"a"}, 7: set()}
    kv_store.put(b"a", lease=7)
    assert kv_store.leases.keys == {5: set(), 7: {b"a"}}
    kv_store.put(b"a")
    assert kv_store.leases.keys == {5: set(), 7: set()}
    kv_store.put(b"a", lease=5)
    kv_store.delete(b"a")
    assert kv_store.leases.keys == {5: set(), 7: set()}
    kv_store.put(b"a")
    assert kv_store.range(b"a").kvs[0].lease == 0


def test_negative_lease_id_is_accepted(kv_store: MemoryStore) -> None:
    """Lease IDs are signed 64-bit numbers (spec/lease.md M1)."""
    kv_store.leases.keys[-9] = set()
    kv_store.put(b"a", lease=-9)
    assert kv_store.range(b"a").kvs[0].lease == -9


def test_lease_revocation_deletes_the_keys_in_one_revision(kv_store: MemoryStore) -> None:
    """Revoking a lease without keys creates no revision (spec/lease.md V2)."""
    for key in (b"b", b"a", b"c"):
        kv_store.put(key, lease=5)
    kv_store.store.take_events()
    kv_store.leases.keys.pop(5)
    assert kv_store.store.lease_revoke_keys([b"a", b"b", b"c"]) == 5
    assert [(e.key, e.is_delete) for e in kv_store.store.take_events()] == [
        (b"a", True),
        (b"b", True),
        (b"c", True),
    ]
    assert keys(kv_store.all()) == []
    assert kv_store.store.lease_revoke_keys([]) == 5


def test_puts_and_deletes_produce_events(kv_store: MemoryStore) -> None:
    # spec/watch.md V1, V2
    kv_store.put(b"a", b"1", lease=5)
    kv_store.put(b"a", b"2")
    kv_store.delete(b"a")
    kv_store.put(b"a")
    created, changed, deleted, recreated = kv_store.store.take_events()
    assert created == Event(b"a", created.kv, False, True, 2, 0)
    assert kv_pb2.KeyValue.FromString(created.kv) == kv_pb2.KeyValue(
        key=b"a", create_revision=2, mod_revision=2, version=1, value=b"1", lease=5
    )
    assert (changed.is_create, changed.is_delete) == (False, False)
    assert kv_pb2.KeyValue.FromString(deleted.kv) == kv_pb2.KeyValue(key=b"a", mod_revision=4)
    assert (deleted.is_create, deleted.is_delete) == (False, True)
    assert recreated.is_create
    assert kv_store.store.take_events() == []


def test_records_are_stored_in_etcds_format(kv_store: MemoryStore) -> None:
    # spec/kv.md X1, M7
    kv_store.put(b"a", b"1", lease=5)
    kv_store.delete(b"a")
    pairs = [pair for pairs in kv_store.backend.scan_all() for pair in pairs]
    first = kv_pb2.KeyValue(
        key=b"a", create_revision=2, mod_revision=2, version=1, value=b"1", lease=5
    )
    assert pairs == [
        (b"\0\0\0\0\0\0\0\x02_\0\0\0\0\0\0\0\0", first.SerializeToString()),
        (b"\0\0\0\0\0\0\0\x03_\0\0\0\0\0\0\0\0t", kv_pb2.KeyValue(key=b"a").SerializeToString()),
    ]


def test_store_counts_its_operations_for_the_metrics(kv_store: MemoryStore) -> None:
    kv_store.put(b"a")
    kv_store.put(b"b")
    kv_store.delete(**ALL)
    kv_store.range(b"a")
    kv_store.all()
    kv_store.txn()
    counters = kv_store.store.counters
    assert (counters.puts, counters.deletes, counters.ranges, counters.txns) == (2, 2, 2, 1)


def test_revision_can_have_more_than_255_changes(kv_store: MemoryStore) -> None:
    for number in range(300):
        kv_store.put(b"k%03d" % number)
    kv_store.delete(**ALL)
    assert len(kv_store.records()) == 600
    assert len(kv_store.store.events_from(302, 0, 302, 1000)) == 300


def test_deletion_of_a_few_large_keys_does_not_copy_them(kv_store: MemoryStore) -> None:
    store = kv_store.store
    for number in range(3):
        kv_store.put(b"%d" % number * 100_000)
    store.take_events()
    store.delete_range(Delete(**ALL))
    assert store.take_long_deletes() and not store.take_events()
    assert not kv_store.all().count
