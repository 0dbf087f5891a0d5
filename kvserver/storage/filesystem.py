"""The file system functions for the WAL, the snapshot files and the data directory.

These parts use the `FileSystem` interface instead of `os`, so that tests can simulate a crash at
every point (tests/support/storage/sim_fs.py). The interface guarantees only what a journalling file
system guarantees:

- Written bytes are durable after `sync` of the file.
- A `write` with `sync=True` makes its own bytes durable, but not those of earlier writes.
- Creating, renaming or removing a file is durable after `sync_dir` of its directory.
- Before a sync, sectors of 512 bytes reach the disk in any order, each whole or not at all.

Errors are `OSError`, as the operating system gives them. Callers treat any error of a write or a
sync as fatal and never try again: after a failed fsync the kernel may have dropped the data.

A file is *damaged* if it has wrong bytes, is missing from a readable directory, or reading it fails
with an error in `system.BAD_SECTOR`. Any other error says nothing about the file, and must not
start a repair.
"""

from __future__ import annotations

import errno
import os
import shutil
import stat
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Protocol

from kvserver.limits import SNAPSHOT_DISK_RESERVE_BYTES
from kvserver.observability.logs import NULL_LOGGER, Logger
from kvserver.platform import system

FILE_MODE = 0o600
DIRECTORY_MODE = 0o700
LOST_AND_FOUND = "lost+found"
"""The directory that a new volume may contain. It is ignored in checks for an empty directory."""


class FileSystem(Protocol):
    """Blocking file operations. A handle is an int. Relative paths start at the working
    directory."""

    def create(self, path: str) -> int:
        """Create a file with mode 0600, and open it for reading and writing. Raises
        `FileExistsError` if `path` exists."""

    def open(self, path: str) -> int:
        """Open an existing file for reading and writing."""

    def close(self, handle: int) -> None:
        """Close a file, and release the lock that its handle holds."""

    def read_file(self, path: str, size_max: int = -1) -> bytes:
        """Return a file's content, or its first `size_max` bytes."""

    def read(self, handle: int, size: int, offset: int) -> bytes:
        """Read up to `size` bytes at `offset`. A short result doesn't imply the end of the file."""

    def size(self, handle: int) -> int: ...

    def write(self, handle: int, data: bytes, offset: int, *, sync: bool) -> None:
        """Write all of `data` at `offset`; with `sync` these bytes are durable on return."""

    def sync(self, handle: int) -> None:
        """Make the whole file's content and size durable."""

    def truncate(self, handle: int, size: int) -> None: ...

    def allocate(self, handle: int, size: int) -> None:
        """Reserve zero-filled space up to `size`; never shrinks the file."""

    def deallocate(self, handle: int, offset: int, size: int) -> bool:
        """Free the space of bytes that are no longer needed. Return False if the file system
        can't."""

    def lock(self, handle: int) -> bool:
        """Lock the file exclusively, without waiting. Return False if the file is already
        locked."""

    def lock_shared(self, handle: int) -> bool:
        """Take a shared lock on the file. Return False if the file is locked exclusively."""

    def rename(self, source: str, target: str) -> None: ...

    def unlink(self, path: str) -> None: ...

    def exists(self, path: str) -> bool:
        """Whether `path` exists. Raises `OSError` if the check fails, e.g. for lack of
        permission."""

    def is_dir(self, path: str) -> bool:
        """Whether `path` is a directory. Raises `OSError` if the check fails."""

    def volume(self, path: str) -> int:
        """Return a number that is equal for paths on the same file system."""

    def free_bytes(self, path: str) -> int:
        """Return the space that this user may fill on the file system of `path`."""

    def listdir(self, path: str) -> list[str]:
        """Return the names in a directory, sorted."""

    def make_dir(self, path: str) -> None:
        """Make one directory with mode 0700, regardless of the umask."""

    def remove_tree(self, path: str) -> None: ...

    def sync_dir(self, path: str) -> None:
        """Make the directory's entries durable."""

    def mode(self, path: str) -> int:
        """Return the permission bits of `path`."""

    def set_mode(self, path: str, mode: int) -> None: ...

    def copy_owner(self, model: str, path: str) -> None:
        """Give the file `path` the same user and group as the file `model`. Does nothing unless
        this process runs as root and root owns `path`."""


