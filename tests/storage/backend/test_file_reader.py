"""A database is read while another process writes it."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

from kvserver.storage.backend.check import check_file
from kvserver.storage.backend.file_reader import open_file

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
