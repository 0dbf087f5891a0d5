"""The errors of backups. Each message is one sentence for the user, and contains no credentials."""

from __future__ import annotations

from kvserver.errors import BackupError


class TargetError(BackupError):
    """The URL is invalid, or the target is unavailable or denies access."""


class NotInitialized(TargetError):
    """The target has no backup and hasn't been initialized, so its disk may be missing."""


class Damaged(BackupError):
    """An object is missing, has a wrong checksum, or has an unknown format. `revision` is a
    revision that the object holds, or 0."""

    def __init__(self, message: str, revision: int = 0) -> None:
        super().__init__(message)
        self.revision = revision


class ForeignBackup(BackupError):
    """The target holds the backups of another cluster."""


class NotRestorable(BackupError):
    """The backup doesn't cover the requested time or revision."""
