"""HashKV (spec/kv.md §11, cases 40 to 42): the numbers are those of a real etcd."""

from __future__ import annotations

import pytest
from google_crc32c import extend as extend_crc

from kvserver.errors import Compacted, FutureRev
from kvserver.limits import WorkLimits
from kvserver.proto import rpc_pb2
from kvserver.storage.mvcc.hash_job import HashJob, frozen_hash
from kvserver.storage.mvcc.hash_scan import KVHash
from tests.storage.mvcc.fakes import ALL, Delete, MemoryStore, Put, finish, flush, run_txn, txn

LEASE = 0x1234
BARE = 1084519789
"""The hash of the word `key`."""


@pytest.fixture(params=[1, 2, 1000], ids=lambda n: f"steps-of-{n}")
def kv_store(request: pytest.FixtureRequest) -> MemoryStore:
    """A store with the history of case 40."""
    limits = WorkLimits(hash_step_records=request.param, compaction_step_records=request.param)
    kv_store = MemoryStore(LEASE, limits=limits)
    kv_store.put(b"a", b"1")
    kv_store.put(b"a", b"2", lease=LEASE)
    run_txn(kv_store.store, txn(Put(key=b"b", value=b"x"), Put(key=b"c"), Delete(key=b"a")))
    kv_store.put(b"a", b"3")
    kv_store.delete(b"b")
    return kv_store


def test_hash_at_every_revision_equals_the_hash_that_etcd_computes(kv_store: MemoryStore) -> None:
    # spec/kv.md case 40
    hashes = [kv_store.hash_kv(revision) for revision in range(1, 7)]
    assert [h.hash for h in hashes] == [
        1084519789,
        2587454935,
        2579241511,
        25571319,
        2906475940,
        3315916414,
    ]
    assert {h.compact_revision for h in hashes} == {-1}


def test_hash_after_a_compaction_equals_the_hash_that_etcd_computes(kv_store: MemoryStore) -> None:
    # spec/kv.md case 41
    kv_store.compact(4)
    assert [kv_store.hash_kv(revision) for revision in (5, 6)] == [
        KVHash(1510754281, 4, 5),
        KVHash(1499988417, 4, 6),
    ]


def test_hash_of_a_store_whose_keys_were_all_deleted_is_unchanged_by_a_restart(
    kv_store: MemoryStore,
) -> None:
    """The hash of an empty store, also after a restart (spec/kv.md case 42)."""
    kv_store.compact(4)
    kv_store.compact(6)
    assert kv_store.hash_kv(0).hash == 2062651116
    kv_store.delete(**ALL)
    assert kv_store.hash_kv(0).hash == 3188181014
    kv_store.compact(7)
    assert kv_store.hash_kv(0).hash == BARE
    kv_store.reopen()
    assert kv_store.hash_kv(0).hash == BARE
    assert kv_store.all().header.revision == 7


def test_hash_of_a_compacted_or_future_revision_is_rejected(kv_store: MemoryStore) -> None:
    # spec/kv.md X3
    kv_store.compact(4)
    with pytest.raises(FutureRev):
        HashJob(kv_store.store, 7)
    with pytest.raises(Compacted):
        HashJob(kv_store.store, 3)
    assert kv_store.hash_kv(-5).hash == BARE == extend_crc(0, b"key")


def test_hash_at_the_compact_revision_is_available_after_a_restart(kv_store: MemoryStore) -> None:
    """The request is allowed (X3). The stored hash is lost in the restart, so it is computed
    again."""
    kv_store.compact(5)
    kv_store.reopen()
    assert kv_store.hash_kv(5).compact_revision == 5


def test_hash_at_a_past_compact_revision_is_still_available_after_later_compactions(
    kv_store: MemoryStore,
) -> None:
    """The hash is stored with the previous compact revision, and only found by its exact revision
    (X5)."""
    at_4, at_6 = kv_store.hash_kv(4), kv_store.hash_kv(6)
    kv_store.compact(4)
    assert kv_store.hash_kv(4) == at_4 == KVHash(25571319, -1, 4)
    between = kv_store.hash_kv(6)
    assert between.hash != at_6.hash
    kv_store.compact(6)
    assert kv_store.hash_kv(6) == between
    assert kv_store.hash_kv(4) == at_4
    assert kv_store.hash_kv(0) == KVHash(2062651116, 6, 6)


