"""Rebuilding the store from its records (spec/kv.md Z5, lease.md M2, P4)."""

from __future__ import annotations

from typing import Any

import pytest

from tests.storage.mvcc.fakes import ALL, MemoryStore, Put, finish, keys, run_txn, txn


def everything(kv_store: MemoryStore) -> list[Any]:
    """Everything that a client can read at every available revision."""
    store = kv_store.store
    first = max(store.compact_revision, 1)
    readable = range(first, store.revision + 1)
    return [
        store.revision,
        store.compact_revision,
        store.live_keys,
        kv_store.leases.keys,
        [kv_store.all(revision=revision) for revision in readable],
        [kv_store.hash_kv(revision) for revision in range(first + 1, store.revision + 1)],
        store.events_from(first, 0, store.revision, 1000),
    ]


def test_new_store_is_empty() -> None:
    # spec/kv.md M2
    kv_store = MemoryStore()
    assert kv_store.reopen() is None
    assert (kv_store.store.revision, kv_store.store.compact_revision) == (1, -1)


def test_restored_store_equals_the_original() -> None:
    kv_store = MemoryStore(5, 7)
    kv_store.put(b"once", b"1")
    kv_store.put(b"twice", b"1", lease=5)
    kv_store.put(b"twice", b"2", lease=7)
    kv_store.put(b"gone", lease=5)
    kv_store.delete(b"gone")
    kv_store.put(b"again")
    kv_store.delete(b"again")
    kv_store.put(b"again", b"x" * 300, lease=5)
    kv_store.put(b"freed", lease=5)
    kv_store.put(b"freed")
    run_txn(kv_store.store, txn(*(Put(key=b"t%d" % number) for number in range(3))))
    kv_store.store.take_events()
    before = everything(kv_store)
    assert kv_store.reopen() is None
    assert everything(kv_store) == before
    assert kv_store.leases.keys == {5: {b"again"}, 7: {b"twice"}}
    assert kv_store.store.take_events() == []


def test_key_versions_and_create_revisions_continue_correctly_after_a_restart() -> None:
    """This holds even if the key's first put has been compacted (M4)."""
    kv_store = MemoryStore()
    for _ in range(3):
        kv_store.put(b"a")
    kv_store.put(b"b")
    kv_store.compact(4)
    before = everything(kv_store)
    kv_store.reopen()
    assert everything(kv_store) == before
    kv_store.put(b"a")
    kv_store.put(b"b")
    a, b = kv_store.all().kvs
    assert (a.create_revision, a.mod_revision, a.version) == (2, 6, 4)
    assert (b.create_revision, b.mod_revision, b.version) == (5, 7, 2)


def test_tombstone_without_its_puts_survives_a_restart_until_the_next_compaction() -> None:
    """A tombstone kept at the compact revision is removed by the next compaction, also after a
    restart (Z3)."""
    kv_store = MemoryStore()
    kv_store.put(b"a")
    kv_store.delete(b"a")
    kv_store.compact(3)
    kv_store.reopen()
    assert kv_store.all().count == 0
    assert len(kv_store.records()) == 1
    kv_store.put(b"b")
    kv_store.compact(4)
    assert len(kv_store.records()) == 1
    assert keys(kv_store.all()) == [b"b"]


def test_count_at_a_revision_before_a_restart_is_correct() -> None:
    """Earlier creations and deletions aren't remembered, so the keys are counted one by one."""
    kv_store = MemoryStore()
    for number in range(10):
        kv_store.put(b"k%d" % number)
    kv_store.delete(b"k3")
    kv_store.reopen()
    kv_store.put(b"k3")
    assert kv_store.all(revision=11, limit=2).count == 10
    assert kv_store.all(revision=12, limit=2).count == 9
    assert kv_store.range(**ALL, revision=5, count_only=True).count == 4


def test_restore_does_not_attach_a_key_to_a_lease_that_no_longer_exists() -> None:
    """Such a key shouldn't exist, but it must not keep the member from starting."""
    kv_store = MemoryStore(5)
    kv_store.put(b"a", lease=5)
    kv_store.leases.keys.clear()
    kv_store.reopen()
    assert kv_store.range(b"a").kvs[0].lease == 5


def test_long_keys_are_restored() -> None:
    # The keys' lengths take two bytes.
    kv_store = MemoryStore()
    kv_store.put(b"k" * 200, b"v")
    kv_store.put(b"k" * 20_000, b"v")
    kv_store.reopen()
    assert [len(key) for key in keys(kv_store.all())] == [200, 20_000]
    assert [len(kv.key) for kv in kv_store.all(keys_only=True).kvs] == [200, 20_000]


@pytest.mark.parametrize("is_finished", [True, False])
def test_current_revision_is_restored_even_if_all_records_are_compacted(is_finished: bool) -> None:
    """Older etcd releases also drop the tombstone at the compact revision, and their data must be
    restorable (Z5)."""
    kv_store = MemoryStore()
    kv_store.put(b"a")
    kv_store.delete(b"a")
    job = kv_store.store.compact(3)
    if is_finished:
        finish(job)
    kv_store.backend.remove_revisions(kv_store.records())
    kv_store.reopen()
    assert (kv_store.store.revision, kv_store.store.compact_revision) == (3, 3)
    assert kv_store.put(b"a").header.revision == 4
