"""Backends under test, and records for them."""

from __future__ import annotations

import resource
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Protocol

from kvserver.storage.backend.api import NO_PAUSE, Backend, DefragmentResult
from kvserver.storage.backend.lmdb import LmdbBackend
from tests.support.storage.memory_backend import MemoryBackend

MAP_SIZE_BYTES = 64 * 1024 * 1024


class Subject(Protocol):
    """A backend that can be stopped and started."""

    backend: Backend

    def crash(self) -> None:
        """Drop what isn't durable and start again."""


class MemorySubject:
    def __init__(self) -> None:
        self._memory = MemoryBackend()
        self.backend: Backend = self._memory

    def crash(self) -> None:
        self._memory = self._memory.after_crash()
        self.backend = self._memory


class LmdbSubject:
    def __init__(self, path: Path) -> None:
        self.path = str(path)
        self.backend: Backend = LmdbBackend(self.path, MAP_SIZE_BYTES)

    def crash(self) -> None:
        self.backend.close()
        self.backend = LmdbBackend(self.path, MAP_SIZE_BYTES)


def revision_key(main: int, sub: int = 0, tombstone: bool = False) -> bytes:
    return main.to_bytes(8) + b"_" + sub.to_bytes(8) + (b"t" if tombstone else b"")


def flush(backend: Backend) -> int:
    """Flush in the calling thread, and return the durable index."""
    job = backend.begin_flush()
    assert job is not None
    job.run(NO_PAUSE)
    return backend.finish_flush(job)


def fill(backend: Backend, first: int, last: int, size_bytes: int = 100) -> None:
    """Append one record for each revision from `first` to `last`, and use the revision as
    consistent index."""
    for main in range(first, last + 1):
        backend.append(revision_key(main), main.to_bytes(8) + bytes(size_bytes))
        backend.set_applied_position(main, 1, b"")


@contextmanager
def file_size_limit(size_bytes: int) -> Iterator[None]:
    """Simulate a full disk: writes beyond `size_bytes` fail."""
    old = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (size_bytes, old[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, old)


def defragment(backend: LmdbBackend) -> DefragmentResult:
    job = backend.begin_defragment()
    assert job is not None
    job.run(NO_PAUSE)
    result, close_old = backend.finish_defragment(job)
    close_old.run(NO_PAUSE)
    return result if result.is_finished else defragment(backend)
