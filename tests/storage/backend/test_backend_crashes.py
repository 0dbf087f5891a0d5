"""Kills a process during flushes and defragmentations (spec/storage.md §5).

After each kill, the file must open with the consistent index of some flush, which is at least the
last one reported as durable. Its contents must be exactly the effects of the entries up to that
index.
"""

from __future__ import annotations

import os
import random
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from kvserver.storage.backend.lmdb import LmdbBackend
from tests.storage.backend.backends import MAP_SIZE_BYTES
from tests.storage.backend.crash_child import ENTRIES_PER_FLUSH, KEPT_RECORDS

pytestmark = pytest.mark.integration

ROOT = Path(__file__).parents[3]


class Child:
    """One run of the writing process; `durable` is the last index that it reported."""

    def __init__(self, path: Path, first: int, failpoint: str = "") -> None:
        command = [sys.executable, "-m", "tests.storage.backend.crash_child", str(path), str(first)]
        self.durable = first - 1
        self._process = subprocess.Popen(
            [*command, *filter(None, [failpoint])], cwd=ROOT, stdout=subprocess.PIPE, text=True
        )

    def read(self, lines: int) -> None:
        """Read up to `lines` lines of the child's output, and update `durable`."""
        assert self._process.stdout is not None
        for _ in range(lines):
            line = self._process.stdout.readline()
            if not line:
                return
            self.durable = max(self.durable, int(line.split()[1]))

    def kill(self) -> None:
        os.kill(self._process.pid, signal.SIGKILL)

    def wait_killed(self) -> None:
        """Read the remaining output, and check that the process ended by SIGKILL."""
        self.read(10**6)
        assert self._process.wait(timeout=30) == -signal.SIGKILL
        assert self._process.stdout is not None
        self._process.stdout.close()


def check(path: Path, at_least: int) -> int:
    """Check the invariants of a file after a crash, and return its consistent index."""
    backend = LmdbBackend(str(path), MAP_SIZE_BYTES)
    index = backend.durable_index
    assert index >= at_least
    assert index % ENTRIES_PER_FLUSH == 0
    records = [pair for piece in backend.scan_all() for pair in piece]
    expected = range(max(1, index - KEPT_RECORDS + 1), index + 1)
    assert [record[:8] for _, record in records] == [number.to_bytes(8) for number in expected]
    assert backend.get_from("lease", b"last") == (index.to_bytes(8) if index else None)
    assert (os.stat(path).st_mode & 0o777) == 0o600
    backend.close()
    assert sorted(file.name for file in path.parent.iterdir()) == ["db", "db-lock"]
    return index


@pytest.mark.parametrize(
    ("failpoint", "index", "has_copy"),
    [
        ("beforeCommit", 14, False),
        ("afterCommit", 21, False),
        ("defragBeforeCopy", 35, False),
        ("defragBeforeRename", 35, True),
    ],
)
def test_backend_killed_at_a_failpoint_recovers_its_last_commit(
    tmp_path: Path, failpoint: str, index: int, has_copy: bool
) -> None:
    path = tmp_path / "db"
    child = Child(path, 1, failpoint)
    child.wait_killed()
    assert any(".tmp." in file.name for file in tmp_path.iterdir()) == has_copy
    assert check(path, child.durable) == index


def test_backend_killed_repeatedly_at_random_times_loses_no_durable_data(tmp_path: Path) -> None:
    """Each process continues where the previous one was killed (spec/storage.md §8 case 8)."""
    path = tmp_path / "db"
    moments = random.Random(8)
    index = 0
    for _ in range(8):
        child = Child(path, index + 1)
        child.read(1 + moments.randrange(40))
        child.kill()
        child.wait_killed()
        index = check(path, child.durable)
    assert index > 0


@pytest.mark.parametrize("renamed", ["neither", "data", "both"])
def test_backend_killed_between_the_renames_of_a_defragmentation_recovers(
    tmp_path: Path, renamed: str
) -> None:
    """The data file is renamed before the lock file. The backend opens after none, one or both
    renames."""
    path = tmp_path / "db"
    child = Child(path, 1, "defragBeforeRename")
    child.wait_killed()
    if renamed != "neither":
        os.rename(tmp_path / "db.tmp.1", path)
    if renamed == "both":
        os.rename(tmp_path / "db.tmp.1-lock", tmp_path / "db-lock")
    assert check(path, child.durable) == 35
