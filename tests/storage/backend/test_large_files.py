"""The room and the memory that copies of a database need."""

from __future__ import annotations

import tracemalloc
from contextlib import closing
from pathlib import Path

import pytest

from kvserver.storage.backend.intact_rows import UndamagedRows
from kvserver.storage.backend.lmdb import LmdbBackend
from kvserver.storage.backend.record_size import stored_bytes
from kvserver.storage.backend.tables import KEY
from kvserver.storage.bbolt.importer import Importer
from kvserver.storage.mvcc.revision import revision_key

pytestmark = pytest.mark.integration


def write_records(path: Path, count: int, record_bytes: int) -> None:
    with closing(LmdbBackend(str(path), 2**30)) as backend:
        for revision in range(1, count + 1):
            backend.append(revision_key(revision, 0), bytes(record_bytes))
        Importer(backend).flush()


@pytest.mark.parametrize("record_bytes", [100, 1400, 2100, 4100, 50_000])
def test_estimate_is_close_to_the_size_of_the_file(tmp_path: Path, record_bytes: int) -> None:
    count = 3_000_000 // record_bytes
    write_records(tmp_path / "db", count, record_bytes)
    estimate = count * stored_bytes(record_bytes)
    assert estimate == pytest.approx((tmp_path / "db").stat().st_size, rel=0.05)


def test_undamaged_rows_are_read_with_little_memory(tmp_path: Path) -> None:
    write_records(tmp_path / "db", 50, 1_000_000)  # all in one leaf
    tracemalloc.start()
    try:
        with (tmp_path / "db").open("rb") as file:
            rows = UndamagedRows(file.fileno()).items(KEY)
            assert sum(len(record) for _, record in rows) == 50_000_000
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 25_000_000
