"""Compaction (spec/kv.md §9, cases 17 to 19)."""

from __future__ import annotations

import pytest

from kvserver.errors import Compacted, FutureRev
from kvserver.limits import WORK_LIMITS, WorkLimits
from kvserver.storage.mvcc import compaction
from kvserver.storage.mvcc.hash_job import HashJob
from kvserver.storage.mvcc.hash_scan import STEP_BYTES
from kvserver.storage.mvcc.revision import is_tombstone, main_of
from tests.storage.mvcc.fakes import (
    ALL,
    Delete,
    MemoryStore,
    Put,
    Range,
    Txn,
    finish,
    flush,
    keys,
    run_txn,
    txn,
)


@pytest.fixture
def kv_store() -> MemoryStore:
    """A store at revision 7: a was put at 2 and 3 and deleted at 4, b put at 5 and 6, c at 7."""
    kv_store = MemoryStore(5)
    kv_store.put(b"a", b"1")
    kv_store.put(b"a", b"2")
    kv_store.delete(b"a")
    kv_store.put(b"b", b"1")
    kv_store.put(b"b", b"2")
    kv_store.put(b"c", b"1")
    return kv_store


def mains(kv_store: MemoryStore) -> list[str]:
    """Return the main revision of each stored record, with a t for tombstones."""
    return [f"{main_of(key)}{'t' * is_tombstone(key)}" for key in kv_store.records()]


def remove_some(job: compaction.CompactionJob) -> None:
    while not job.step() and not job.last_step.batches:
        pass


def test_compaction_to_a_future_or_compacted_revision_is_rejected(kv_store: MemoryStore) -> None:
    """The compact revision starts at -1 (case 17, Z1)."""
    assert kv_store.store.compact_revision == -1
    with pytest.raises(Compacted):
        kv_store.store.compact(-1)
    kv_store.compact(0)
    for revision in (0, -1):
        with pytest.raises(Compacted):
            kv_store.store.compact(revision)
    with pytest.raises(FutureRev):
        kv_store.store.compact(8)
    assert kv_store.store.revision == 7
    assert mains(kv_store) == ["2", "3", "4t", "5", "6", "7"]


def test_compacting_the_same_revision_twice_is_rejected(kv_store: MemoryStore) -> None:
    # spec/kv.md case 18, Z1
    kv_store.compact(5)
    with pytest.raises(Compacted):
        kv_store.store.compact(5)
    with pytest.raises(FutureRev):
        kv_store.store.compact(100)
    kv_store.compact(7)


def test_reads_fail_only_below_the_compact_revision(kv_store: MemoryStore) -> None:
    """Reads fail at once, before any record is removed (case 19, Z2)."""
    job = kv_store.store.compact(5)
    for _ in range(2):
        assert keys(kv_store.all(revision=5)) == [b"b"]
        for revision in (4, 1):
            with pytest.raises(Compacted):
                kv_store.all(revision=revision)
        assert keys(kv_store.all(revision=-3)) == [b"b", b"c"]
        with pytest.raises(Compacted):
            run_txn(kv_store.store, txn(Range(**ALL, revision=-3)))
        finish(job)


@pytest.mark.parametrize(
    ("revision", "left"),
    [
        (2, ["2", "3", "4t", "5", "6", "7"]),
        (3, ["3", "4t", "5", "6", "7"]),
        (4, ["4t", "5", "6", "7"]),
        (5, ["5", "6", "7"]),
        (6, ["6", "7"]),
        (7, ["6", "7"]),
    ],
)
def test_compaction_keeps_the_records_that_reads_may_need(
    kv_store: MemoryStore, revision: int, left: list[str]
) -> None:
    """Newer records, the newest of each live key, and tombstones at the compact revision stay
    (Z3)."""
    kv_store.compact(revision)
    assert mains(kv_store) == left


def test_tombstone_at_the_compact_revision_is_removed_by_the_next_compaction(
    kv_store: MemoryStore,
) -> None:
    """Until the next compaction, a watcher that starts there sees it (Z3; spec/watch.md D5)."""
    kv_store.compact(4)
    assert [e.is_delete for e in kv_store.store.events_from(4, 0, 4, 10)] == [True]
    assert kv_store.store.kv_at(b"a", 4) is None
    kv_store.compact(5)
    assert kv_store.store.events_from(4, 0, 4, 10) == []
    assert mains(kv_store) == ["5", "6", "7"]


