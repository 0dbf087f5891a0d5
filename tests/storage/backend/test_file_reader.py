"""A database is read while another process writes it."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from kvserver.storage.backend.api import Backend
from kvserver.storage.backend.check import check_file
from kvserver.storage.backend.file_reader import open_file
from kvserver.storage.datadir import DataDir, prepare
from kvserver.storage.filesystem import RealFileSystem
from kvserver.tools.kvutl.main import run
from tests.storage.backend.backends import LmdbSubject, fill, flush

READ = """
import sys
from kvserver.storage.backend.file_reader import open_file
with open_file(sys.argv[1]):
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
def other_reader(path: Path) -> Iterator[None]:
    """Read the file in another process, and kill that at the end."""
    command = [sys.executable, "-c", READ, str(path)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child:
        assert child.stdout and child.stdout.readline()
        yield
        child.kill()


def write(backend: Backend, flushes: int) -> None:
    for main in range(1, flushes + 1):
        fill(backend, main, main)
        flush(backend)


def test_killed_reader_does_not_make_the_file_grow(tmp_path: Path) -> None:
    with closing(LmdbSubject(tmp_path / "db").backend) as backend:
        with other_reader(tmp_path / "db"):
            pass
        write(backend, 50)
        assert backend.size_bytes < 5 * backend.size_in_use_bytes


@pytest.mark.parametrize("flushes", [3, 4])
def test_file_replaced_under_a_reader_keeps_its_data(tmp_path: Path, flushes: int) -> None:
    path = tmp_path / "db"
    with closing(LmdbSubject(path).backend) as backend:
        write(backend, flushes)
    with other_reader(path):
        assert run(["compact", str(path), "-o", str(tmp_path / "copy")]) == 0
        (tmp_path / "copy").rename(path)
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
    append(tmp_path / "db", 1)
    with open_file(str(tmp_path / "db")) as reader:
        assert max(map(len, reader.items("key"))) <= 2
