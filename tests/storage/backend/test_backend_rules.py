"""Tests the contract of `api.Backend` on `MemoryBackend` and on LMDB."""

from __future__ import annotations

import pytest

from kvserver.errors import FatalError
from kvserver.proto import auth_pb2
from kvserver.storage.backend.api import NO_PAUSE, AppliedPosition, Backend, DefragmentResult
from tests.storage.backend.backends import Subject, fill, flush, revision_key

EVERYTHING = (b"", b"\xff", 10**9)


def mains(pairs: list[tuple[bytes, bytes]]) -> list[int]:
    return [int.from_bytes(key[:8]) for key, _ in pairs]


def in_three_layers(backend: Backend) -> None:
    """Put revisions 1-3 into the file, 4-6 into an unfinished flush and 7-9 into the active
    buffer."""
    fill(backend, 1, 3)
    flush(backend)
    fill(backend, 4, 6)
    assert backend.begin_flush() is not None
    fill(backend, 7, 9)


def test_record_is_found_before_during_and_after_its_flush(subject: Subject) -> None:
    in_three_layers(subject.backend)
    for main in range(1, 10):
        record = subject.backend.get(revision_key(main))
        assert record is not None and record[:8] == main.to_bytes(8)
    assert subject.backend.get(revision_key(10)) is None


@pytest.mark.parametrize("order", [[1, 2, 3], [9, 1, 5], [4, 6], [8, 7], [2, 2, 9], []])
def test_get_many_returns_records_in_the_order_of_the_requested_keys(
    subject: Subject, order: list[int]
) -> None:
    in_three_layers(subject.backend)
    records = subject.backend.get_many([revision_key(main) for main in order])
    assert [int.from_bytes(record[:8]) for record in records] == order


@pytest.mark.parametrize("where", ["file", "buffers"])
def test_missing_record_of_an_indexed_revision_is_fatal(subject: Subject, where: str) -> None:
    if where == "file":
        fill(subject.backend, 1, 3)
        flush(subject.backend)
    else:
        in_three_layers(subject.backend)
    with pytest.raises(FatalError, match="not in the backend"):
        subject.backend.get_many([revision_key(1), revision_key(99)])


def test_appending_a_revision_out_of_order_is_fatal(subject: Subject) -> None:
    fill(subject.backend, 5, 5)
    with pytest.raises(FatalError, match="out of order"):
        subject.backend.append(revision_key(5), b"again")
    with pytest.raises(FatalError, match="out of order"):
        subject.backend.append(revision_key(4), b"before")


def test_appending_an_old_revision_is_still_fatal_after_a_restart(subject: Subject) -> None:
    fill(subject.backend, 5, 5)
    flush(subject.backend)
    subject.crash()
    with pytest.raises(FatalError, match="out of order"):
        subject.backend.append(revision_key(5), b"again")


def test_scan_merges_buffered_and_flushed_records_in_order(subject: Subject) -> None:
    in_three_layers(subject.backend)
    assert mains(subject.backend.scan(*EVERYTHING)) == list(range(1, 10))


@pytest.mark.parametrize(
    ("first", "last", "limit", "expected"),
    [
        (2, 8, 100, [2, 3, 4, 5, 6, 7]),
        (2, 8, 3, [2, 3, 4]),
        (5, 6, 100, [5]),
        (3, 3, 100, []),
        (8, 3, 100, []),
        (9, 20, 100, [9]),
        (0, 2, 100, [1]),
        (1, 10, 0, []),
    ],
)
def test_scan_excludes_its_end_key_and_respects_the_limit(
    subject: Subject, first: int, last: int, limit: int, expected: list[int]
) -> None:
    in_three_layers(subject.backend)
    pairs = subject.backend.scan(revision_key(first), revision_key(last), limit)
    assert mains(pairs) == expected


def test_records_are_ordered_by_main_and_sub_revision(subject: Subject) -> None:
    """Records are ordered by main revision, sub revision and tombstone marker
    (spec/storage.md §4.1)."""
    keys = [revision_key(2), revision_key(2, 1), revision_key(2, 2, tombstone=True)]
    keys += [revision_key(3, 0, tombstone=True), revision_key(256)]
    for key in keys:
        subject.backend.append(key, key)
    flush(subject.backend)
    assert subject.backend.scan(*EVERYTHING) == [(key, key) for key in keys]


def test_scan_all_gives_every_record_once(subject: Subject) -> None:
    fill(subject.backend, 1, 2500)
    flush(subject.backend)
    fill(subject.backend, 2501, 2600)
    pieces = list(subject.backend.scan_all())
    assert mains([pair for piece in pieces for pair in piece]) == list(range(1, 2601))
    assert all(pieces)


