"""A database is read while another process writes it."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from kvserver.errors import FatalError
from kvserver.storage.backend.api import Backend
from kvserver.storage.backend.check import check_file
from kvserver.storage.backend.file_reader import open_file
from kvserver.storage.datadir import LOCK_NAME, DataDir, prepare
from kvserver.storage.filesystem import RealFileSystem
from kvserver.tools.kvutl.database import LmdbDatabase
from kvserver.tools.kvutl.main import run
from kvserver.tools.kvutl.maintenance import KeyTableScanner
from tests.storage.backend.backends import LmdbSubject, fill, flush

READ = """
import sys
from kvserver.storage.backend.file_reader import open_file
with open_file(sys.argv[1]) as reader:
    print(flush=True)
    sys.stdin.read()
    print(sum(map(len, reader.items("key"))))
"""
READ_WITH_LMDB = """
import sys, lmdb
with lmdb.open(sys.argv[1], subdir=False, readonly=True):
    print(flush=True)
    sys.stdin.read()
"""
APPEND = """
import sys
from pathlib import Path
from tests.storage.backend.backends import LmdbSubject, fill, flush
backend, first = LmdbSubject(Path(sys.argv[1])).backend, int(sys.argv[2])
fill(backend, first, first + 10, size_bytes=1 << 20)
flush(backend)
"""


def append(path: Path, first: int) -> None:
    command = [sys.executable, "-c", APPEND, str(path), str(first)]
    subprocess.run(command, check=True, cwd=Path(__file__).parents[3])


def test_file_that_grows_after_it_was_opened_is_not_damaged(tmp_path: Path) -> None:
    append(tmp_path / "db", 1)
    with open_file(str(tmp_path / "db")) as reader, (tmp_path / "copy").open("wb") as copy:
        append(tmp_path / "db", 100)
        reader.copy(copy.fileno())
    assert check_file(str(tmp_path / "copy")).trees["key"].rows == 22


@contextmanager
def other_reader(path: Path, program: str = READ) -> Iterator[None]:
    """Read the file in another process, and kill that at the end."""
    command = [sys.executable, "-c", program, str(path)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child:
        assert child.stdout and child.stdout.readline()
        yield
        child.kill()


def write(backend: Backend, flushes: int, first: int = 1) -> None:
    for main in range(first, first + flushes):
        fill(backend, main, main)
        flush(backend)


def test_killed_reader_does_not_make_the_file_grow(tmp_path: Path) -> None:
    with closing(LmdbSubject(tmp_path / "db").backend) as backend:
        with other_reader(tmp_path / "db"):
            write(backend, 1)
        write(backend, 50, first=2)
        assert backend.size_bytes < 5 * backend.size_in_use_bytes


@pytest.mark.parametrize("flushes", [3, 4])
def test_file_replaced_under_a_reader_keeps_its_data(tmp_path: Path, flushes: int) -> None:
    path = tmp_path / "db"
    with closing(LmdbSubject(path).backend) as backend:
        write(backend, flushes)
    with other_reader(path, READ_WITH_LMDB):
        assert run(["compact", str(path), "-o", str(tmp_path / "copy")]) == 0
        (tmp_path / "copy").rename(path)
        with open_file(str(path)) as reader:
            assert reader.stat("key")["entries"] == flushes
        with closing(LmdbSubject(path).backend) as backend:
            fill(backend, 10, 10)
            flush(backend)
    assert check_file(str(path)).trees["key"].rows == flushes + 1


def test_offline_defrag_repeated_under_a_reader_keeps_the_data(tmp_path: Path) -> None:
    layout = DataDir.at(str(tmp_path))
    prepare(RealFileSystem(), layout).release()
    with closing(LmdbSubject(Path(layout.database)).backend) as backend:
        write(backend, 3)
    with other_reader(Path(layout.database)):
        for _ in range(2):
            assert run(["defrag", "--data-dir", layout.root]) == 0
    assert check_file(layout.database).totals.appended == 3


def test_reader_without_lmdbs_lock_file_keeps_its_view(tmp_path: Path) -> None:
    """The link hides the lock file, like a read-only mount. The reader begins during a flush."""
    (tmp_path / "link").symlink_to("db")
    command = [sys.executable, "-c", READ, str(tmp_path / "link")]
    with closing(LmdbSubject(tmp_path / "db").backend) as backend:
        write(backend, 10)
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child:
            assert child.stdout and child.stdout.readline()
            (tmp_path / "db").rename(tmp_path / "hidden")  # this flush misses the reader
            write(backend, 1, first=11)
            (tmp_path / "hidden").rename(tmp_path / "db")
            write(backend, 20, first=12)
            assert child.communicate()[0] == b"10\n"


def test_read_during_which_the_member_starts_fails(tmp_path: Path) -> None:
    layout = DataDir.at(str(tmp_path))
    prepare(RealFileSystem(), layout).release()
    os.utime(Path(layout.member, LOCK_NAME), (1, 1))
    LmdbSubject(Path(layout.database)).backend.close()
    with pytest.raises(FatalError, match="try again"), open_file(layout.database):
        prepare(RealFileSystem(), layout).release()
        append(Path(layout.database), 1)


def test_large_values_are_read_in_small_batches(tmp_path: Path) -> None:
    append(tmp_path / "db", 1)
    with open_file(str(tmp_path / "db")) as reader:
        assert max(map(len, reader.items("key"))) <= 2
        scanner = KeyTableScanner(LmdbDatabase("db", reader))
        assert 3 <= len(scanner.scan(b"", b"\xff", 500, bytes_max=3_000_000)) <= 4
