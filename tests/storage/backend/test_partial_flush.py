"""Databases that an earlier Keydeck left between two transactions of one flush."""

from __future__ import annotations

from contextlib import closing
from itertools import chain
from pathlib import Path

import lmdb
import pytest

from kvserver.errors import FatalError
from kvserver.storage.backend.file_reader import open_file
from kvserver.storage.backend.lmdb import LmdbBackend
from tests.storage.backend.backends import MAP_SIZE_BYTES, fill, flush, revision_key
from tests.support.database_files import remove_checksums

PARTIAL = [
    (revision_key(4), b"put"),
    *((revision_key(5, sub, tombstone=True), bytes(100)) for sub in range(500)),
]


def write_crashed_database(path: str, last_revision: int) -> None:
    """Write revisions 2 to `last_revision`, then the first transaction of a partial flush."""
    with closing(LmdbBackend(path, MAP_SIZE_BYTES)) as backend:
        fill(backend, 2, last_revision)
        backend.set_applied_position(last_revision, 1, b"")
        flush(backend)
    remove_checksums(path)
    with lmdb.open(path, subdir=False, max_dbs=1) as file, file.begin(write=True) as txn:
        txn.cursor(file.open_db(b"key", txn=txn)).putmulti(PARTIAL, append=True)
        txn.put(b"partialFlush", PARTIAL[0][0])


def revision_keys(backend: LmdbBackend) -> list[bytes]:
    return [key for key, _ in chain(*backend.scan_all())]


@pytest.mark.parametrize("last_revision", [1, 3])
def test_opening_the_database_rolls_back_an_incomplete_flush(
    tmp_path: Path, last_revision: int
) -> None:
    path = str(tmp_path / "db")
    write_crashed_database(path, last_revision)
    complete = [revision_key(main) for main in range(2, last_revision + 1)]
    with closing(LmdbBackend(path, MAP_SIZE_BYTES)) as backend:
        assert (backend.durable_index, revision_keys(backend)) == (last_revision, complete)
        fill(backend, 4, 4)
        flush(backend)
    with closing(LmdbBackend(path, MAP_SIZE_BYTES)) as backend:
        assert revision_keys(backend) == [*complete, revision_key(4)], "the marker is gone"


def test_offline_tools_reject_a_database_with_an_incomplete_flush(tmp_path: Path) -> None:
    path = str(tmp_path / "db")
    write_crashed_database(path, 3)
    with pytest.raises(FatalError, match="incomplete flush"), open_file(path):
        pytest.fail("the file was opened")
