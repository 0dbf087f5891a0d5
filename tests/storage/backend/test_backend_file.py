"""The LMDB file: what is rejected or repaired, and how its size changes."""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import closing, suppress
from itertools import chain, count, islice
from pathlib import Path
from random import Random
from threading import get_ident

import lmdb
import pytest

from kvserver.errors import FatalError
from kvserver.limits import BackendLimits
from kvserver.storage.backend.api import NO_PAUSE, DefragmentResult, Pair
from kvserver.storage.backend.environment import Environment, lmdb_errors
from kvserver.storage.backend.flush import FlushJob
from kvserver.storage.backend.lmdb import LmdbBackend
from kvserver.storage.backend.tables import TABLES
from kvserver.storage.backend.write_buffer import WriteBuffer, bounded_slices, slices
from kvserver.storage.filesystem import RealFileSystem
from tests.storage.backend.backends import (
    MAP_SIZE_BYTES,
    defragment,
    file_size_limit,
    fill,
    flush,
    revision_key,
)
from tests.support.members.servers import wait_until

Open = Callable[..., LmdbBackend]
SHORT_STEPS = BackendLimits(defragment_step_bytes=300)


def test_database_file_is_accessible_to_its_owner_only(open_lmdb: Open, tmp_path: Path) -> None:
    """The database has mode 0600, regardless of the umask (spec/storage.md §1)."""
    old = os.umask(0)
    try:
        open_lmdb()
    finally:
        os.umask(old)
    for name in ("db", "db-lock"):
        assert (tmp_path / name).stat().st_mode & 0o777 == 0o600


def test_temporary_files_left_by_a_defragmentation_are_removed(
    open_lmdb: Open, tmp_path: Path
) -> None:
    """Leftovers of a defragmentation are removed (spec/storage.md §8 case 14)."""
    for name in ("db.tmp.123", "db.tmp.123-lock", "other.tmp.1"):
        (tmp_path / name).write_bytes(b"left over")
    backend = open_lmdb()
    assert sorted(os.listdir(tmp_path)) == ["db", "db-lock", "other.tmp.1"]
    names = [os.path.basename(path) for path in backend.removed_temporaries]
    assert names == ["db.tmp.123", "db.tmp.123-lock"]


@pytest.mark.parametrize(
    "contents",
    [b"garbage", b"garbage" * 10_000, bytes(65536), b"\0" * 16 + b"\xed\xda\x0c\xed" + bytes(8192)],
    ids=["short", "long", "zeroes", "bbolt magic"],
)
def test_non_keydeck_file_is_rejected(open_lmdb: Open, tmp_path: Path, contents: bytes) -> None:
    (tmp_path / "db").write_bytes(contents)
    with pytest.raises(FatalError, match="damaged or isn't a Keydeck database"):
        open_lmdb()
    assert (tmp_path / "db").read_bytes() == contents


def opened_rows(path: Path) -> list[Pair] | None:
    """The content of the key table after a start, or None if the file is rejected."""
    try:
        backend = LmdbBackend(str(path), MAP_SIZE_BYTES)
    except FatalError as error:
        assert "damaged" in str(error)
        return None
    rows = [pair for piece in backend.scan_all() for pair in piece]
    backend.close()
    return rows


