"""Compaction (spec/kv.md §9, cases 17 to 19; verification.md "Lessons")."""

from __future__ import annotations

import pytest

from kvserver.errors import Compacted, FutureRev
from kvserver.storage.mvcc import compaction
from kvserver.storage.mvcc.hash_job import HashJob
from kvserver.storage.mvcc.hash_scan import STEP_BYTES
from kvserver.storage.mvcc.revision import is_tombstone, main_of
from kvserver.storage.mvcc.txn import run_txn
from tests.storage.mvcc.rig import ALL, Delete, Put, Range, Rig, Txn, finish, flush, keys, txn


@pytest.fixture
def rig() -> Rig:
    """a put at 2 and 3 and deleted at 4, b at 5 and 6, c at 7: revision 7."""
    rig = Rig(5)
    rig.put(b"a", b"1")
    rig.put(b"a", b"2")
    rig.delete(b"a")
    rig.put(b"b", b"1")
    rig.put(b"b", b"2")
    rig.put(b"c", b"1")
    return rig


def mains(rig: Rig) -> list[str]:
    """The stored records: their revision, with a t for tombstones."""
    return [f"{main_of(key)}{'t' * is_tombstone(key)}" for key in rig.records()]


def remove_some(job: compaction.CompactionJob) -> None:
    while not job.step() and not job.last_step.batches:
        pass


def test_compact_revisions_that_are_refused(rig: Rig) -> None:
    """Case 17, Z1: the compact revision starts at -1."""
    assert rig.store.compact_revision == -1
    with pytest.raises(Compacted):
        rig.store.compact(-1)
    rig.compact(0)
    for revision in (0, -1):
        with pytest.raises(Compacted):
            rig.store.compact(revision)
    with pytest.raises(FutureRev):
        rig.store.compact(8)
    assert rig.store.revision == 7
    assert mains(rig) == ["2", "3", "4t", "5", "6", "7"]


def test_compacting_twice(rig: Rig) -> None:
    """A revision can be compacted once (spec/kv.md case 18, Z1)."""
    rig.compact(5)
    with pytest.raises(Compacted):
        rig.store.compact(5)
    with pytest.raises(FutureRev):
        rig.store.compact(100)
    rig.compact(7)


def test_reads_around_the_compact_revision(rig: Rig) -> None:
    """Case 19, Z2: at once, before anything is removed."""
    job = rig.store.compact(5)
    for _ in range(2):
        assert keys(rig.all(revision=5)) == [b"b"]
        for revision in (4, 1):
            with pytest.raises(Compacted):
                rig.all(revision=revision)
        assert keys(rig.all(revision=-3)) == [b"b", b"c"]
        with pytest.raises(Compacted):
            run_txn(rig.store, txn(Range(**ALL, revision=-3)))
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
def test_compaction_keeps_what_reads_may_need(rig: Rig, revision: int, left: list[str]) -> None:
    """Z3: everything newer, the newest of each live key, and a tombstone at exactly C."""
    rig.compact(revision)
    assert mains(rig) == left


def test_tombstone_at_the_compact_revision_is_removed_by_the_next_compaction(rig: Rig) -> None:
    """Z3; watch.md D5: until then a watcher from there sees it."""
    rig.compact(4)
    assert [e.is_delete for e in rig.store.events_from(4, 0, 4, 10)] == [True]
    assert rig.store.kv_at(b"a", 4) is None
    rig.compact(5)
    assert rig.store.events_from(4, 0, 4, 10) == []
    assert mains(rig) == ["5", "6", "7"]


def test_generations_before_the_compact_revision_are_removed(rig: Rig) -> None:
    """Generations before the compact revision are removed (spec/kv.md Z3, M5)."""
    rig.put(b"a", b"3")
    rig.put(b"a", b"4")
    rig.compact(8)
    assert mains(rig) == ["6", "7", "8", "9"]
    assert rig.range(b"a", revision=8).kvs[0].create_revision == 8
    rig.compact(9)
    (a,) = rig.range(b"a").kvs
    assert (a.create_revision, a.mod_revision, a.version) == (8, 9, 2)
    rig.put(b"a")
    (a,) = rig.range(b"a").kvs
    assert (a.create_revision, a.mod_revision, a.version) == (8, 10, 3)


def test_key_put_and_deleted_in_one_revision_is_removed(rig: Rig) -> None:
    run_txn(rig.store, txn(txn(Put(key=b"x")), txn(*[])))
    run_txn(rig.store, _put_then_delete(b"x"))
    rig.compact(9)
    assert mains(rig) == ["6", "7", "9t"]
    rig.put(b"y")
    rig.compact(10)
    assert mains(rig) == ["6", "7", "10"]


def test_compacting_everything_keeps_the_revision(rig: Rig) -> None:
    """Compacting everything keeps the revision (spec/kv.md Z5)."""
    rig.delete(**ALL)
    rig.compact(8)
    rig.put(b"z")
    rig.delete(b"z")
    rig.compact(10)
    assert mains(rig) == ["10t"]
    assert rig.reopen() is None
    assert (rig.store.revision, rig.store.compact_revision) == (10, 10)
    assert rig.all().count == 0
    assert rig.put(b"z").header.revision == 11