def test_compaction_removes_the_history_of_keys_deleted_before_the_compact_revision(
    kv_store: MemoryStore,
) -> None:
    # spec/kv.md Z3, M5
    kv_store.put(b"a", b"3")
    kv_store.put(b"a", b"4")
    kv_store.compact(8)
    assert mains(kv_store) == ["6", "7", "8", "9"]
    assert kv_store.range(b"a", revision=8).kvs[0].create_revision == 8
    kv_store.compact(9)
    (a,) = kv_store.range(b"a").kvs
    assert (a.create_revision, a.mod_revision, a.version) == (8, 9, 2)
    kv_store.put(b"a")
    (a,) = kv_store.range(b"a").kvs
    assert (a.create_revision, a.mod_revision, a.version) == (8, 10, 3)


def test_compaction_removes_a_key_put_and_deleted_in_one_revision(kv_store: MemoryStore) -> None:
    run_txn(kv_store.store, txn(txn(Put(key=b"x")), txn(*[])))
    run_txn(kv_store.store, _put_then_delete(b"x"))
    kv_store.compact(9)
    assert mains(kv_store) == ["6", "7", "9t"]
    kv_store.put(b"y")
    kv_store.compact(10)
    assert mains(kv_store) == ["6", "7", "10"]


def test_compacting_everything_keeps_the_current_revision(kv_store: MemoryStore) -> None:
    # spec/kv.md Z5
    kv_store.delete(**ALL)
    kv_store.compact(8)
    kv_store.put(b"z")
    kv_store.delete(b"z")
    kv_store.compact(10)
    assert mains(kv_store) == ["10t"]
    assert kv_store.reopen() is None
    assert (kv_store.store.revision, kv_store.store.compact_revision) == (10, 10)
    assert kv_store.all().count == 0
    assert kv_store.put(b"z").header.revision == 11


def test_unfinished_compaction_is_repeated_after_a_restart(kv_store: MemoryStore) -> None:
    """The process is killed after each step of the removal (Z5)."""
    kv_store.store.compact(6)
    stored = []
    while job := kv_store.reopen(WorkLimits(compaction_step_records=1)):
        assert (kv_store.store.compact_revision, kv_store.store.revision) == (6, 7)
        remove_some(job)
        stored.append(len(kv_store.records()))
    assert stored == [5, 4, 3, 2, 2]
    assert mains(kv_store) == ["6", "7"]
    assert kv_store.store.compact_revision == 6


def test_store_restored_after_a_crash_lacks_an_unflushed_compaction(kv_store: MemoryStore) -> None:
    """The log replays the compaction, like every other entry since the last flush."""
    flush(kv_store.backend)
    kv_store.store.compact(6)
    kv_store.backend = kv_store.backend.after_crash()
    kv_store.store.backend = kv_store.store.compactions.backend = kv_store.backend
    assert kv_store.store.restore() is None
    assert kv_store.store.compact_revision == -1
    assert mains(kv_store) == ["2", "3", "4t", "5", "6", "7"]


def test_compactions_run_in_the_order_they_were_requested(kv_store: MemoryStore) -> None:
    first = kv_store.store.compact(4)
    second = kv_store.store.compact(6)
    finish(second)
    assert first.is_finished
    assert first.step()
    assert mains(kv_store) == ["6", "7"]
    assert kv_store.reopen() is None


def test_writes_during_a_compaction_are_kept(kv_store: MemoryStore) -> None:
    """The job examines each key in the state that it has when the job reaches it."""
    job = kv_store.store.compact(7)
    job.step()
    kv_store.put(b"c", b"2")
    kv_store.delete(b"b")
    finish(job)
    assert mains(kv_store) == ["6", "7", "8", "9t"]
    assert keys(kv_store.all(revision=7)) == [b"b", b"c"]
    kv_store.compact(9)
    assert mains(kv_store) == ["8", "9t"]


