"""`kvutl salvage`: creates a new cluster from the intact data in a damaged data directory.

1. Copy the intact rows of the member's database to a temporary database.
2. Apply the log entries that are newer than the member's database.
3. Restore the temporary database like a backup, and print what was lost.

If the database is damaged but the log still has every write since the cluster was created, step 1
is skipped and the whole log is applied.
"""

from __future__ import annotations

import os
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import NamedTuple

import click
from google.protobuf.message import DecodeError

from kvserver import guides
from kvserver.app.bootstrap import map_bytes
from kvserver.app.replay import Replay
from kvserver.errors import DamagedDatabase
from kvserver.platform.clock import SystemClock
from kvserver.platform.private_files import unwinding_on_signals
from kvserver.proto import kv_pb2
from kvserver.raft.types import EntryType
from kvserver.storage.backend.api import Backend
from kvserver.storage.backend.environment import discard
from kvserver.storage.backend.file_lock import read_lock
from kvserver.storage.backend.intact_rows import IntactRows, UndamagedRows, read_intact_rows
from kvserver.storage.backend.lmdb import LmdbBackend
from kvserver.storage.backend.tables import CONSISTENT_INDEX, KEY, META, SMALL_TABLES, TERM
from kvserver.storage.bbolt.bump import ClockBump
from kvserver.storage.bbolt.importer import Importer
from kvserver.storage.bbolt.restore import random_token, refuse_used_target
from kvserver.storage.datadir import LOCK_NAME, DataDir, data_files, holds_etcd_database
from kvserver.storage.filesystem import FileSystem, RealFileSystem, closing_handle
from kvserver.storage.member_record import read_record
from kvserver.storage.mvcc.revision import main_of
from kvserver.storage.temporary import require_room, temporary_directory
from kvserver.storage.wal.segment import DAMAGED_SUFFIX
from kvserver.tools.cli.arguments import CommandFailed
from kvserver.tools.cli.printing import quoted
from kvserver.tools.kvutl.database import data_directory, refuse_wrong_wal_dir
from kvserver.tools.kvutl.intact_log import IntactLog, read_intact_log
from kvserver.tools.kvutl.options import utl_command
from kvserver.tools.kvutl.owner import restore_as_owner
from kvserver.tools.kvutl.salvage_auth import (
    MAYBE_ENABLED,
    enable_if_root_exists,
    enable_if_setting_is_lost,
    restore_root,
)
from kvserver.tools.kvutl.snapshot import new_cluster

SET_ASIDE_GUIDE = "damage#recover-data-from-before-a-repair"
Rows = UndamagedRows | IntactRows


class IntactData(NamedTuple):
    """A database's intact rows, and the log entries to apply on top of them. `rows` is None if the
    database is rebuilt from the log alone."""

    rows: Rows | None
    log: IntactLog

    @property
    def size_bytes(self) -> int:
        """The estimated size of a database with this data."""
        log_bytes = sum(len(entry.data) for entry in self.log.entries)
        return log_bytes + (self.rows.size_bytes if self.rows else 0)


class DatabaseCopy(NamedTuple):
    """A temporary database. `path` works only in this process, and `losses` has a message for each
    kind of data that it may lack."""

    path: str
    revision: int
    losses: list[str]


