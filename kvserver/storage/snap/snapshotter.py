"""Saves, lists, loads and deletes the raft snapshot files of a member.

A `.snap` file has a snapshot's index, term and membership, but no keys. A `.snap.db` file is a
database that was received with a snapshot from the leader, and hasn't been installed."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from dataclasses import dataclass

from google.protobuf.message import DecodeError
from google_crc32c import extend as extend_crc

from kvserver.observability.logs import NULL_LOGGER, Logger
from kvserver.platform import failpoints
from kvserver.platform.system import BAD_SECTOR
from kvserver.proto import raft_pb2, record_pb2
from kvserver.raft.codec import snapshot_message, snapshot_value
from kvserver.raft.types import Snapshot
from kvserver.storage.filesystem import FileSystem, write_file

_SNAP = re.compile(r"(?P<term>[0-9a-f]{16})-(?P<index>[0-9a-f]{16})\.snap")
_SNAP_DB = re.compile(r"(?P<index>[0-9a-f]{16})\.snap\.db")
PARTIAL_PREFIX = "tmp"
"""Prefix of files that are still being written; storage/datadir.py removes them at start."""


@dataclass(frozen=True, slots=True)
class SnapshotFile:
    """The parsed name of a snapshot file."""

    term: int
    index: int

    def __str__(self) -> str:
        return f"{self.term:016x}-{self.index:016x}.snap"


def snapshot_db_name(index: int) -> str:
    """Return the file name for a database received with the leader's snapshot at `index`."""
    return f"{index:016x}.snap.db"


def encode_file(snapshot: Snapshot) -> bytes:
    data = snapshot_message(snapshot).SerializeToString()
    return record_pb2.SnapshotFile(crc=extend_crc(0, data), data=data).SerializeToString()


def decode_file(content: bytes) -> Snapshot:
    """Decode the content of a snapshot file. Raises ValueError if it is damaged."""
    try:
        message = record_pb2.SnapshotFile.FromString(content)
        if not message.data:
            raise ValueError("snap: empty snapshot")
        if extend_crc(0, message.data) != message.crc:
            raise ValueError("snap: crc mismatch")
        return snapshot_value(raft_pb2.Snapshot.FromString(message.data))
    except DecodeError as error:
        raise ValueError(f"snap: unreadable snapshot ({error})") from None


class Snapshotter:
    """Manages the snapshot files of a directory. Used only by the thread that saves a snapshot."""

    def __init__(self, fs: FileSystem, directory: str, log: Logger = NULL_LOGGER) -> None:
        self._fs = fs
        self._directory = directory
        self._log = log
        self.damaged: dict[str, str] = {}
        """The files that `newest_first` has skipped, as {path: reason}."""

    def save(self, snapshot: Snapshot) -> str:
        """Write and sync a snapshot file, and return its path. An OSError is fatal.

        The caller must then record the snapshot in the WAL (`Wal.encode_snapshot`)."""
        name = str(SnapshotFile(snapshot.term, snapshot.index))
        path = os.path.join(self._directory, name)
        partial = os.path.join(self._directory, f"{PARTIAL_PREFIX}-{name}")
        write_file(self._fs, partial, encode_file(snapshot))
        self._fs.rename(partial, path)
        self._fs.sync_dir(self._directory)
        failpoints.hit("raftBeforeWALSaveSnaphot")
        return path

    def database_path(self, index: int) -> str:
        """The file of the database received for the snapshot at `index`."""
        return os.path.join(self._directory, snapshot_db_name(index))

    def files(self) -> list[SnapshotFile]:
        """Return the snapshot files, newest first by term and then by index."""
        files = []
        for name in self._fs.listdir(self._directory):
            match = _SNAP.fullmatch(name)
            if match:
                files.append(SnapshotFile(int(match["term"], 16), int(match["index"], 16)))
        return sorted(files, key=lambda file: (file.term, file.index), reverse=True)

    def newest_first(self) -> Iterator[Snapshot]:
        """Yield the intact snapshots, newest first, and add the other files to `damaged`. Raises
        `OSError` if reading fails for another reason than damage."""
        for file in self.files():
            path = os.path.join(self._directory, str(file))
            if path in self.damaged:
                continue
            try:
                yield decode_file(self._fs.read_file(path))
            except (ValueError, OSError) as error:
                if isinstance(error, OSError) and error.errno not in BAD_SECTOR:
                    raise
                self._log.warn("failed to read a snap file", path=path, error=str(error))
                self.damaged[path] = str(error)

    def rename_damaged(self) -> None:
        """Rename the `damaged` files to `*.broken`."""
        while self.damaged:
            path, _ = self.damaged.popitem()
            self._fs.rename(path, path + ".broken")
            self._log.warn("renamed a corrupted snap file", path=path, copy=path + ".broken")

    def purge(self, keep: int) -> list[str]:
        """Delete all but the `keep` newest `.snap` files, and likewise the `.snap.db` files (0
        keeps all). Return the deleted paths."""
        if keep == 0:
            return []
        obsolete = [str(file) for file in self.files()[keep:]]
        databases = [name for name in self._fs.listdir(self._directory) if _SNAP_DB.fullmatch(name)]
        obsolete += sorted(databases, reverse=True)[keep:]
        return self._delete(obsolete)

    def release_databases(self, index: int) -> list[str]:
        """Delete the unused databases that were received with snapshots older than `index`. Return
        their paths."""
        obsolete = []
        for name in self._fs.listdir(self._directory):
            match = _SNAP_DB.fullmatch(name)
            if match and int(match["index"], 16) < index:
                obsolete.append(name)
        return self._delete(obsolete)

    def _delete(self, names: list[str]) -> list[str]:
        paths = [os.path.join(self._directory, name) for name in names]
        for path in paths:
            self._fs.unlink(path)
            self._log.info("purged", path=path)
        return paths
