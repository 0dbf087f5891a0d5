"""A database is read by a tool, which excludes its member."""

from __future__ import annotations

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
from kvserver.storage.datadir import DataDir, prepare
from kvserver.storage.filesystem import RealFileSystem
from kvserver.tools.kvutl.database import LmdbDatabase
from kvserver.tools.kvutl.main import run
from kvserver.tools.kvutl.maintenance import KeyTableScanner
from tests.storage.backend.backends import LmdbSubject, fill, flush

pytestmark = pytest.mark.integration

READ = """
import sys
from kvserver.storage.backend.file_reader import open_file
with open_file(sys.argv[1]) as reader:
    print(flush=True)
    sys.stdin.read()
"""
READ_WITH_LMDB = """
import sys, lmdb
with lmdb.open(sys.argv[1], subdir=False, readonly=True):
    print(flush=True)
    sys.stdin.read()
"""


@contextmanager
def other_reader(path: Path, program: str = READ) -> Iterator[None]:
    """Read the file in another process, and kill that at the end."""
    command = [sys.executable, "-c", program, str(path)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child:
        assert child.stdout and child.stdout.readline()
        yield
        child.kill()


def write(backend: Backend, flushes: int) -> None:
    for main in range(1, flushes + 1):
        fill(backend, main, main)
        flush(backend)


def test_database_of_a_running_member_is_refused(tmp_path: Path) -> None:
    (tmp_path / "link").symlink_to("db")
    with (
        closing(LmdbSubject(tmp_path / "db").backend),
        pytest.raises(FatalError, match="in use by a running member"),
        open_file(str(tmp_path / "link")),
    ):
        pass


def test_member_does_not_open_a_database_until_its_reader_ends(tmp_path: Path) -> None:
    LmdbSubject(tmp_path / "db").backend.close()
    with other_reader(tmp_path / "db"), pytest.raises(FatalError, match="such as kvutl"):
        LmdbSubject(tmp_path / "db")
    LmdbSubject(tmp_path / "db").backend.close()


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


def test_large_values_are_read_in_small_batches(tmp_path: Path) -> None:
    with closing(LmdbSubject(tmp_path / "db").backend) as backend:
        fill(backend, 1, 11, size_bytes=1 << 20)
        flush(backend)
    with open_file(str(tmp_path / "db")) as reader:
        assert max(map(len, reader.items("key"))) <= 2
        scanner = KeyTableScanner(LmdbDatabase("db", reader))
        assert 3 <= len(scanner.scan(b"", b"\xff", 500, bytes_max=3_000_000)) <= 4
