"""The disk space that the console leaves free, and the errors of a disk that is full anyway.

The console's database, and by default a member, use the same disk as the console's large files:
snapshots and their indexes, uploads, previews and the continuous backup. A member stops if its disk
is full, so all these files are written with the same reserve."""

from __future__ import annotations

import errno
import sqlite3
from contextlib import AbstractContextManager
from pathlib import Path

from kvserver.storage.temporary import Room, temporary_files_leaving

FREE_BYTES_MIN = 64 * 2**20
BUFFERED_BYTES_MAX = 3 * 2**20
"""The data that SQLite may have accepted, but not yet written to its file."""
RESERVE_BYTES = FREE_BYTES_MIN + BUFFERED_BYTES_MAX
SMALL_PLAN_BYTES = 512 * 2**10
DISK_FULL = (
    "The console's disk is full. Free up space on the disks of its data directory, its temporary "
    "files and its database, and then try again."
)
POSTGRES_DISK_FULL = "53100"


def is_disk_full(error: BaseException | None) -> bool:
    """Whether a full disk or an exceeded quota has caused `error`. Django wraps such errors."""
    if error is None:
        return False
    # SQLite reports SHMSIZE if it opens a database, and has no space for the index of its WAL.
    sqlite_codes = (sqlite3.SQLITE_FULL, sqlite3.SQLITE_IOERR_SHMSIZE)
    return (
        getattr(error, "errno", None) in (errno.ENOSPC, errno.EDQUOT)
        or getattr(error, "sqlite_errorcode", None) in sqlite_codes
        or getattr(error, "sqlstate", None) == POSTGRES_DISK_FULL
        or is_disk_full(error.__context__)
    )


def room_in(directory: Path) -> Room:
    """Return the space that the console may use in `directory`, which need not exist yet."""
    while not directory.exists():
        directory = directory.parent
    return Room(str(directory), RESERVE_BYTES)


def reserve_on_disks_of(*directories: Path) -> AbstractContextManager[None]:
    """Make temporary files leave the reserve too, if they share a disk with these directories."""
    return temporary_files_leaving(RESERVE_BYTES, on_disks_of=directories)


class PlanSpace:
    """Counts the disk space of a change to many keys, and decides whether it fits.

    Two kinds of plans may use a part of the reserve. A deletion is a way to free up space, and its
    plan has no values. A small plan lets a person undo a mistake while the disk is almost full."""

    def __init__(self, directory: Path, *, is_deletion: bool) -> None:
        self.used_bytes = 0
        self._is_deletion = is_deletion
        self._room = room_in(directory)
        self._room_with_reserve = Room(str(directory))

    def take(self, size_bytes: int) -> bool:
        """Count `size_bytes` more, and return whether they fit."""
        self.used_bytes += size_bytes
        may_use_reserve = self._is_deletion or self.used_bytes <= SMALL_PLAN_BYTES
        return (self._room_with_reserve if may_use_reserve else self._room).fits(size_bytes)
