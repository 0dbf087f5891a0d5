"""The directory of backups. `kvserver.backup` writes its files, which only the console can read.

<connection>/<cluster ID>[-<number>]/  the saved snapshots of one cluster
<connection>/continuous/<number>/      the continuous backup
<connection>/*.db                      uploads, copied files, and older consoles' snapshots
"""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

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
        resolved = (self.directory / file).resolve()
        if not resolved.is_relative_to(self.directory.resolve()):
            raise ArchiveError(f"{file!r} is not in the snapshot directory")
        return resolved

    def free_bytes(self) -> int:
        """The free space on the file system of the directory, which need not exist yet."""
        existing = self.directory
        while not existing.exists():
            existing = existing.parent
        return shutil.disk_usage(existing).free

    def check_space(self, wanted_bytes: int) -> None:
        """Raise ArchiveError unless a snapshot of this size leaves SPARE_BYTES free."""
        free = self.free_bytes()
        if free < wanted_bytes + SPARE_BYTES:
            raise ArchiveError(
                f"the snapshot needs {wanted_bytes} bytes and must leave {SPARE_BYTES} unused, "
                f"but only {free} are free "
                f"in the snapshot directory"
            )

    def remove(self, file: str) -> None:
        """Delete a snapshot file if it exists. Raises ArchiveError if it can't be deleted."""
        try:
            self.path(file).unlink(missing_ok=True)
        except OSError as error:
            raise ArchiveError(f"{file}: {error.strerror or error}") from None

    def has(self, file: str) -> bool:
        return self.path(file).is_file()


def read_file(path: Path) -> Iterator[bytes]:
    with path.open("rb") as file:
        while chunk := file.read(READ_BYTES):
            yield chunk
