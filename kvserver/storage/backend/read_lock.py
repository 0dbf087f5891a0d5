"""The lock with which another process keeps a member from reusing the pages that it reads.

LMDB's own lock file can't do that: it must be writable, it outlives a replaced database, and it
identifies processes by their ID, which is 1 in every container. So only the writer uses that file.
A reader locks one byte of the database itself, and the writer looks for that before each flush."""

from __future__ import annotations

import fcntl
import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from struct import Struct
from typing import Final

from kvserver.storage.filesystem import F_OFD_GETLK, F_OFD_SETLK

_FLOCK: Final = Struct("hhqqi4x")
OFFSET: Final = 1 << 62
"""Beyond all data, because some network file systems reject writes to a locked range."""


@contextmanager
def read_lock(path: str) -> Iterator[os.stat_result]:
    """Hold the lock, and yield the status of the locked file. Needs only read access."""
    with open(path, "rb", buffering=0) as file:
        with suppress(OSError):  # a copy may be on a file system without locks
            fcntl.fcntl(file, F_OFD_SETLK, _request(fcntl.F_RDLCK))
        yield os.fstat(file.fileno())


def has_readers(path: str) -> bool:
    """Whether a process is known to hold the lock."""
    try:
        with open(path, "rb", buffering=0) as file:
            found = fcntl.fcntl(file, F_OFD_GETLK, _request(fcntl.F_WRLCK))
    except OSError:
        return False
    return bool(_FLOCK.unpack(found)[0] != fcntl.F_UNLCK)


def _request(kind: int) -> bytes:
    return _FLOCK.pack(kind, os.SEEK_SET, OFFSET, 1, 0)
