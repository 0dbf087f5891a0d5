"""Opens a database file read-only for `kvutl`, whichever format it has.

Keydeck's database is an LMDB file; etcd's database and all snapshots are bbolt files. `Database` is
the common interface. As in bbolt, its tables are called *buckets*.

This module also detects common mistakes, such as a compressed backup or a wrong `--wal-dir`.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple, Protocol

from kvserver.errors import FatalError
from kvserver.storage.backend.api import Pair
from kvserver.storage.backend.file_reader import FileReader, open_file
from kvserver.storage.bbolt.digest import SnapshotFile, open_snapshot_file
from kvserver.storage.bbolt.format import BRANCH, LEAF, ImageError
from kvserver.storage.bbolt.reader import Bucket, Image
from kvserver.storage.datadir import (
    BBOLT_MAGIC,
    BBOLT_MAGIC_OFFSET,
    DataDir,
    reject_unknown_format,
    reject_wrong_level,
)
from kvserver.storage.filesystem import FileSystem, RealFileSystem, read_or_empty
from kvserver.storage.member_record import MemberRecord
from kvserver.storage.wal.segment import has_segments
from kvserver.tools.cli.arguments import CommandFailed
from kvserver.tools.kvutl.owner import refuse_unsafe_links

COMPRESSION_MAGICS = {
    b"\x1f\x8b": "gzip",
    bytes.fromhex("28b52ffd"): "zstd",
    b"\xfd7zXZ": "xz",
    b"BZh": "bzip2",
    b"PK\x03\x04": "zip",
}
"""Maps the first bytes of a compressed file to the compression program. A database never matches,
because it begins with zeros."""


class TreeStats(NamedTuple):
    """Statistics of a bucket's B+tree, named as in LMDB."""

    depth: int
    branch_pages: int
    leaf_pages: int
    overflow_pages: int


class Database(Protocol):
    """Read-only access to the buckets of a database file. Each bucket holds key-value pairs."""

    path: str
    format: str
    page_bytes: int

    def buckets(self) -> list[str]:
        """Return the names of the buckets, sorted."""

    def items(self, bucket: str) -> Iterator[list[Pair]]:
        """Yield a bucket's pairs in ascending key order, in batches."""

    def newest_first(self, bucket: str) -> Iterator[Pair]:
        """Yield a bucket's pairs in descending key order."""

    def get(self, bucket: str, key: bytes) -> bytes | None: ...

    def stats(self, bucket: str) -> TreeStats: ...


def data_directory(path: str, wal_dir: str = "") -> DataDir:
    """Return the paths of a data directory that is to be read. Raises `DataDirError` if `path` is
    a directory in an unknown format, or is one level above or below a data directory."""
    layout = DataDir.at(path, wal_dir)
    refuse_unsafe_links(layout.member, layout.wal)
    reject_unknown_format(RealFileSystem(), layout)
    reject_wrong_level(RealFileSystem(), layout)
    return layout


def refuse_wrong_wal_dir(
    fs: FileSystem, layout: DataDir, record: MemberRecord, *, may_have_moved: bool = True
) -> None:
    """Raise `FatalError` if the member last ran with a log directory other than `layout.wal`.

    With `may_have_moved`, `layout.wal` is still accepted if it contains a log, even though that log
    could be an outdated copy."""
    last_wal_dir = os.path.abspath(os.path.join(layout.member, record.wal_dir))
    is_elsewhere = record.member_id and last_wal_dir != os.path.abspath(layout.wal)
    if is_elsewhere and not (may_have_moved and has_segments(fs, layout.wal)):
        raise FatalError(
            f"the member last ran with --wal-dir {last_wal_dir}, not {layout.wal}. If the data "
            "directory was moved or copied since, set --wal-dir to the log's current directory. "
            f"If the log is lost, set it to {last_wal_dir}"
        )


def refuse_compressed(path: str) -> None:
    """Raise `CommandFailed` if `path` is a compressed file, or `OSError` if it can't be read."""
    if not os.path.isfile(path):
        return
    with open(path, "rb") as file:
        head = file.read(max(map(len, COMPRESSION_MAGICS)))
    for magic, program in COMPRESSION_MAGICS.items():
        if head.startswith(magic):
            raise CommandFailed(f"{path} is compressed with {program}. Unpack it first")