@utl_command(
    "salvage",
    arguments="<data-dir>",
    help="Copy the intact data of a damaged data directory into a new directory. The member must "
    "be stopped. The copy is for a new cluster of one member. The command lists the lost data, and "
    "doesn't change the damaged directory.",
)
@click.option("--output", "-o", required=True, help="the new data directory")
@click.option(
    "--wal-dir",
    default="",
    help="the damaged member's log directory, if it is outside of the data directory",
)
@click.option("--name", default="default", help="the new member's name")
@click.option(
    "--initial-advertise-peer-urls",
    "urls",
    default="http://localhost:2380",
    help="the new member's peer URLs: URL,…",
)
def salvage(arguments: tuple[str, ...], output: str, wal_dir: str, name: str, urls: str) -> None:
    fs = RealFileSystem()
    target = DataDir.at(output)
    source = data_directory(arguments[0], wal_dir)
    members = ",".join(f"{name}={url}" for url in urls.split(","))
    cluster = new_cluster(name, members, random_token(), urls)
    _check_directories(fs, source, target)
    if record := read_record(fs, source.member):
        refuse_wrong_wal_dir(fs, source, record, may_have_moved=bool(wal_dir))
    set_aside = [path for path in data_files(fs, source) if path.endswith(DAMAGED_SUFFIX)]
    refuse_used_target(fs, target)
    if set_aside:
        print(
            f"! A repair has set {len(set_aside)} files aside as *{DAMAGED_SUFFIX}. They aren't "
            f"read, and may hold other data: {guides.command(SET_ASIDE_GUIDE)}"
        )
    with unwinding_on_signals(), ExitStack() as files:
        rows = None
        if fs.exists(source.database):
            rows = read_rows(files.enter_context(read_lock(source.database)).fileno())
        copy = files.enter_context(temporary_copy(intact_data(fs, source, rows)))
        losses = copy.losses
        bump = ClockBump(SystemClock().wall()) if losses else None
        restore_as_owner(copy.path, target, cluster, skip_hash_check=True, bump=bump)
    for loss in losses:
        print(f"✗ {loss}")
    if losses:
        print("The revision was raised, so that clients read all keys again.")
    elif not set_aside:
        print("Nothing is lost.")
    print(f"→ Start kvserver with --data-dir {output} --name {name}")


def read_rows(descriptor: int) -> Rows | None:
    """Return the intact rows of an open database file, or None if it has no readable tables. Only
    a damaged database is loaded into memory."""
    try:
        return UndamagedRows(descriptor)
    except DamagedDatabase:
        return read_intact_rows(descriptor)


@contextmanager
def temporary_copy(data: IntactData) -> Iterator[DatabaseCopy]:
    """Write the rows to a temporary database, and apply the log. The file has no name, so it
    disappears even if the process is killed. Raises `NoRoom` before the first write if the copy
    doesn't fit, and `FatalError` or `OSError` if a file can't be read or written."""
    directory = temporary_directory()
    require_room(directory, data.size_bytes)
    descriptor, path = tempfile.mkstemp(prefix="keydeck-copy-", dir=directory)
    with closing_handle(RealFileSystem(), descriptor):
        try:
            backend = LmdbBackend(path, map_bytes(data.size_bytes))
        finally:
            discard(path)
        with closing(backend):
            replay, auth_losses = _fill(backend, data)
        losses = list(_lost_rows(data.rows)) if isinstance(data.rows, IntactRows) else []
        losses += auth_losses
        losses += _lost_writes(data.log, replay)
        revision = replay.state.store.revision
        del replay  # frees the index of the keys
        yield DatabaseCopy(f"/dev/fd/{descriptor}", revision, losses)


def _fill(backend: Backend, data: IntactData) -> tuple[Replay, list[str]]:
    """Copy the rows and apply the log. Return the result, and messages about authentication."""
    if data.rows:
        _copy_rows(data.rows, backend)
    is_assumed = isinstance(data.rows, IntactRows) and enable_if_setting_is_lost(data.rows, backend)
    replay = Replay(backend)
    replay.apply(data.log.entries)
    auth = replay.state.auth
    if data.rows is None and data.log.problem:
        is_assumed = enable_if_root_exists(auth)
    losses = [MAYBE_ENABLED] if is_assumed and auth.is_enabled else []
    losses += restore_root(auth)
    Importer(backend).flush()
    return replay, losses