@pytest.mark.integration
def test_compaction_removes_records_in_batches() -> None:
    kv_store = MemoryStore()
    for _ in range(3):
        for number in range(1500):
            kv_store.put(b"k%04d" % number)
    job = kv_store.store.compact(kv_store.store.revision)
    left = []
    while not job.step():
        left.append(len(kv_store.records()))
    assert set(left) == {4500, 3500, 2500, 1500}
    assert len(kv_store.records()) == 1500
    assert kv_store.store.compactions.removed_records == 3000
    assert kv_store.all().count == 1500


def test_compaction_job_ends_when_a_snapshot_replaces_the_store(kv_store: MemoryStore) -> None:
    # spec/watch.md M4
    job = kv_store.store.compact(6)
    flush(kv_store.backend)
    again = kv_store.store.restore()
    assert job.step()
    assert again is not None
    finish(again)
    assert mains(kv_store) == ["6", "7"]


def _put_then_delete(key: bytes) -> Txn:
    return txn(txn(Put(key=key)), txn(Delete(key=key)))


def test_key_recreated_while_a_compaction_removes_it_is_kept(kv_store: MemoryStore) -> None:
    """Only the put that recreated the key remains, so the next compaction has nothing to do."""
    job = kv_store.store.compact(7)
    kv_store.put(b"a", b"3")
    finish(job)
    assert mains(kv_store) == ["6", "7", "8"]
    kv_store.compact(8)
    assert mains(kv_store) == ["6", "7", "8"]
    (a, *_) = kv_store.all().kvs
    assert (a.create_revision, a.version) == (8, 1)


def frequently_written(limits: WorkLimits = WORK_LIMITS) -> MemoryStore:
    """Two keys with 50 puts each. The first is deleted."""
    kv_store = MemoryStore(limits=limits)
    for _ in range(50):
        kv_store.put(b"a")
        kv_store.put(b"b")
    kv_store.delete(b"a")
    kv_store.put(b"c")
    return kv_store


def test_long_history_is_removed_in_batches() -> None:
    """The hash, which needs all removable revisions first, doesn't depend on the batches."""
    at_once = frequently_written()
    kv_store = frequently_written(WorkLimits(compaction_step_records=7))
    for candidate in (at_once, kv_store):
        finish(candidate.store.compact(3))
    finish(at_once.store.compact(103))
    kv_store.store.compactions.batch_revisions = 7
    job = kv_store.store.compact(103)
    while not job.is_finished:
        before = len(kv_store.records())
        job.step()
        assert before - len(kv_store.records()) <= 7
    assert kv_store.records() == at_once.records()
    assert kv_store.store.compactions.hashes == at_once.store.compactions.hashes


@pytest.mark.integration
def test_restart_in_the_middle_of_a_compaction_changes_neither_keys_nor_hash() -> None:
    kv_store = frequently_written()
    kv_store.store.compact(103)
    expected = kv_store.all(), kv_store.hash_kv()
    while job := kv_store.reopen(WorkLimits(compaction_step_records=1)):
        assert (kv_store.all(), kv_store.hash_kv()) == expected
        remove_some(job)
    assert mains(kv_store) == ["101", "103"]


def test_compaction_removes_records_in_revision_order() -> None:
    kv_store = frequently_written()
    kv_store.store.compactions.batch_revisions = 10
    before = kv_store.records()
    remove_some(kv_store.store.compact(103))
    assert kv_store.records() == before[10:]


def test_compaction_waits_while_the_hash_of_a_later_revision_is_being_computed(
    kv_store: MemoryStore,
) -> None:
    expected = kv_store.hash_kv()
    hashing = HashJob(kv_store.store, 0)
    job = kv_store.store.compact(6)
    for _ in range(10):
        job.step()
    finish(hashing)
    assert hashing.hash == expected
    del hashing
    finish(job)
    assert mains(kv_store) == ["6", "7"]


def test_compaction_step_ends_after_a_few_large_records() -> None:
    kv_store = MemoryStore()
    for _ in range(9):
        kv_store.put(b"a", bytes(STEP_BYTES // 2))
    job = kv_store.store.compact(10)
    remove_some(job)
    assert len(kv_store.records()) == 7
    finish(job)
    assert mains(kv_store) == ["10"]
