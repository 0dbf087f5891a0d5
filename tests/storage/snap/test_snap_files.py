"""Snapshot files and where a restart begins (spec/storage.md §3, §8 cases 3, 10, 11, 22)."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvserver.raft.types import ConfState, HardState, Snapshot
from kvserver.storage.snap.snapshotter import (
    SnapshotFile,
    Snapshotter,
    decode_file,
    encode_file,
    snapshot_db_name,
)
from kvserver.storage.snap.starting_point import open_starting_point
from kvserver.storage.wal.errors import WalCorrupt
from tests.storage.wal.logs_for_tests import DIRECTORY, SEGMENT_BYTES, create, disk, entries, entry
from tests.support.storage.sim_fs import SimFs

SNAP = "/member/snap"
CONF = ConfState(voters=(11,))


def snapshot(index: int, term: int = 1) -> Snapshot:
    return Snapshot(index, term, CONF, b'{"Root":{}}')


def snapshotter() -> tuple[SimFs, Snapshotter]:
    fs = disk()
    fs.make_dir(SNAP)
    return fs, Snapshotter(fs, SNAP)


def names(fs: SimFs) -> list[str]:
    return fs.listdir(SNAP)


def log_with_snapshots(*indexes: int, last: int) -> tuple[SimFs, Snapshotter]:
    """A closed log of `last` entries with a snapshot file and record at each of `indexes`."""
    fs, files = snapshotter()
    wal = create(fs)
    for index in range(1, last + 1):
        wal.save(HardState(1, 11, index), [entry(index)])
        if index in indexes:
            files.save(snapshot(index))
            wal.save_snapshot(index, 1, CONF)
    wal.close()
    return fs, files


def test_snapshot_file_name_contains_term_and_index() -> None:
    fs, files = snapshotter()
    path = files.save(snapshot(0x65, 2))
    assert path == f"{SNAP}/0000000000000002-0000000000000065.snap"
    assert names(fs) == ["0000000000000002-0000000000000065.snap"]
    assert fs.mode(path) == 0o600
    assert list(files.newest_first()) == [snapshot(0x65, 2)]


def test_snapshot_files_are_sorted_by_term_then_index() -> None:
    _, files = snapshotter()
    for index, term in ((300, 1), (20, 2), (100, 2)):
        files.save(snapshot(index, term))
    assert files.files() == [SnapshotFile(2, 100), SnapshotFile(2, 20), SnapshotFile(1, 300)]


@pytest.mark.parametrize("damage", [b"", b"\x08", b"\x08\x01\x12\x02ab", b"\xff" * 40])
def test_damaged_snapshot_file_is_renamed_and_an_older_snapshot_is_loaded(damage: bytes) -> None:
    """Damaged file is renamed and an older one used (spec/storage.md case 11)."""
    fs, files = snapshotter()
    files.save(snapshot(5))
    path = files.save(snapshot(9))
    handle = fs.open(path)
    fs.truncate(handle, 0)
    fs.write(handle, damage, 0, sync=True)
    assert list(files.newest_first()) == [snapshot(5)]
    files.rename_damaged()
    assert not fs.exists(path)
    assert fs.read_file(path + ".broken") == damage


@pytest.mark.integration
@given(st.binary(max_size=200))
def test_snapshot_file_with_invalid_content_is_rejected_with_a_reason(content: bytes) -> None:
    with pytest.raises(ValueError, match="snap:"):
        decode_file(content)


@pytest.mark.integration
@given(st.integers(0, 60), st.integers(1, 255))
def test_flipped_byte_in_a_snapshot_file_is_detected(position: int, flip: int) -> None:
    content = bytearray(encode_file(snapshot(7)))
    content[position % len(content)] ^= flip
    try:
        found = decode_file(bytes(content))
    except ValueError:
        return
    assert found == snapshot(7), "only what protobuf ignores may change"


def test_saving_a_snapshot_twice_leaves_one_file() -> None:
    _, files = snapshotter()
    files.save(snapshot(5))
    files.save(snapshot(5))
    assert list(files.newest_first()) == [snapshot(5)]


def test_purge_keeps_the_newest_snapshot_files_and_database_files() -> None:
    """Purge keeps the newest files of each kind (spec/storage.md cases 3 and 22)."""
    fs, files = snapshotter()
    for index in range(1, 8):
        files.save(snapshot(index))
        fs.close(fs.create(f"{SNAP}/{snapshot_db_name(index)}"))
    fs.close(fs.create(f"{SNAP}/db"))
    assert files.purge(0) == []
    assert len(files.purge(5)) == 4
    assert files.files() == [SnapshotFile(1, index) for index in range(7, 2, -1)]
    assert fs.exists(f"{SNAP}/db")
    assert snapshot_db_name(2) not in names(fs)
    assert snapshot_db_name(3) in names(fs)
    files.purge(1)
    assert files.files() == [SnapshotFile(1, 7)]


def test_database_files_received_with_older_snapshots_are_deleted() -> None:
    fs, files = snapshotter()
    for index in (4, 5, 6):
        fs.close(fs.create(f"{SNAP}/{snapshot_db_name(index)}"))
    assert files.release_databases(6) == [f"{SNAP}/{snapshot_db_name(i)}" for i in (4, 5)]
    assert names(fs) == ["0000000000000006.snap.db"]


def start(fs: SimFs, files: Snapshotter) -> tuple[int, int]:
    """Simulate a restart. Return the snapshot's index and the number of entries after it."""
    point = open_starting_point(fs, DIRECTORY, files, segment_bytes=SEGMENT_BYTES)
    point.wal.close()
    return (point.snapshot.index if point.snapshot else 0), len(point.contents.entries)


