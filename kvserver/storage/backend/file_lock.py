"""The lock that gives a database file either one writer or any number of readers, as in etcd.

A member couldn't reuse pages while another process reads, so its file would grow to the quota.
LMDB's own lock file is used only by the writer: it must be writable, it outlives a replaced
database, and it identifies processes by their ID, which is 1 in every container."""

from __future__ import annotations

import fcntl
import os
import struct
from typing import BinaryIO, Final, Literal

from kvserver.errors import FatalError
from kvserver.storage.filesystem import F_OFD_SETLK

OFFSET: Final = 1 << 62
"""Beyond all data, because some network file systems reject writes to a locked range."""


def read_lock(path: str) -> BinaryIO:
    """Exclude a writer until the result is closed. Raises `FatalError` or `OSError`."""
    return _lock(path, "rb", fcntl.F_RDLCK, "a running member: save a snapshot of it instead")


def write_lock(path: str) -> BinaryIO:
    """Exclude all others until the result is closed. Raises `FatalError` or `OSError`."""
    return _lock(path, "r+b", fcntl.F_WRLCK, "another program, such as kvutl: end it first")


def _lock(path: str, mode: Literal["rb", "r+b"], kind: int, holder: str) -> BinaryIO:
    file = open(path, mode, buffering=0)  # noqa: SIM115  # the caller closes it
    try:
        fcntl.fcntl(file, F_OFD_SETLK, struct.pack("hhqqi4x", kind, os.SEEK_SET, OFFSET, 1, 0))
    except (BlockingIOError, PermissionError):
        file.close()
        raise FatalError(f"{path!r} is in use by {holder}") from None
    except OSError:
        pass  # a copy may be on a file system without locks
    return file
