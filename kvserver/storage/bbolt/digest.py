"""Opens snapshot files and verifies their checksum (spec/bbolt.md F17).

A snapshot file is a bbolt database (the *image*) followed by its 32-byte SHA-256 (the *digest*). A
database file copied from a data directory has no digest. An image's size is a multiple of 512, so a
file has a digest if its size modulo 512 is 32."""

from __future__ import annotations

import fcntl
import hashlib
import os
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

from kvserver.errors import FatalError
from kvserver.limits import SECTOR_BYTES, SNAPSHOT_READ_BYTES
from kvserver.storage.bbolt.format import ImageError
from kvserver.storage.bbolt.reader import Image

DIGEST_BYTES = hashlib.sha256().digest_size
NO_DIGEST = "snapshot missing hash but --skip-hash-check=false"
DATABASE_NAME = "db"
"""The name of the database file in etcd's data directory. A running etcd locks it."""


class SnapshotFile:
    """An open file with a bbolt database, which may be followed by its SHA-256 digest."""

    def __init__(self, path: str, descriptor: int) -> None:
        self.path = path
        self._descriptor = descriptor
        size = os.fstat(descriptor).st_size
        self.has_digest = size % SECTOR_BYTES == DIGEST_BYTES
        self._image_bytes = size - DIGEST_BYTES if self.has_digest else size
        self.image = Image(descriptor, self._image_bytes)
        self._is_abandoned = False

    @contextmanager
    def verifying_digest(self) -> Iterator[None]:
        """Verify the digest in a thread during the `with` block. Raises `ImageError` if the digest
        is missing or wrong. If the block raises an `ImageError` too, the wrong digest is reported
        instead, because it is the cause."""
        if not self.has_digest:
            raise ImageError(NO_DIGEST)
        with ThreadPoolExecutor(1, thread_name_prefix="digest") as thread:
            verification = thread.submit(self.verify_digest)
            try:
                yield
                verification.result()
            except ImageError:
                verification.result()
                raise
            finally:
                self._is_abandoned = True  # so that Ctrl-C doesn't wait for the thread

    def verify_digest(self) -> None:
        """Raise ImageError with etcd's message if the digest is missing or wrong."""
        if not self.has_digest:
            raise ImageError(NO_DIGEST)
        actual = hashlib.sha256()
        offset = 0
        while offset < self._image_bytes and not self._is_abandoned:
            size = min(SNAPSHOT_READ_BYTES, self._image_bytes - offset)
            data = os.pread(self._descriptor, size, offset)
            if not data:
                raise ImageError(f"corrupt image: the file ends at byte {offset}")
            actual.update(data)
            offset += len(data)
        expected = os.pread(self._descriptor, DIGEST_BYTES, self._image_bytes)
        if expected != actual.digest():
            # Go prints bytes as numbers in brackets. Scripts match the text before them.
            raise ImageError(
                f"expected sha256 {_format_like_go(expected)}, "
                f"got {_format_like_go(actual.digest())}"
            )


def _format_like_go(data: bytes) -> str:
    return f"[{' '.join(map(str, data))}]"


@contextmanager
def open_snapshot_file(path: str) -> Iterator[SnapshotFile]:
    """Open a snapshot, or the database file of a member that is not running. Raises `OSError` if
    the file can't be read, `ImageError` for an invalid file, or `FatalError` if the member is
    running."""
    descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        if os.path.basename(path) == DATABASE_NAME:
            _lock_shared(path, descriptor)
        yield SnapshotFile(path, descriptor)
    finally:
        os.close(descriptor)


def _lock_shared(path: str, descriptor: int) -> None:
    """Take a shared lock on a database file. Raise FatalError if a running etcd has locked the
    file, because its pages could change while they are read."""
    try:
        fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        raise FatalError(
            f"{path!r} is in use by a running member: save a snapshot of it instead"
        ) from None