def _check_directories(fs: FileSystem, source: DataDir, target: DataDir) -> None:
    if not fs.is_dir(source.member) or holds_etcd_database(fs, source):
        raise CommandFailed(f"{source.root!r} isn't the data directory of a Keydeck member")
    if Path(target.root).resolve().is_relative_to(Path(source.root).resolve()):
        raise CommandFailed("--output must be outside of the damaged data directory")
    lock = os.path.join(source.member, LOCK_NAME)
    # Skip the check for a running server if the lock file is missing or read-only.
    if os.access(lock, os.W_OK):
        with closing_handle(fs, fs.open(lock)) as handle:
            if not fs.lock(handle):
                raise CommandFailed(f"{source.root!r} is in use by a server: stop it first")


def intact_data(fs: FileSystem, source: DataDir, rows: Rows | None) -> IntactData:
    """Read the log that belongs to the `rows` of a data directory. Raises `CommandFailed` if no
    data is usable, `FatalError` if the files don't belong together, and `OSError` if one can't be
    read."""
    meta = dict(rows.items(META)) if rows else {}
    position = meta.get(CONSISTENT_INDEX)
    applied = int.from_bytes(position or b"")
    if position is None or (isinstance(rows, IntactRows) and rows.incomplete_tables()):
        log = read_intact_log(fs, source, 0)
        log_covers_database = len(log.entries) >= applied if position else not log.problem
        if log.has_all_writes and (rows is None or log_covers_database):
            return IntactData(None, log._replace(commit=max(log.commit, applied)))
    if rows is None:
        raise CommandFailed(
            "the database has no readable tables with checksums, and the log doesn't go back to "
            "the cluster's first write: restore a backup"
        )
    if position is None:
        problem = "the database's position in the log is unknown"
        return IntactData(rows, IntactLog([], commit=0, problem=problem, has_all_writes=False))
    term = int.from_bytes(meta.get(TERM, b""))
    return IntactData(rows, read_intact_log(fs, source, applied, term))


def _copy_rows(rows: Rows, backend: Backend) -> None:
    flusher = Importer(backend)
    for revision, record in rows.items(KEY):
        backend.append(revision, record)
        if flusher.is_flush_due:
            flusher.flush()
    for table in SMALL_TABLES:
        for key, value in rows.items(table):
            backend.put(table, key, value)


def _lost_rows(rows: IntactRows) -> Iterator[str]:
    for table in rows.incomplete_tables():
        intact = rows.count(table)
        written = rows.totals.tables[table].rows
        if intact < written:
            yield f"The table {table} has lost {written - intact} of {written} rows"
        else:
            yield f"The table {table} has outdated rows"
    for before, after, count in rows.gaps():
        first = f"revision {main_of(before)}" if before else "the start"
        last = f"revision {main_of(after)}" if after else "the end"
        yield f"Changes of keys lost between {first} and {last}: {count}"
    for table, key, value in rows.unreadable:
        yield f"Damaged: {_describe_row(table, key, value)}"


def _describe_row(table: str, key: bytes, value: bytes) -> str:
    if table != KEY:
        return f"the row {quoted(key)} of the table {table}"
    try:
        name = f"the key {quoted(kv_pb2.KeyValue.FromString(value).key)}"
    except DecodeError:
        name = "an unknown key"
    return f"revision {int.from_bytes(key[:8])} of {name}"


def _lost_writes(log: IntactLog, replay: Replay) -> Iterator[str]:
    """Yield a message if writes may have followed the whole log, which `replay` has applied.

    Like a new leader, the replay keeps the entries that aren't known to be committed. They may have
    been acknowledged, because a member stores the commit index later than the entries."""
    voters = {member.id for member in replay.state.membership.members() if not member.is_learner}
    are_voters_committed = all(
        entry.type == EntryType.NORMAL for entry in log.entries if entry.index > log.commit
    )
    is_in_every_quorum = are_voters_committed and log.member_id in voters and len(voters) <= 2
    if log.problem or not is_in_every_quorum:
        reason = log.problem or "the other members may have continued without this one"
        yield f"Writes after revision {replay.state.store.revision} may be lost: {reason}"
