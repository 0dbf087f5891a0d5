"""Both backends behind one face: every rule of `api.Backend` is tested on the fake and on LMDB."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from kvserver.storage.backend.lmdb import LmdbBackend
from tests.storage.backend.backends import (
    MAP_SIZE_BYTES,
    LmdbSubject,
    MemorySubject,
    Subject,
)


@pytest.fixture(params=["memory", "lmdb"])
def subject(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Subject]:
    made = MemorySubject() if request.param == "memory" else LmdbSubject(tmp_path / "db")
    yield made
    made.backend.close()


@pytest.fixture
def open_lmdb(tmp_path: Path) -> Iterator[Callable[..., LmdbBackend]]:
    """Opens backends at `tmp_path / "db"` and closes those that are left."""
    opened: list[LmdbBackend] = []

    def open_one(map_size_bytes: int = MAP_SIZE_BYTES) -> LmdbBackend:
        opened.append(LmdbBackend(str(tmp_path / "db"), map_size_bytes))
        return opened[-1]

    yield open_one
    for backend in opened:
        backend.close()