def test_removed_revisions_disappear_from_the_write_buffers_and_the_file(subject: Subject) -> None:
    in_three_layers(subject.backend)
    assert len(subject.backend.scan(*EVERYTHING)) == 9
    subject.backend.remove_revisions([revision_key(main) for main in (2, 5, 8)])
    assert mains(subject.backend.scan(*EVERYTHING)) == [1, 3, 4, 6, 7, 9]
    assert mains(subject.backend.scan(revision_key(2), revision_key(9), 3)) == [3, 4, 6]


def test_removed_revisions_stay_hidden_while_their_removal_is_flushed(subject: Subject) -> None:
    fill(subject.backend, 1, 3)
    flush(subject.backend)
    subject.backend.remove_revisions([revision_key(2)])
    assert subject.backend.begin_flush() is not None
    assert mains(subject.backend.scan(*EVERYTHING)) == [1, 3]
    assert mains([pair for piece in subject.backend.scan_all() for pair in piece]) == [1, 3]


def test_flushed_removal_of_revisions_survives_a_crash(subject: Subject) -> None:
    fill(subject.backend, 1, 6)
    flush(subject.backend)
    fill(subject.backend, 7, 9)
    subject.backend.remove_revisions([revision_key(main) for main in (2, 5, 8)])
    flush(subject.backend)
    assert subject.backend.get(revision_key(5)) is None
    subject.crash()
    assert mains(subject.backend.scan(*EVERYTHING)) == [1, 3, 4, 6, 7, 9]


def test_unflushed_removal_is_lost_in_a_crash(subject: Subject) -> None:
    fill(subject.backend, 1, 3)
    flush(subject.backend)
    subject.backend.remove_revisions([revision_key(2)])
    subject.crash()
    assert mains(subject.backend.scan(*EVERYTHING)) == [1, 2, 3]


def test_reads_of_metadata_tables_merge_buffered_and_flushed_rows(subject: Subject) -> None:
    backend = subject.backend
    for key in (b"a", b"b", b"c", b"d"):
        backend.put("lease", key, b"1")
    flush(backend)
    backend.delete("lease", b"b")
    backend.put("lease", b"c", b"2")
    assert backend.begin_flush() is not None
    backend.put("lease", b"b", b"3")
    backend.delete("lease", b"a")
    backend.put("lease", b"e", b"3")
    assert backend.items("lease") == [(b"b", b"3"), (b"c", b"2"), (b"d", b"1"), (b"e", b"3")]
    assert [backend.get_from("lease", key) for key in (b"a", b"b", b"c", b"d", b"f")] == [
        None,
        b"3",
        b"2",
        b"1",
        None,
    ]


def test_metadata_tables_are_independent_and_survive_a_crash(subject: Subject) -> None:
    subject.backend.put("authUsers", b"k", b"user")
    subject.backend.put("authRoles", b"k", b"role")
    flush(subject.backend)
    subject.crash()
    assert subject.backend.items("authUsers") == [(b"k", b"user")]
    assert subject.backend.items("authRoles") == [(b"k", b"role")]
    assert subject.backend.items("alarm") == []


@pytest.mark.parametrize("table", ["key", "unknown"])
def test_put_into_the_key_table_or_an_unknown_table_is_rejected(
    subject: Subject, table: str
) -> None:
    with pytest.raises(KeyError):
        subject.backend.put(table, b"k", b"v")


def test_applied_index_and_term_are_stored_in_the_meta_table(subject: Subject) -> None:
    """consistent_index and term are stored as 8 bytes, confState as JSON (spec/storage.md §4.1)."""
    subject.backend.set_applied_position(258, 3, b'{"voters":[1]}')
    flush(subject.backend)
    assert subject.backend.items("meta") == [
        (b"confState", b'{"voters":[1]}'),
        (b"consistent_index", b"\0\0\0\0\0\0\1\2"),
        (b"term", b"\0\0\0\0\0\0\0\3"),
    ]


def test_setting_the_applied_index_with_an_empty_conf_state_keeps_the_stored_conf_state(
    subject: Subject,
) -> None:
    subject.backend.set_applied_position(1, 1, b"{}")
    subject.backend.set_applied_position(2, 2, b"")
    assert subject.backend.applied_position == AppliedPosition(2, 2, b"{}")
    flush(subject.backend)
    subject.backend.set_applied_position(3, 2, b"")
    flush(subject.backend)
    subject.crash()
    assert subject.backend.applied_position == AppliedPosition(3, 2, b"{}")