def test_unfinished_compaction_is_repeated_after_a_restart(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Z5; killed after each step of the removal."""
    monkeypatch.setattr(compaction, "COMPACTION_BATCH_REVISIONS", 1)
    rig.store.compact(6)
    stored = []
    while job := rig.reopen():
        assert (rig.store.compact_revision, rig.store.revision) == (6, 7)
        remove_some(job)
        stored.append(len(rig.records()))
    assert stored == [5, 4, 3, 2, 2]
    assert mains(rig) == ["6", "7"]
    assert rig.store.compact_revision == 6


def test_compaction_lost_in_a_crash_is_forgotten(rig: Rig) -> None:
    """It comes again from the log, like every other entry since."""
    flush(rig.backend)
    rig.store.compact(6)
    rig.backend = rig.backend.after_crash()
    rig.store.backend = rig.store.compactions.backend = rig.backend
    assert rig.store.restore() is None
    assert rig.store.compact_revision == -1
    assert mains(rig) == ["2", "3", "4t", "5", "6", "7"]


def test_compactions_run_in_their_order(rig: Rig) -> None:
    first = rig.store.compact(4)
    second = rig.store.compact(6)
    finish(second)
    assert first.is_finished
    assert first.step()
    assert mains(rig) == ["6", "7"]
    assert rig.reopen() is None


def test_writes_during_a_compaction(rig: Rig) -> None:
    """The job looks at the keys as they are when it comes to them."""
    job = rig.store.compact(7)
    job.step()
    rig.put(b"c", b"2")
    rig.delete(b"b")
    finish(job)
    assert mains(rig) == ["6", "7", "8", "9t"]
    assert keys(rig.all(revision=7)) == [b"b", b"c"]
    rig.compact(9)
    assert mains(rig) == ["8", "9t"]


def test_records_are_removed_in_batches() -> None:
    rig = Rig()
    for _ in range(3):
        for number in range(1500):
            rig.put(b"k%04d" % number)
    job = rig.store.compact(rig.store.revision)
    left = []
    while not job.step():
        left.append(len(rig.records()))
    assert set(left) == {4500, 3500, 2500, 1500}
    assert len(rig.records()) == 1500
    assert rig.store.compactions.removed_records == 3000
    assert rig.all().count == 1500


def test_job_of_a_replaced_store_ends(rig: Rig) -> None:
    """A snapshot from the leader replaces the store (watch.md M4)."""
    job = rig.store.compact(6)
    flush(rig.backend)
    again = rig.store.restore()
    assert job.step()
    assert again is not None
    finish(again)
    assert mains(rig) == ["6", "7"]


def _put_then_delete(key: bytes) -> Txn:
    return txn(txn(Put(key=key)), txn(Delete(key=key)))


def test_key_recreated_before_its_removal_is_kept(rig: Rig) -> None:
    """Only one first put is left of it, so the next compaction has nothing to do."""
    job = rig.store.compact(7)
    rig.put(b"a", b"3")
    finish(job)
    assert mains(rig) == ["6", "7", "8"]
    rig.compact(8)
    assert mains(rig) == ["6", "7", "8"]
    (a, *_) = rig.all().kvs
    assert (a.create_revision, a.version) == (8, 1)


def frequently_written() -> Rig:
    """Two keys with 50 puts each. The first is deleted."""
    rig = Rig()
    for _ in range(50):
        rig.put(b"a")
        rig.put(b"b")
    rig.delete(b"a")
    rig.put(b"c")
    return rig


def test_long_history_is_removed_in_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    """The hash, which needs all removable revisions first, doesn't depend on the batches."""
    at_once, rig = frequently_written(), frequently_written()
    for each in (at_once, rig):
        finish(each.store.compact(3))
    finish(at_once.store.compact(103))
    monkeypatch.setattr(compaction, "STEP_RECORDS", 7)
    rig.store.compactions.batch_revisions = 7
    job = rig.store.compact(103)
    while not job.is_finished:
        before = len(rig.records())
        job.step()
        assert before - len(rig.records()) <= 7
    assert rig.records() == at_once.records()
    assert rig.store.compactions.hashes == at_once.store.compactions.hashes


def test_partly_removed_history_changes_no_key_after_a_restart(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(compaction, "COMPACTION_BATCH_REVISIONS", 1)
    rig = frequently_written()
    rig.store.compact(103)
    expected = rig.all(), rig.hash_kv()
    while job := rig.reopen():
        assert (rig.all(), rig.hash_kv()) == expected
        remove_some(job)
    assert mains(rig) == ["101", "103"]


def test_records_are_removed_in_the_order_of_the_file() -> None:
    rig = frequently_written()
    rig.store.compactions.batch_revisions = 10
    before = rig.records()
    remove_some(rig.store.compact(103))
    assert rig.records() == before[10:]


def test_compaction_waits_for_a_hash_of_a_later_revision(rig: Rig) -> None:
    expected = rig.hash_kv()
    hashing = HashJob(rig.store, 0)
    job = rig.store.compact(6)
    for _ in range(10):
        job.step()
    finish(hashing)
    assert hashing.hash == expected
    del hashing
    finish(job)
    assert mains(rig) == ["6", "7"]


def test_step_ends_after_few_large_records() -> None:
    rig = Rig()
    for _ in range(9):
        rig.put(b"a", bytes(STEP_BYTES // 2))
    job = rig.store.compact(10)
    remove_some(job)
    assert len(rig.records()) == 7
    finish(job)
    assert mains(rig) == ["10"]
