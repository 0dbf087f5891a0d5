"""How much free space a member needs on its disks."""

from __future__ import annotations

import gc
import os
import tempfile
from pathlib import Path

import pytest

from kvserver.limits import WAL_SEGMENT_BYTES
from kvserver.member.disk.free_space import DiskSpace, measure
from kvserver.storage.datadir import DataDir
from kvserver.storage.filesystem import RealFileSystem

IN_USE_BYTES = 2**20
FREE_BYTES = WAL_SEGMENT_BYTES + IN_USE_BYTES // 2


class SmallDisk(RealFileSystem):
    def free_bytes(self, path: str) -> int:
        return FREE_BYTES


class TwoSmallDisks(SmallDisk):
    def volume(self, path: str) -> int:
        return hash(path)


@pytest.fixture
def layout(tmp_path: Path) -> DataDir:
    gc.collect()  # or files of earlier tests could be closed between two measurements
    layout = DataDir.at(str(tmp_path))
    os.makedirs(layout.snap)
    os.makedirs(layout.wal)
    return layout


def needed_bytes(layout: DataDir) -> int:
    """The database is huge, because deleted files that earlier tests have left open count too."""
    [disk] = measure(SmallDisk(), layout, 2**40)
    return disk.needed_bytes


def test_one_disk_needs_room_for_a_copy_and_a_log_file(layout: DataDir) -> None:
    assert measure(SmallDisk(), layout, 1000) == [
        DiskSpace("data", FREE_BYTES, 1000 + WAL_SEGMENT_BYTES)
    ]


def test_separate_log_disk_needs_only_a_log_file(layout: DataDir) -> None:
    data, log = measure(TwoSmallDisks(), layout, IN_USE_BYTES)
    assert IN_USE_BYTES < data.needed_bytes < WAL_SEGMENT_BYTES
    assert log == DiskSpace("wal", FREE_BYTES, WAL_SEGMENT_BYTES)


@pytest.mark.parametrize(
    ("name", "copies"), [("db.tmp.1", 1), ("tmp-received-1", 1), ("1.snap.db", 1), ("db.bak", 0)]
)
def test_only_temporary_copies_reduce_the_need(layout: DataDir, name: str, copies: int) -> None:
    before = needed_bytes(layout)
    Path(layout.snap, name).write_bytes(os.urandom(IN_USE_BYTES))
    assert round((before - needed_bytes(layout)) / IN_USE_BYTES) == copies


def test_open_copy_without_a_name_reduces_the_need(layout: DataDir) -> None:
    before = needed_bytes(layout)
    with tempfile.TemporaryFile(dir=layout.snap, buffering=0) as file:
        file.write(os.urandom(IN_USE_BYTES))
        assert round((before - needed_bytes(layout)) / IN_USE_BYTES) == 1


def test_unreadable_disk_has_no_measurement(tmp_path: Path) -> None:
    assert measure(RealFileSystem(), DataDir.at(str(tmp_path / "missing")), 0) == []
