"""A member's directory of format 1 or 2 is converted, and no failure loses its data."""

from __future__ import annotations

import shutil
from itertools import chain
from pathlib import Path

import lmdb
import pytest

from kvserver.errors import FatalError
from kvserver.storage.backend.file_reader import open_file
from kvserver.storage.backend.tables import TABLES
from kvserver.storage.datadir import DataDir, prepare
from kvserver.storage.filesystem import RealFileSystem
from kvserver.tools.kvutl.main import run as kvutl
from tests.fixtures.releases import unpack
from tests.storage.backend.backends import file_size_limit, revision_key

Rows = dict[str, list[tuple[bytes, bytes]]]


class Crash(BaseException):
    pass


@pytest.fixture(params=["e3f63ad7", "48ab9e6"])
def layout(request: pytest.FixtureRequest, tmp_path: Path) -> DataDir:
    unpack("data", request.param, tmp_path)
    return DataDir.at(str(tmp_path / "data" / "member"))


def open_old(path: str) -> lmdb.Environment:
    return lmdb.open(path, subdir=False, max_dbs=len(TABLES), lock=False, lib_version=0)


def old_rows(path: str) -> Rows:
    with open_old(path) as file, file.begin() as txn:
        return {name: list(txn.cursor(file.open_db(name.encode(), txn=txn))) for name in TABLES}


def rows(path: str) -> Rows:
    with open_file(path) as reader:
        return {name: list(chain(*reader.items(name))) for name in TABLES}


def format_of(layout: DataDir) -> int:
    return int(Path(layout.member, "keydeck.format").read_text())


def start(layout: DataDir, fs: RealFileSystem | None = None) -> None:
    prepare(fs or RealFileSystem(), layout).release()


def test_conversion_keeps_all_rows_also_of_a_received_database(layout: DataDir) -> None:
    received = shutil.copy(layout.database, f"{layout.snap}/{1000:016x}.snap.db")
    before = old_rows(layout.database)
    names = set(Path(layout.snap).iterdir())
    start(layout)
    assert set(Path(layout.snap).iterdir()) == names
    assert (format_of(layout), rows(layout.database), rows(received)) == (3, before, before)


def test_records_of_an_incomplete_flush_are_left_to_the_wal(layout: DataDir) -> None:
    before = old_rows(layout.database)
    with open_old(layout.database) as file, file.begin(write=True) as txn:
        txn.put(revision_key(1000), b"record", db=file.open_db(b"key", txn=txn))
        txn.put(b"partialFlush", revision_key(1000))
    start(layout)
    assert rows(layout.database) == before


@pytest.mark.parametrize("renamed", ["keydeck.format", "db"])
def test_start_after_a_crash_finishes_the_conversion(layout: DataDir, renamed: str) -> None:
    class Crashing(RealFileSystem):
        def rename(self, source: str, target: str) -> None:
            if Path(target).name == renamed:
                raise Crash
            super().rename(source, target)

    before = old_rows(layout.database)
    with pytest.raises(Crash):
        start(layout, Crashing())
    assert old_rows(layout.database) == before
    start(layout)
    assert (format_of(layout), rows(layout.database)) == (3, before)


def test_full_disk_leaves_the_directory_to_the_old_release(layout: DataDir) -> None:
    def state() -> object:
        return format_of(layout), {path: path.read_bytes() for path in Path(layout.snap).iterdir()}

    before = state()
    with file_size_limit(3 * 4096), pytest.raises(FatalError, match="free disk space for a copy"):
        start(layout)
    assert state() == before


def test_current_database_with_a_wrong_format_number_is_not_converted_again(
    layout: DataDir,
) -> None:
    before = old_rows(layout.database)
    start(layout)
    Path(layout.member, "keydeck.format").write_text("2\n")
    start(layout)
    assert (format_of(layout), rows(layout.database)) == (3, before)


@pytest.mark.integration
def test_kvutl_says_how_to_convert(layout: DataDir, capsys: pytest.CaptureFixture[str]) -> None:
    assert kvutl(["check", layout.root]) == 1
    assert "run `kvutl defrag --data-dir`" in capsys.readouterr().err
    assert kvutl(["defrag", "--data-dir", layout.root]) == 0
    assert kvutl(["check", layout.root]) == 0