class RealFileSystem:
    """The `FileSystem` of the operating system. Safe to use from any thread."""

    def __init__(self, *, syncs: bool = True, log: Logger = NULL_LOGGER) -> None:
        """With `syncs=False` (`--unsafe-no-fsync`), files are never synced to disk."""
        self._syncs = syncs
        self._log = log
        self._sync_flag = system.synced_write_flag()

    def create(self, path: str) -> int:
        return os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, FILE_MODE)

    def open(self, path: str) -> int:
        return os.open(path, os.O_RDWR | os.O_CLOEXEC)

    def close(self, handle: int) -> None:
        os.close(handle)

    def read_file(self, path: str, size_max: int = -1) -> bytes:
        with open(path, "rb") as file:
            return file.read(size_max)

    def read(self, handle: int, size: int, offset: int) -> bytes:
        return os.pread(handle, size, offset)

    def size(self, handle: int) -> int:
        return os.fstat(handle).st_size

    def write(self, handle: int, data: bytes, offset: int, *, sync: bool) -> None:
        sync = sync and self._syncs
        if sync and self._sync_flag:
            try:
                _write_synced(handle, data, offset, self._sync_flag)
                return
            except OSError as error:
                if error.errno not in system.NOT_SUPPORTED:
                    raise
                self._sync_flag = 0
                self._log.warn(
                    "pwritev2 with RWF_DSYNC is not supported here (Linux has it since 4.7); "
                    "using pwrite and fdatasync, which are slower",
                    error=str(error),
                )
        written = os.pwrite(handle, data, offset)
        while written < len(data):
            written += os.pwrite(handle, memoryview(data)[written:], offset + written)
        if sync:
            system.sync_data(handle)

    def sync(self, handle: int) -> None:
        if self._syncs:
            system.sync(handle)

    def truncate(self, handle: int, size: int) -> None:
        os.ftruncate(handle, size)

    def allocate(self, handle: int, size: int) -> None:
        if size > self.size(handle):
            system.allocate(handle, size)

    def deallocate(self, handle: int, offset: int, size: int) -> bool:
        return system.deallocate(handle, offset, size)

    def lock(self, handle: int) -> bool:
        return system.lock(handle)

    def lock_shared(self, handle: int) -> bool:
        return system.flock(handle, is_shared=True)

    def rename(self, source: str, target: str) -> None:
        os.rename(source, target)

    def unlink(self, path: str) -> None:
        os.unlink(path)

    def exists(self, path: str) -> bool:
        with suppress(FileNotFoundError, NotADirectoryError):
            os.lstat(path)
            return True
        return False

    def is_dir(self, path: str) -> bool:
        with suppress(FileNotFoundError, NotADirectoryError):
            return stat.S_ISDIR(os.stat(path).st_mode)
        return False

    def volume(self, path: str) -> int:
        return os.stat(path).st_dev

    def free_bytes(self, path: str) -> int:
        return shutil.disk_usage(path).free

    def listdir(self, path: str) -> list[str]:
        return sorted(os.listdir(path))

    def make_dir(self, path: str) -> None:
        os.mkdir(path, DIRECTORY_MODE)

    def remove_tree(self, path: str) -> None:
        shutil.rmtree(path)

    def sync_dir(self, path: str) -> None:
        if not self._syncs:
            return
        handle = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            system.sync(handle)
        finally:
            os.close(handle)

    def mode(self, path: str) -> int:
        return os.stat(path).st_mode & 0o7777

    def set_mode(self, path: str, mode: int) -> None:
        os.chmod(path, mode)

    def copy_owner(self, model: str, path: str) -> None:
        if os.geteuid() == 0 and os.lstat(path).st_uid == 0:
            owner = os.stat(model)
            with suppress(PermissionError):  # root without CAP_CHOWN, as in containers
                os.lchown(path, owner.st_uid, owner.st_gid)


@contextmanager
def closing_handle(fs: FileSystem, handle: int) -> Iterator[int]:
    try:
        yield handle
    finally:
        fs.close(handle)


def read_or_empty(fs: FileSystem, path: str, size_max: int = -1) -> bytes:
    """Return a file's content, or b"" if the file is missing or has a bad sector. Raises `OSError`
    for any other failure."""
    try:
        return fs.read_file(path, size_max)
    except OSError as error:
        if error.errno not in (errno.ENOENT, errno.ENOTDIR, *system.BAD_SECTOR):
            raise
        return b""


def require_space(fs: FileSystem, directory: str, size_bytes: int) -> None:
    """Raise `OSError` (ENOSPC) unless the disk of `directory` has room for `size_bytes` plus a
    reserve. The reserve keeps a copy of the database from using the space that the member's own
    writes need."""
    needed = size_bytes + SNAPSHOT_DISK_RESERVE_BYTES
    free = fs.free_bytes(directory)
    if free < needed:
        reason = f"too little space left in {directory}: {free} bytes are free, {needed} are needed"
        raise OSError(errno.ENOSPC, reason)


def file_bytes(fs: FileSystem, path: str) -> int:
    """Return the size of a file."""
    with closing_handle(fs, fs.open(path)) as handle:
        return fs.size(handle)


def write_file(fs: FileSystem, path: str, content: bytes) -> None:
    """Create or replace a file and sync its content. This isn't atomic and doesn't sync the
    directory."""
    with suppress(FileNotFoundError):
        fs.unlink(path)
    with closing_handle(fs, fs.create(path)) as handle:
        fs.write(handle, content, 0, sync=False)
        fs.sync(handle)


def replace_file(fs: FileSystem, path: str, content: bytes) -> None:
    """Create or replace a file, atomically and durably."""
    write_file(fs, path + ".tmp", content)
    fs.rename(path + ".tmp", path)
    fs.sync_dir(os.path.dirname(path))


def _write_synced(handle: int, data: bytes, offset: int, sync_flag: int) -> None:
    """Write `data` and sync it to disk with a single system call, so that the thread has to release
    the GIL only once."""
    written = os.pwritev(handle, (data,), offset, sync_flag)
    while written < len(data):
        rest = memoryview(data)[written:]
        written += os.pwritev(handle, (rest,), offset + written, sync_flag)
