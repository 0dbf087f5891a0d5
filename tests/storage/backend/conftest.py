"""Fixtures that run each test of `api.Backend` on `MemoryBackend` and on LMDB."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from kvserver.limits import BACKEND_LIMITS, BackendLimits
from kvserver.storage.backend.lmdb import LmdbBackend
from tests.storage.backend.backends import (
    MAP_SIZE_BYTES,
    LmdbSubject,
    MemorySubject,
    Subject,
)


@pytest.fixture(params=["memory", "lmdb"])
def subject(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Subject]:
    subject = MemorySubject() if request.param == "memory" else LmdbSubject(tmp_path / "db")
    yield subject
    subject.backend.close()


@pytest.fixture
def open_lmdb(tmp_path: Path) -> Iterator[Callable[..., LmdbBackend]]:
    """Yield a function that opens a backend at `tmp_path / "db"`. All are closed after the test."""
    opened: list[LmdbBackend] = []

    def open_one(
        map_size_bytes: int = MAP_SIZE_BYTES, limits: BackendLimits = BACKEND_LIMITS
    ) -> LmdbBackend:
        opened.append(LmdbBackend(str(tmp_path / "db"), map_size_bytes, limits))
        return opened[-1]

    yield open_one
    for backend in opened:
        backend.close()
