"""The directory of saved snapshots: `<directory>/<connection>/<file>`.

A file is written under a temporary name, synced, verified and then renamed, so a file with a
snapshot's name is complete. Only the console has access (0600, 0700), because a snapshot contains
all values and password hashes.
"""

from __future__ import annotations

import hashlib
import os
import shutil
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime, timedelta
from pathlib import Path

PART = ".part"
DIGEST_BYTES = hashlib.sha256().digest_size
READ_BYTES = 1024 * 1024
SPARE_BYTES = 64 * 1024 * 1024
"""The disk space that saving a snapshot must leave free for the console's own database."""


class ArchiveError(Exception):
    """A snapshot file couldn't be written or is invalid. The message says why."""


@dataclass(frozen=True, slots=True)
class Archive:
    directory: Path

    def path(self, file: str) -> Path:
        """Return the path of a snapshot file. Raises ArchiveError if it is outside the snapshot
        directory."""
        found = (self.directory / file).resolve()
        if not found.is_relative_to(self.directory.resolve()):
            raise ArchiveError(f"{file!r} is not in the snapshot directory")
        return found

    def free_bytes(self) -> int:
        """The free space on the file system of the directory, which need not exist yet."""
        existing = self.directory
        while not existing.exists():
            existing = existing.parent
        return shutil.disk_usage(existing).free

    def check_space(self, wanted_bytes: int) -> None:
        free = self.free_bytes()
        if free < wanted_bytes + SPARE_BYTES:
            raise ArchiveError(
                f"the snapshot needs {wanted_bytes} bytes and {free} are free "
                f"in the snapshot directory"
            )

    def write(self, file: str, chunks: Iterable[bytes]) -> Path:
        """Write `chunks` to the temporary file `<file>.part`, sync it and return its path."""
        part = self.path(file + PART)
        try:
            part.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            descriptor = os.open(part, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
            with open(descriptor, "wb") as out:
                for chunk in chunks:
                    out.write(chunk)
                out.flush()
                os.fsync(out.fileno())
        except OSError as error:
            raise ArchiveError(f"{part.name}: {error.strerror or error}") from None
        return part

    def rename_part(self, part: Path, file: str) -> Path:
        path = self.path(file)
        try:
            os.rename(part, path)
            sync_directory(path.parent)
        except OSError as error:
            raise ArchiveError(f"{path.name}: {error.strerror or error}") from None
        return path

    def remove(self, file: str) -> bool:
        """Delete a snapshot file. Returns False if it didn't exist."""
        try:
            self.path(file).unlink()
        except FileNotFoundError:
            return False
        except OSError as error:
            raise ArchiveError(f"{file}: {error.strerror or error}") from None
        return True

    def discard(self, file: str) -> None:
        """Delete the temporary file of an interrupted snapshot."""
        with suppress(OSError):  # an unusable directory must not hide the reason for the failure
            self.path(file + PART).unlink()

    def has(self, file: str) -> bool:
        return self.path(file).is_file()


def sync_directory(directory: Path) -> None:
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def read_file(path: Path) -> Iterator[bytes]:
    with path.open("rb") as file:
        while chunk := file.read(READ_BYTES):
            yield chunk


@dataclass(frozen=True, slots=True)
class SavedSnapshot:
    """A verified snapshot, as input to the retention policy."""

    id: int
    taken_at: datetime


def to_remove(
    snapshots: list[SavedSnapshot], keep_count: int, keep_days: int, now: datetime
) -> list[int]:
    """Return the IDs of snapshots beyond the newest `keep_count` or older than `keep_days` (0: any
    age). The newest snapshot is always kept."""
    newest_first = sorted(
        snapshots, key=lambda snapshot: (snapshot.taken_at, snapshot.id), reverse=True
    )
    limit = now - timedelta(days=keep_days) if keep_days else None
    return [
        snapshot.id
        for rank, snapshot in enumerate(newest_first)
        if rank
        and (rank >= max(1, keep_count) or (limit is not None and snapshot.taken_at < limit))
    ]
