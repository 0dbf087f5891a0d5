"""Builds and queries an SQLite index of the keys in a snapshot file.

A snapshot is ordered by revision, so finding a key without an index means reading the whole file.
The index stores where each live key is in the snapshot, but no values. It is safe to delete."""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Iterable
from contextlib import closing
from dataclasses import dataclass
from glob import escape
from pathlib import Path

from console.domain.disk_space import room_in
from kvserver.client.key_ranges import KeyRange

DIRECTORY = ".index"
SCHEMA = """
CREATE TABLE keys (
    key BLOB PRIMARY KEY, revision_key BLOB NOT NULL, create_revision INTEGER NOT NULL,
    mod_revision INTEGER NOT NULL, version INTEGER NOT NULL, lease INTEGER NOT NULL,
    size INTEGER NOT NULL
) WITHOUT ROWID;
CREATE TABLE facts (revision INTEGER NOT NULL, records INTEGER NOT NULL);
"""


@dataclass(frozen=True, slots=True)
class IndexedKey:
    """A key that existed when the snapshot was taken. `revision_key` locates its record in the
    snapshot file."""

    key: bytes
    revision_key: bytes
    create_revision: int
    mod_revision: int
    version: int
    lease: int
    size_bytes: int


@dataclass(frozen=True, slots=True)
class SnapshotTotals:
    """A snapshot's newest revision, and its numbers of records and of live keys."""

    revision: int
    records: int
    keys: int


def index_path(snapshot: Path) -> Path:
    """Return the path of a snapshot's key index. The name includes the snapshot's size and
    modification time, so a changed snapshot gets a new index."""
    stat = snapshot.stat()
    name = f"{snapshot.name}.{stat.st_size}-{stat.st_mtime_ns}.sqlite3"
    return snapshot.parent / DIRECTORY / name


def build(
    path: Path,
    pages: Iterable[Iterable[tuple[int, IndexedKey | None, bytes]]],
    on_progress: Callable[[int], None],
) -> None:
    """Write the key index of a snapshot to `path`.

    `pages` yields the snapshot's records, oldest first, as lists of (revision, entry, key). The
    entry is None for a deletion. `on_progress` is called with the number of records so far, and may
    raise an exception to cancel. Raises `NoRoom` if the disk has too little free space."""
    room = room_in(path.parent.parent)
    room.check()
    path.parent.mkdir(mode=0o700, exist_ok=True)
    part = path.with_suffix(".part")
    part.unlink(missing_ok=True)
    part.touch(0o600)
    try:
        with closing(sqlite3.connect(part, isolation_level=None)) as database:
            database.execute("PRAGMA journal_mode=OFF")
            database.execute("PRAGMA synchronous=OFF")
            database.executescript(SCHEMA)
            database.execute("BEGIN")
            records = 0
            newest_revision = 0
            for page in pages:
                room.check()
                for revision, entry, key in page:
                    records += 1
                    newest_revision = revision
                    if entry is None:
                        database.execute("DELETE FROM keys WHERE key = ?", (key,))
                    else:
                        database.execute(
                            "REPLACE INTO keys VALUES (?, ?, ?, ?, ?, ?, ?)", _row(entry)
                        )
                on_progress(records)
            database.execute("INSERT INTO facts VALUES (?, ?)", (newest_revision, records))
            database.execute("COMMIT")
        snapshot_name, *_ = path.name.rsplit(".", 2)  # the reverse of `index_path`
        drop(path.parent.parent / snapshot_name)
        part.rename(path)
    finally:
        part.unlink(missing_ok=True)


def _row(entry: IndexedKey) -> tuple[object, ...]:
    revisions = (entry.create_revision, entry.mod_revision, entry.version)
    return (entry.key, entry.revision_key, *revisions, entry.lease, entry.size_bytes)


def drop(snapshot: Path) -> None:
    """Delete all key indexes of a snapshot file, including those of its earlier versions."""
    for old in (snapshot.parent / DIRECTORY).glob(f"{escape(snapshot.name)}.*.sqlite3"):
        old.unlink(missing_ok=True)


def _opened(path: Path) -> closing[sqlite3.Connection]:
    return closing(sqlite3.connect(f"file:{path}?mode=ro", uri=True))


def facts(path: Path) -> SnapshotTotals:
    with _opened(path) as database:
        revision, records = database.execute("SELECT revision, records FROM facts").fetchone()
        [keys] = database.execute("SELECT count(*) FROM keys").fetchone()
    return SnapshotTotals(revision, records, keys)


def page_of(
    path: Path, keys: KeyRange, after: bytes | None, limit: int
) -> tuple[list[IndexedKey], int]:
    """Read up to `limit` keys of the range `keys` from the snapshot index at `path`, starting after
    the key `after`. Also return the number of keys in the whole range."""
    end = " AND key < :end" if keys.has_end else ""
    values = {"start": keys.start, "end": keys.end, "after": after or b"", "limit": limit}
    # The lowest key is one NUL byte, so an empty `after` sorts before all keys.
    page_query = (
        f"SELECT * FROM keys WHERE key >= :start{end} AND key > :after ORDER BY key LIMIT :limit"
    )
    count_query = f"SELECT count(*) FROM keys WHERE key >= :start{end}"
    with _opened(path) as database:
        rows = database.execute(page_query, values).fetchall()
        [count] = database.execute(count_query, values).fetchone()
    return [IndexedKey(*row) for row in rows], count


def entry_of(path: Path, key: bytes) -> IndexedKey | None:
    with _opened(path) as database:
        row = database.execute("SELECT * FROM keys WHERE key = ?", (key,)).fetchone()
    return IndexedKey(*row) if row else None