def test_store_keeps_the_hashes_of_only_the_last_ten_compactions() -> None:
    # spec/kv.md X5
    kv_store = MemoryStore()
    for _ in range(12):
        kv_store.put(b"a")
        kv_store.compact(kv_store.store.revision)
    with pytest.raises(Compacted):
        kv_store.hash_kv(3)
    assert kv_store.hash_kv(4).compact_revision == 3
    assert kv_store.hash_kv(13).compact_revision == 12


def test_interrupted_compaction_records_no_hash(kv_store: MemoryStore) -> None:
    """A compaction that began before the previous one had finished has no hash either (X5)."""
    kv_store.store.compact(3)
    job = kv_store.reopen()
    finish(job)
    assert kv_store.hash_kv(3).compact_revision == 3
    kv_store.store.compact(4)
    finish(kv_store.store.compact(5))
    assert kv_store.hash_kv(4).compact_revision == 3
    assert kv_store.hash_kv(5).compact_revision == 5


def test_hash_does_not_depend_on_the_progress_of_a_compaction(kv_store: MemoryStore) -> None:
    # spec/kv.md X2
    job = kv_store.store.compact(5)
    seen = {kv_store.hash_kv(6)}
    while not job.step():
        seen.add(kv_store.hash_kv(6))
    seen.add(kv_store.hash_kv(6))
    assert len(seen) == 1


def test_hash_of_a_store_with_only_deleted_keys_does_not_change_during_a_compaction(
    kv_store: MemoryStore,
) -> None:
    """Otherwise a leader could report itself as corrupt during a compaction."""
    kv_store.store.compactions.batch_revisions = 1
    for key in (b"a", b"c"):
        kv_store.delete(key)
    job = kv_store.store.compact(7)
    before = kv_store.hash_kv(8)
    while not job.step():
        assert kv_store.hash_kv(8) == before
    assert kv_store.hash_kv(8) == before


def test_hash_in_progress_delays_the_removal_of_compacted_records(kv_store: MemoryStore) -> None:
    """Writes and compactions between the steps don't change the hash."""
    expected = kv_store.hash_kv(6)
    job = HashJob(kv_store.store, 0)
    is_finished = job.step()
    kv_store.delete(**ALL)
    compaction = kv_store.store.compact(7)
    while not is_finished:
        compaction.step()
        is_finished = job.step()
    assert job.hash == expected


def test_hash_response_contains_the_hash_the_compact_revision_and_the_hashed_revision(
    kv_store: MemoryStore,
) -> None:
    # spec/kv.md X4
    kv_store.compact(4)
    revision, body = finish(HashJob(kv_store.store, 5)).result()
    assert (revision, rpc_pb2.HashKVResponse.FromString(body)) == (
        6,
        rpc_pb2.HashKVResponse(hash=1510754281, compact_revision=4, hash_revision=5),
    )
    _, body = finish(HashJob(MemoryStore().store, 0)).result()
    assert rpc_pb2.HashKVResponse.FromString(body) == rpc_pb2.HashKVResponse(
        hash=BARE, compact_revision=-1, hash_revision=1
    )


def test_hash_is_the_crc_of_the_records_whether_flushed_or_not(kv_store: MemoryStore) -> None:
    """The hash is the same whether or not the records have been flushed (X1)."""
    expected = kv_store.hash_kv()
    flush(kv_store.backend)
    assert kv_store.hash_kv() == expected
    pairs = [pair for pairs in kv_store.backend.scan_all() for pair in pairs]
    assert expected.hash == extend_crc(0, b"key" + b"".join(key + record for key, record in pairs))


def test_compaction_at_revision_0_freezes_the_hash_only_for_peers(kv_store: MemoryStore) -> None:
    # spec/kv.md X7
    before = kv_store.hash_kv().hash
    assert frozen_hash(kv_store.store, 0) is None
    finish(kv_store.compact(0))
    assert kv_store.hash_kv() == (before, 0, 6)
    assert frozen_hash(kv_store.store, 6) is None
    kv_store.reopen()
    assert frozen_hash(kv_store.store, 0) == (BARE, -1, 0)


def test_peers_get_the_frozen_hash_after_later_compactions(kv_store: MemoryStore) -> None:
    finish(kv_store.compact(0))
    finish(kv_store.compact(4))
    assert frozen_hash(kv_store.store, 0) == (BARE, -1, 0)