@pytest.mark.integration
def test_truncated_database_is_rejected_if_it_lost_data(open_lmdb: Open, tmp_path: Path) -> None:
    """A file truncated at any page is never served in part and never crashes the process. It may
    still be valid, because LMDB doesn't write pages that a transaction has freed again."""
    backend = open_lmdb()
    fill(backend, 1, 3000)
    flush(backend)
    backend.remove_revisions([revision_key(main) for main in range(1, 2900)])
    flush(backend)
    for _ in range(3):  # moves the roots to freed pages; the records stay at the end
        backend.put("lease", b"k", b"v")
        flush(backend)
    expected = [pair for piece in backend.scan_all() for pair in piece]
    backend.close()
    content = (tmp_path / "db").read_bytes()
    is_valid = []
    for pages in range(3, len(content) // 4096 + 1):
        trial = tmp_path / "trial"
        trial.write_bytes(content[: pages * 4096])
        rows = opened_rows(trial)
        assert rows is None or rows == expected, pages
        is_valid.append(rows is not None)
        if rows is not None:
            assert trial.stat().st_size == len(content)
    first_valid = is_valid.index(True)
    assert 0 < first_valid < len(is_valid) - 1
    assert all(is_valid[first_valid:])


@pytest.mark.integration
def test_full_memory_map_is_fatal_and_suggests_a_higher_quota(open_lmdb: Open) -> None:
    backend = open_lmdb(map_size_bytes=1024 * 1024)
    fill(backend, 1, 20_000)
    job = backend.begin_flush()
    assert job is not None
    with pytest.raises(FatalError, match=r"map is full.*--quota-backend-bytes"):
        job.run(NO_PAUSE)
    backend.close()
    again = open_lmdb()
    assert again.durable_index == 0 and again.scan(b"", b"\xff", 1) == []


@pytest.mark.integration
def test_full_disk_is_fatal_but_the_last_flushed_data_is_kept(
    open_lmdb: Open, tmp_path: Path
) -> None:
    """Full disk is fatal and keeps the last flush (spec/storage.md §8 case 25)."""
    backend = open_lmdb()
    fill(backend, 1, 10)
    flush(backend)
    fill(backend, 11, 20_000)
    job = backend.begin_flush()
    assert job is not None
    with file_size_limit(1024 * 1024), pytest.raises(FatalError, match="the disk's space"):
        job.run(NO_PAUSE)
    backend.close()
    again = open_lmdb()
    assert again.durable_index == 10
    assert len(again.scan(b"", b"\xff", 100)) == 10


def test_database_whose_applied_index_is_ahead_of_the_raft_log_is_fatal(
    open_lmdb: Open, tmp_path: Path
) -> None:
    """The flush must fail, because LMDB would silently skip a record that is out of order."""
    backend = open_lmdb()
    fill(backend, 5, 5)
    flush(backend)
    backend.close()
    environment = Environment(str(tmp_path / "db"), MAP_SIZE_BYTES)
    buffer = WriteBuffer()
    buffer.records[revision_key(4)] = b"record"
    with pytest.raises(FatalError, match="do not belong together"):
        FlushJob(environment, buffer, tombstones_per_pause=1).run(NO_PAUSE)
    environment.close()


@pytest.mark.integration
def test_compaction_reduces_the_used_size_and_defragmentation_reduces_the_file_size(
    open_lmdb: Open, tmp_path: Path
) -> None:
    """A compaction reduces the space in use, and a defragmentation the file size
    (spec/storage.md §4.4, §8 case 19)."""
    backend = open_lmdb()
    fill(backend, 1, 20_000)
    assert backend.size_bytes < 100_000
    flush(backend)
    full = backend.size_bytes
    assert full >= 20_000 * 125 and full == (tmp_path / "db").stat().st_size
    assert full * 0.95 < backend.size_in_use_bytes <= full
    backend.remove_revisions([revision_key(main) for main in range(1, 18_001)])
    flush(backend)
    assert backend.size_bytes >= full
    assert backend.size_in_use_bytes < full * 0.2
    in_use, allocated = backend.size_in_use_bytes, backend.size_bytes
    result = defragment(backend)
    assert result == DefragmentResult(allocated, backend.size_bytes)
    assert in_use * 0.9 < backend.size_in_use_bytes <= backend.size_bytes < in_use * 1.05
    assert (tmp_path / "db").stat().st_size == backend.size_bytes
    assert sorted(os.listdir(tmp_path)) == ["db", "db-lock"]
    sizes = backend.size_bytes, backend.size_in_use_bytes
    backend.close()
    again = open_lmdb()
    assert (again.size_bytes, again.size_in_use_bytes) == sizes


@pytest.mark.integration
def test_freed_pages_are_used_again(open_lmdb: Open) -> None:
    """A store that is compacted continuously stops growing, because no old read transaction stays
    open (spec/storage.md §4.2)."""
    backend = open_lmdb()
    sizes = []
    for turn in range(60):
        fill(backend, turn * 100 + 1, turn * 100 + 100, size_bytes=1000)
        old = range((turn - 2) * 100 + 1, (turn - 1) * 100 + 1)
        backend.remove_revisions([revision_key(main) for main in old if main > 0])
        flush(backend)
        sizes.append(backend.size_bytes)
    assert sizes[-1] <= sizes[10] * 1.1


def test_open_snapshot_prevents_the_reuse_of_freed_pages(open_lmdb: Open) -> None:
    backend = open_lmdb()
    for main in range(1, 10):
        fill(backend, main, main)
        flush(backend)
    before = backend.size_bytes
    snapshot = backend.open_snapshot()
    for main in range(10, 40):
        fill(backend, main, main)
        flush(backend)
    pinned = backend.size_bytes
    assert pinned > before
    snapshot.close()
    for main in range(40, 70):
        fill(backend, main, main)
        flush(backend)
    assert backend.size_bytes == pinned


def test_old_file_is_closed_after_a_defragmentation(
    open_lmdb: Open, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The old file is closed immediately or with its last snapshot, which frees its disk space."""
    backend = open_lmdb()
    fill(backend, 1, 10)
    flush(backend)
    assert not defragment(backend).failure
    assert deleted_files(tmp_path) == []
    snapshots = [backend.open_snapshot(), backend.open_snapshot()]
    assert not defragment(backend).failure
    assert deleted_files(tmp_path) != []
    snapshots[0].close()
    assert deleted_files(tmp_path) != []
    threads, close = [], Environment.close
    monkeypatch.setattr(Environment, "close", lambda e: threads.append(get_ident()) or close(e))
    snapshots[1].close()
    wait_until(lambda: not deleted_files(tmp_path), 60, "the old file is closed")
    assert get_ident() not in threads


def deleted_files(directory: Path) -> list[str]:
    """Return the deleted files of a directory that this process still has open."""
    targets = []
    for descriptor in os.listdir("/proc/self/fd"):
        with suppress(FileNotFoundError):
            targets.append(os.readlink(f"/proc/self/fd/{descriptor}"))
    return [t for t in targets if t.startswith(str(directory)) and t.endswith("(deleted)")]


@pytest.mark.integration
def test_defragmentation_without_space_keeps_the_old_file(open_lmdb: Open, tmp_path: Path) -> None:
    backend = open_lmdb()
    fill(backend, 1, 10_000)
    flush(backend)
    job = backend.begin_defragment()
    assert job is not None
    with file_size_limit(256 * 1024):
        job.run(NO_PAUSE)
    result, close_old = backend.finish_defragment(job)
    close_old.run(NO_PAUSE)
    assert result.failure
    assert result.size_bytes_after == result.size_bytes_before == backend.size_bytes
    assert sorted(os.listdir(tmp_path)) == ["db", "db-lock"]
    fill(backend, 10_001, 10_001)
    assert flush(backend) == 10_001
    assert not defragment(backend).failure


@pytest.mark.parametrize("seed", range(8))
def test_defragmentation_in_steps_keeps_what_is_flushed_between_them(
    open_lmdb: Open, seed: int
) -> None:
    """More is appended between two steps than one of them would copy."""
    backend, random, mains = open_lmdb(limits=SHORT_STEPS), Random(seed), count(1)
    records: dict[bytes, bytes] = {}
    leases: dict[bytes, bytes] = {}

    def change(appended: int) -> None:
        for main in islice(mains, appended):
            records[key := revision_key(main)] = record = random.randbytes(100)
            backend.append(key, record)
            leases[key := b"%d" % random.randrange(60)] = record
            backend.put("lease", key, record)
        backend.remove_revisions([key := random.choice([*records])])
        del records[key]
        backend.delete("lease", key := random.choice([*leases]))
        del leases[key]
        flush(backend)

    change(100)
    results: list[DefragmentResult] = []
    while not (results and results[-1].is_finished):
        change(5)
        job = backend.begin_defragment()
        assert job and len(results) < 500
        job.run(NO_PAUSE)
        result, close_old = backend.finish_defragment(job)
        close_old.run(NO_PAUSE)
        results.append(result)
    assert len(results) > 10 and not results[-1].failure
    backend.close()
    reopened = open_lmdb()
    assert dict(chain(*reopened.scan_all())) == records
    assert dict(reopened.items("lease")) == leases


@pytest.mark.parametrize("ending", ["close", "adopt"])
def test_unfinished_copy_is_deleted_with_the_file_that_it_copies(
    open_lmdb: Open, tmp_path: Path, ending: str
) -> None:
    with closing(LmdbBackend(received := str(tmp_path / "received"), MAP_SIZE_BYTES)) as other:
        fill(other, 500, 599)
        flush(other)
        expected = list(chain(*other.scan_all()))
    backend = open_lmdb(limits=SHORT_STEPS)
    fill(backend, 1, 100)
    flush(backend)
    job = backend.begin_defragment()
    assert job is not None
    job.run(NO_PAUSE)
    assert not backend.finish_defragment(job)[0].is_finished
    if ending == "adopt":
        backend.adopt(received).run(NO_PAUSE)
        assert not defragment(backend).failure
        assert list(chain(*backend.scan_all())) == expected
    else:
        backend.close()
    assert not list(tmp_path.glob("db.tmp*"))


def test_defragmentation_under_heavy_writes_ends_when_the_database_has_about_tripled(
    open_lmdb: Open,
) -> None:
    backend = open_lmdb(limits=SHORT_STEPS)
    mains = count(1)

    def append(records: int) -> None:
        for main in islice(mains, records):
            backend.append(revision_key(main), bytes(100))
        flush(backend)

    append(1000)
    for _ in range(28):
        job = backend.begin_defragment()
        assert job is not None
        job.run(NO_PAUSE)
        result, close_old = backend.finish_defragment(job)
        close_old.run(NO_PAUSE)
        if result.is_finished:
            break
        append(100)
    assert result.is_finished and not result.failure


def test_defragmentation_gives_up_before_it_takes_the_space_that_writes_need(
    open_lmdb: Open, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(RealFileSystem, "free_bytes", lambda *_: 10_000_000)
    backend = open_lmdb(limits=SHORT_STEPS)
    fill(backend, 1, 100)
    flush(backend)
    assert "no space left on the disk" in defragment(backend).failure
    assert not list(tmp_path.glob("db.tmp*"))
    monkeypatch.setattr(RealFileSystem, "free_bytes", lambda *_: 50_000_000)
    assert not defragment(backend).failure


def test_alternating_flushes_and_defragmentations_keep_all_records(open_lmdb: Open) -> None:
    backend = open_lmdb()
    for turn in range(5):
        fill(backend, turn * 10 + 1, turn * 10 + 10)
        flush(backend)
        assert not defragment(backend).failure
    assert len(backend.scan(b"", b"\xff", 1000)) == 50
    backend.close()
    assert open_lmdb().durable_index == 50


def test_database_file_contains_every_table(open_lmdb: Open, tmp_path: Path) -> None:
    """Every table is in the file (spec/storage.md §4.1)."""
    open_lmdb().close()
    environment = Environment(str(tmp_path / "db"), MAP_SIZE_BYTES)
    with environment.begin_read() as txn:
        names = {key.decode() for key, _ in txn.cursor(environment.lmdb.open_db(None, txn=txn))}
    environment.close()
    assert names == {*TABLES, "totals"}
    assert {"key", "meta", "lease", "alarm", "auth", "authUsers", "authRoles"} < names
    assert {"members", "members_removed", "cluster"} < names


def test_scan_batches_are_bounded_in_records_and_bytes() -> None:
    assert [len(piece) for piece in slices(range(2500), 1000)] == [1000, 1000, 500]
    small = [(b"k", b"v")] * 1500
    assert [len(piece) for piece in bounded_slices(iter(small), 1000, 2**20)] == [1000, 500]
    large = [(b"k", bytes(400 * 1024))] * 7
    assert [len(piece) for piece in bounded_slices(iter(large), 1000, 2**20)] == [3, 3, 1]
    mixed = [(b"1", b""), (b"2", bytes(2**20)), (b"3", b""), (b"4", bytes(2**20))]
    assert list(bounded_slices(iter(mixed), 1000, 2**20)) == [mixed[:2], mixed[2:]]


@pytest.mark.parametrize(("free_bytes", "is_full"), [(0, True), (1 << 40, False)])
def test_io_error_of_a_write_names_a_full_disk(
    monkeypatch: pytest.MonkeyPatch, free_bytes: int, is_full: bool
) -> None:
    monkeypatch.setattr(RealFileSystem, "free_bytes", lambda self, path: free_bytes)
    with pytest.raises(FatalError) as caught, lmdb_errors("the flush failed", "snap/db"):
        raise lmdb.Error("mdb_txn_commit: Input/output error")
    assert ("no space left" in str(caught.value)) == is_full