def test_applied_index_and_changes_are_flushed_in_one_transaction(subject: Subject) -> None:
    """A crash leaves the applied position and the changes of the last complete flush
    (spec/storage.md §7.6)."""
    fill(subject.backend, 1, 5)
    assert flush(subject.backend) == 5
    fill(subject.backend, 6, 9)
    subject.backend.put("lease", b"k", b"v")
    subject.crash()
    assert subject.backend.applied_position.consistent_index == subject.backend.durable_index == 5
    assert mains(subject.backend.scan(*EVERYTHING)) == [1, 2, 3, 4, 5]
    assert subject.backend.items("lease") == []


def test_changes_of_a_flush_that_never_ran_are_lost_in_a_crash(subject: Subject) -> None:
    fill(subject.backend, 1, 5)
    assert subject.backend.begin_flush() is not None
    assert subject.backend.durable_index == 0
    subject.crash()
    assert subject.backend.scan(*EVERYTHING) == []
    assert subject.backend.applied_position == AppliedPosition()


def test_flushed_data_survives_a_crash_before_the_flush_is_reported_as_complete(
    subject: Subject,
) -> None:
    fill(subject.backend, 1, 5)
    job = subject.backend.begin_flush()
    assert job is not None
    fill(subject.backend, 6, 7)
    job.run(NO_PAUSE)
    assert subject.backend.durable_index == 0  # only advances with finish_flush
    assert mains(subject.backend.scan(*EVERYTHING)) == list(range(1, 8))
    subject.crash()
    assert subject.backend.durable_index == 5
    assert mains(subject.backend.scan(*EVERYTHING)) == [1, 2, 3, 4, 5]


def test_changes_made_during_a_flush_are_written_by_the_next_flush(subject: Subject) -> None:
    backend = subject.backend
    fill(backend, 1, 2)
    job = backend.begin_flush()
    assert job is not None
    fill(backend, 3, 4)
    job.run(NO_PAUSE)
    assert backend.finish_flush(job) == 2
    assert backend.pending_records == 2
    assert flush(backend) == 4
    assert mains(backend.scan(*EVERYTHING)) == [1, 2, 3, 4]


def test_only_one_flush_or_defragmentation_runs_at_a_time(subject: Subject) -> None:
    fill(subject.backend, 1, 1)
    job = subject.backend.begin_flush()
    assert job is not None
    fill(subject.backend, 2, 2)
    assert subject.backend.begin_flush() is None
    assert subject.backend.begin_defragment() is None
    job.run(NO_PAUSE)
    subject.backend.finish_flush(job)
    job = subject.backend.begin_defragment()
    assert job is not None
    assert subject.backend.begin_flush() is None
    job.run(NO_PAUSE)
    subject.backend.finish_defragment(job)
    assert flush(subject.backend) == 2


def test_flush_without_changes_does_nothing(subject: Subject) -> None:
    assert subject.backend.begin_flush() is None
    fill(subject.backend, 1, 1)
    flush(subject.backend)
    assert subject.backend.begin_flush() is None


def test_change_of_only_the_applied_index_is_flushed_but_is_not_a_pending_record(
    subject: Subject,
) -> None:
    """Entries without effects advance the index too (spec/storage.md §4.3)."""
    subject.backend.set_applied_position(7, 2, b"")
    assert subject.backend.pending_records == 0
    assert flush(subject.backend) == 7
    subject.crash()
    assert subject.backend.durable_index == 7


def test_unflushed_changes_are_counted_in_records_and_bytes(subject: Subject) -> None:
    backend = subject.backend
    fill(backend, 1, 3, size_bytes=92)
    assert (backend.pending_records, backend.pending_bytes) == (3, 300)
    flush(backend)
    assert (backend.pending_records, backend.pending_bytes) == (0, 0)
    backend.put("lease", b"k", b"v")
    backend.delete("alarm", b"k")
    backend.remove_revisions([revision_key(1)])
    assert (backend.pending_records, backend.pending_bytes) == (3, 0)


def test_written_bytes_count_as_pending_until_their_flush_finishes(subject: Subject) -> None:
    fill(subject.backend, 1, 3, size_bytes=92)
    job = subject.backend.begin_flush()
    assert job is not None
    fill(subject.backend, 4, 4, size_bytes=92)
    assert subject.backend.pending_bytes == 400
    job.run(NO_PAUSE)
    subject.backend.finish_flush(job)
    assert subject.backend.pending_bytes == 100