def test_restart_uses_the_newest_snapshot() -> None:
    fs, files = log_with_snapshots(10, 20, last=25)
    assert start(fs, files) == (20, 5)


def test_restart_uses_the_newest_snapshot_record_without_its_file() -> None:
    fs, files = log_with_snapshots(10, 20, last=25)
    for index in (20, 10):
        fs.unlink(f"{SNAP}/{SnapshotFile(1, index)}")
        assert start(fs, files) == (20, 5)


def test_restart_needs_neither_snapshot_files_nor_the_first_segment() -> None:
    """This is the data directory of etcd 3.8."""
    fs, files = log_with_snapshots(200, last=400)
    fs.unlink(f"{SNAP}/{SnapshotFile(1, 200)}")
    fs.unlink(f"{DIRECTORY}/{0:016x}-{0:016x}.wal")
    assert start(fs, files) == (200, 200)


def test_restart_after_a_snapshot_from_the_leader_needs_no_file() -> None:
    fs, files = log_with_snapshots(10, last=25)
    wal = open_starting_point(fs, DIRECTORY, files, segment_bytes=SEGMENT_BYTES).wal
    wal.save_snapshot(40, 1, CONF)
    wal.save(HardState(1, 11, 41), [entry(41)])
    wal.close()
    assert start(fs, files) == (40, 1)


def test_snapshot_file_without_a_wal_record_is_ignored() -> None:
    """The member was killed between writing the file and its WAL record (spec/storage.md §3)."""
    fs, files = log_with_snapshots(10, last=25)
    files.save(snapshot(20))
    files.save(snapshot(24, term=7))
    assert start(fs, files) == (10, 15)
    assert fs.exists(f"{SNAP}/{SnapshotFile(1, 20)}")


def test_snapshot_beyond_the_commit_index_is_ignored_at_restart() -> None:
    fs, files = log_with_snapshots(10, last=25)
    wal = open_starting_point(fs, DIRECTORY, files, segment_bytes=SEGMENT_BYTES).wal
    files.save(snapshot(40))
    wal.save_snapshot(40, 1, CONF)
    wal.close()
    assert start(fs, files) == (10, 15)


def test_corrupt_wal_fails_the_restart() -> None:
    fs, files = log_with_snapshots(10, 20, last=25)
    name = next(n for n in fs.listdir(DIRECTORY) if n.startswith("0000000000000000-"))
    handle = fs.open(f"{DIRECTORY}/{name}")
    where = fs.read_file(f"{DIRECTORY}/{name}").index(entries(15, 15)[0].data[:50])
    fs.write(handle, b"\x55", where + 3, sync=True)
    fs.close(handle)
    with pytest.raises(WalCorrupt):
        start(fs, files)


def test_interrupted_snapshot_whose_entries_came_by_log_is_ignored() -> None:
    fs, files = log_with_snapshots(10, last=25)
    wal = open_starting_point(fs, DIRECTORY, files, segment_bytes=SEGMENT_BYTES).wal
    files.save(snapshot(390))
    wal.save_snapshot(390, 1, CONF)
    wal.close()
    wal = open_starting_point(fs, DIRECTORY, files, segment_bytes=SEGMENT_BYTES).wal
    for index in range(26, 401):  # several segments
        wal.save(HardState(1, 11, index), [entry(index)])
    wal.close()
    assert start(fs, files) == (10, 390)
