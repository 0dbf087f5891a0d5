"""A flush that takes several transactions is atomic for snapshots, tools and restarts."""

from __future__ import annotations

import shutil
from collections.abc import Callable, Iterable
from contextlib import closing
from itertools import chain
from pathlib import Path

import pytest

from kvserver.storage.backend.api import Pair
from kvserver.storage.backend.file_reader import open_file
from kvserver.storage.backend.lmdb import LmdbBackend
from kvserver.storage.backend.tables import KEY
from tests.storage.backend.backends import MAP_SIZE_BYTES, fill, flush, revision_key

TOMBSTONES = [(revision_key(5, sub, tombstone=True), bytes(1000)) for sub in range(2000)]


class BeforeEachSlice:
    """A grant that calls a function."""

    def __init__(self, function: Callable[[], None]) -> None:
        self._function = function

    def __enter__(self) -> None:
        self._function()

    def __exit__(self, *_: object) -> None:
        pass


def joined(pieces: Iterable[list[Pair]]) -> list[Pair]:
    return list(chain(*pieces))


def apply_entries(backend: LmdbBackend) -> None:
    fill(backend, 4, 4)
    backend.append_tombstones(TOMBSTONES)
    backend.put("lease", b"id", b"lease")
    fill(backend, 6, 6)


def flush_calling(backend: LmdbBackend, function: Callable[[], None]) -> None:
    job = backend.begin_flush()
    assert job is not None
    job.run(BeforeEachSlice(function))
    backend.finish_flush(job)


@pytest.fixture(params=["empty", "with records"])
def backend(request: pytest.FixtureRequest, open_lmdb: Callable[..., LmdbBackend]) -> LmdbBackend:
    opened = open_lmdb()
    if request.param == "with records":
        fill(opened, 2, 3)
        flush(opened)
    return opened


def files_during_flush(backend: LmdbBackend) -> list[str]:
    """Copies of the file as a crash before each slice would leave it."""
    path = backend._environment.path
    copies: list[str] = []
    apply_entries(backend)
    flush_calling(backend, lambda: copies.append(shutil.copy(path, f"{path}.{len(copies)}")))
    assert len({Path(copy).stat().st_size for copy in copies}) > 2, "several commits"
    return copies


def test_snapshots_have_every_record_once(backend: LmdbBackend) -> None:
    apply_entries(backend)
    expected = joined(backend.scan_all())

    def check() -> None:
        with closing(backend.open_snapshot()) as snapshot:
            assert joined(snapshot.items(KEY)) == expected
            assert joined(snapshot.items("lease")) == [(b"id", b"lease")]

    flush_calling(backend, check)
    check()


def test_tools_read_the_previous_flush(backend: LmdbBackend) -> None:
    before = joined(backend.scan_all())
    for path in files_during_flush(backend):
        with open_file(path) as reader:
            assert joined(reader.items(KEY)) == before
            assert list(reader.descending(KEY)) == before[::-1]
            assert [(key, reader.get(KEY, key)) for key, _ in before] == before
            assert reader.get(KEY, revision_key(4)) is None


def test_restart_rolls_back_and_applies_again(backend: LmdbBackend) -> None:
    before = backend.marks, joined(backend.scan_all())
    for path in files_during_flush(backend):
        with closing(LmdbBackend(path, MAP_SIZE_BYTES)) as restarted:
            assert (restarted.marks, joined(restarted.scan_all())) == before
            apply_entries(restarted)
            flush(restarted)
        with closing(LmdbBackend(path, MAP_SIZE_BYTES)) as restarted:
            assert restarted.durable_index == 6
            assert joined(restarted.scan_all()) == joined(backend.scan_all())