def database_path(path: str) -> str:
    """Return the database file of a data directory, or `path` itself if it is a file."""
    return data_directory(path).database if os.path.isdir(path) else path


@contextmanager
def open_database(path: str) -> Iterator[Database]:
    """Open a database file, a snapshot or the database of a data directory. Raises CommandFailed
    for a file of another kind, or a snapshot with a wrong digest."""
    path = database_path(path)
    refuse_unsafe_links(path)
    os.stat(path)  # reports a missing file
    refuse_compressed(path)
    head = read_or_empty(RealFileSystem(), path, BBOLT_MAGIC_OFFSET + len(BBOLT_MAGIC))
    if head[BBOLT_MAGIC_OFFSET:] == BBOLT_MAGIC:
        try:
            with open_snapshot_file(path) as snapshot:
                _refuse_wrong_digest(snapshot)
                yield BboltDatabase(path, snapshot.image)
        except ImageError as error:
            raise CommandFailed(f"{path}: {error}") from None
        return
    with open_file(path) as reader:
        yield LmdbDatabase(path, reader)


def _refuse_wrong_digest(file: SnapshotFile) -> None:
    # Don't check a member's own database. If it began as a copied snapshot, etcd has changed the
    # file without updating the digest.
    if not file.has_digest or os.path.abspath(file.path).endswith("/snap/db"):
        return
    try:
        file.verify_digest()
    except ImageError:
        raise ImageError(
            "the snapshot is damaged: its SHA-256 doesn't match. To read it anyway, restore it "
            "with --skip-hash-check"
        ) from None


class BboltDatabase:
    """A `Database` in a bbolt file, etcd's format."""

    format = "bbolt"

    def __init__(self, path: str, image: Image) -> None:
        self.path = path
        self.image = image
        self.page_bytes = image.page_bytes
        self._buckets = {bucket.name.decode(): bucket for bucket in image.buckets()}

    def buckets(self) -> list[str]:
        return list(self._buckets)

    def _bucket(self, name: str) -> Bucket:
        if name not in self._buckets:
            raise CommandFailed("bucket not found")
        return self._buckets[name]

    def items(self, bucket: str) -> Iterator[list[Pair]]:
        return self._bucket(bucket).items()

    def newest_first(self, bucket: str) -> Iterator[Pair]:
        return self._bucket(bucket).descending()

    def get(self, bucket: str, key: bytes) -> bytes | None:
        return self._bucket(bucket).get(key)

    def stats(self, bucket: str) -> TreeStats:
        pages = list(self._bucket(bucket).pages())
        return TreeStats(
            depth=max((depth for _, _, depth in pages), default=0),
            branch_pages=sum(1 for flags, _, _ in pages if flags == BRANCH),
            leaf_pages=sum(1 for flags, _, _ in pages if flags == LEAF),
            overflow_pages=sum(page_count - 1 for _, page_count, _ in pages),
        )


class LmdbDatabase:
    """A `Database` in an LMDB file, Keydeck's format."""

    format = "LMDB"

    def __init__(self, path: str, reader: FileReader) -> None:
        self.path = path
        self.reader = reader
        self.page_bytes = reader.page_bytes

    def buckets(self) -> list[str]:
        return self.reader.tables

    def _require_bucket(self, bucket: str) -> str:
        if bucket not in self.reader.tables:
            raise CommandFailed("bucket not found")
        return bucket

    def items(self, bucket: str) -> Iterator[list[Pair]]:
        return self.reader.items(self._require_bucket(bucket))

    def newest_first(self, bucket: str) -> Iterator[Pair]:
        return self.reader.descending(self._require_bucket(bucket))

    def get(self, bucket: str, key: bytes) -> bytes | None:
        return self.reader.get(self._require_bucket(bucket), key)

    def stats(self, bucket: str) -> TreeStats:
        stat = self.reader.stat(self._require_bucket(bucket))
        return TreeStats(*(stat[name] for name in TreeStats._fields))