def test_snapshot_does_not_see_later_changes(subject: Subject) -> None:
    backend = subject.backend
    in_three_layers(backend)
    backend.put("lease", b"k", b"old")
    backend.remove_revisions([revision_key(2), revision_key(8)])
    snapshot = backend.open_snapshot()
    backend.remove_revisions([revision_key(5)])
    backend.put("lease", b"k", b"new")
    fill(backend, 10, 12)
    records = [pair for piece in snapshot.items("key") for pair in piece]
    assert mains(records) == [1, 3, 4, 5, 6, 7, 9]
    assert [pair for piece in snapshot.items("lease") for pair in piece] == [(b"k", b"old")]
    assert snapshot.applied_position.consistent_index == 9
    meta = dict(pair for piece in snapshot.items("meta") for pair in piece)
    assert meta[b"consistent_index"] == (9).to_bytes(8)
    snapshot.close()
    snapshot.close()


def test_snapshot_opened_during_a_flush_contains_every_record_once(subject: Subject) -> None:
    backend = subject.backend
    fill(backend, 1, 3)
    job = backend.begin_flush()
    assert job is not None
    fill(backend, 4, 5)
    job.run(NO_PAUSE)
    snapshot = backend.open_snapshot()
    backend.finish_flush(job)
    assert mains([pair for piece in snapshot.items("key") for pair in piece]) == [1, 2, 3, 4, 5]
    snapshot.close()


def test_snapshot_survives_flushes_and_a_defragmentation(subject: Subject) -> None:
    backend = subject.backend
    fill(backend, 1, 3000)
    flush(backend)
    snapshot = backend.open_snapshot()
    pieces = snapshot.items("key")
    seen = next(pieces)
    backend.remove_revisions([revision_key(main) for main in range(1, 2900)])
    flush(backend)
    job = backend.begin_defragment()
    assert job is not None
    job.run(NO_PAUSE)
    _, close_old = backend.finish_defragment(job)
    close_old.run(NO_PAUSE)
    for piece in pieces:
        assert len(piece) <= 1000
        seen += piece
    assert mains(seen) == list(range(1, 3001))
    snapshot.close()
    assert mains(backend.scan(*EVERYTHING)) == list(range(2900, 3001))


def test_defragmentation_changes_no_contents(subject: Subject) -> None:
    """Writes during the defragmentation are kept and flushed afterwards (spec/storage.md §8 case
    19)."""
    backend = subject.backend
    fill(backend, 1, 50)
    backend.put("alarm", b"k", b"v")
    flush(backend)
    job = backend.begin_defragment()
    assert job is not None
    fill(backend, 51, 60)
    job.run(NO_PAUSE)
    result, close_old = backend.finish_defragment(job)
    close_old.run(NO_PAUSE)
    assert isinstance(result, DefragmentResult) and not result.failure
    assert mains(backend.scan(*EVERYTHING)) == list(range(1, 61))
    assert flush(backend) == 60
    subject.crash()
    assert mains(subject.backend.scan(*EVERYTHING)) == list(range(1, 61))
    assert subject.backend.items("alarm") == [(b"k", b"v")]
    assert subject.backend.durable_index == 60


LONG = b"n" * 600
NAMES = [
    b"n",
    b"n" * 478 + b"z",
    *(LONG + bytes([end]) for end in b"ba\xffc"),
    LONG[:511],
    LONG[:479],
]


def named(name: bytes) -> bytes:
    return auth_pb2.User(name=name, password=b"p").SerializeToString()


def test_names_longer_than_an_lmdb_key_are_stored_and_sorted(subject: Subject) -> None:
    """etcd allows names of 32768 bytes, LMDB keys of only 511 (spec/bbolt.md §3.2.7)."""
    backend = subject.backend
    longest = b"\xfe" * 32_768
    for number, name in enumerate([*NAMES, longest]):
        backend.put("authUsers", name, named(name))
        if number == 3:
            flush(backend)
        if number == 5:
            assert backend.begin_flush() is not None
    rows = [(name, named(name)) for name in sorted([*NAMES, longest])]
    assert backend.items("authUsers") == rows
    view = backend.open_snapshot()
    assert [row for piece in view.items("authUsers") for row in piece] == rows
    view.close()
    assert backend.get_from("authUsers", longest) == named(longest)
    subject.crash()
    backend = subject.backend
    kept = sorted(NAMES[:4])
    assert backend.items("authUsers") == [(name, named(name)) for name in kept]
    backend.put("authRoles", longest, auth_pb2.Role(name=longest).SerializeToString())
    for name in kept:
        backend.delete("authUsers", name)
    flush(backend)
    assert backend.items("authUsers") == []
    assert [name for name, _ in backend.items("authRoles")] == [longest]
