"""The errors of the WAL. Each stops the member, unless the startup code can repair its cause."""

from __future__ import annotations

from kvserver.errors import DamagedLog, FatalError


class WalError(FatalError):
    """The base class of the WAL's errors."""


class WalDamaged(WalError, DamagedLog):
    """Data that was written to the WAL is missing or corrupt."""


class WalFileNotFound(WalDamaged):
    """A WAL segment that is needed to read the log from the requested index is missing."""

    def __init__(self, detail: str) -> None:
        super().__init__(f"wal: file not found: {detail}")


class WalExists(WalError):
    """A log can't be created, because the directory already contains a log or other files."""


class WalLocked(WalError):
    """Another process has the log open."""

    def __init__(self, path: str) -> None:
        super().__init__(
            f"wal: {path!r} is locked by another process: stop the server that uses this data "
            "directory first"
        )


class WalCorrupt(WalDamaged):
    """The log contains bytes that can't be the result of a crash (spec/storage.md §2.5)."""

    def __init__(self, what: str, path: str, offset: int) -> None:
        super().__init__(f"{what} in {path!r} at position {offset}")
        self.path = path
        self.offset = offset


class SnapshotNotFound(WalDamaged):
    """The WAL has no record of the raft snapshot from which it should be read."""


class SnapshotMismatch(WalDamaged):
    """The log's snapshot record for the requested index has a different term."""


class WalTorn(WalError):
    """A crash has left an incomplete record at the end of the last segment. `Wal.resume` repairs
    it."""

    def __init__(self, path: str, offset: int) -> None:
        super().__init__(f"wal: unexpected EOF in {path!r} after position {offset}")
        self.path = path
        self.offset = offset


class WalWriteFailed(WalError):
    """Writing or syncing the WAL failed. The WAL must not be written again."""
