"""The directory of backups. `kvserver.backup` writes its files, which only the console can read.

<connection>/<cluster ID>[-<number>]/  the saved snapshots of one cluster
<connection>/continuous/<number>/      the continuous backup
<connection>/*.db                      uploads and copied files
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from console.domain.backups import backup_index

READ_BYTES = 1024 * 1024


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

    def remove(self, file: str) -> None:
        """Delete a snapshot file with its index, or a folder, if it exists. Raises ArchiveError if
        it can't be deleted."""
        path = self.path(file)
        try:
            if path.is_dir():
                shutil.rmtree(path)
            backup_index.drop(path)
            path.unlink(missing_ok=True)
        except OSError as error:
            raise ArchiveError(f"{file}: {error.strerror or error}") from None

    def has(self, file: str) -> bool:
        return os.path.isfile(self.path(file))


def read_file(path: Path) -> Iterator[bytes]:
    with path.open("rb") as file:
        while chunk := file.read(READ_BYTES):
            yield chunk
