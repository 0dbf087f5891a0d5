"""The lock that gives a database file either one writer or any number of readers, as in etcd.

The writer is usually a member, and the readers are tools such as `kvutl`. They exclude each other,
because a member can't reuse pages while another process reads them. The file would then grow until
it reaches the quota.

Readers don't use LMDB's own lock file, because that file:

- requires write access;
- remains when the database is replaced;
- identifies processes by their ID, which is 1 in every container."""

from __future__ import annotations

from typing import BinaryIO, Final, Literal

from kvserver.errors import FatalError
from kvserver.platform import system

OFFSET: Final = 1 << 62
"""The position of the locked byte. It is beyond all data, because some network file systems reject
writes to a locked range."""


def read_lock(path: str) -> BinaryIO:
    """Lock out writers until the returned file is closed. Raises `FatalError` if a writer has the
    lock, and `OSError` if the file can't be opened."""
    return _lock(path, "rb", "a running member: save a snapshot of it instead")


def write_lock(path: str) -> BinaryIO:
    """Lock out readers and other writers until the returned file is closed. Raises `FatalError` if
    the file is already locked, and `OSError` if it can't be opened."""
    return _lock(path, "r+b", "another program, such as kvutl: stop it first")


def _lock(path: str, mode: Literal["rb", "r+b"], holder: str) -> BinaryIO:
    file = open(path, mode, buffering=0)  # noqa: SIM115  # the caller closes it
    try:
        is_locked = system.lock(file.fileno(), is_shared=mode == "rb", offset=OFFSET)
    except OSError:
        return file  # continue without a lock, because some file systems don't support locks
    if not is_locked:
        file.close()
        raise FatalError(f"{path!r} is in use by {holder}")
    return file
