"""The data directory: layout, permissions, lock and format number (spec/storage.md §1).

    <data-dir>/                 0700
      member/                   0700
        keydeck.lock            held while a server uses the directory; its pid, then `LOCK_MARK`
        keydeck.format          the number of the on-disk format, as text
        keydeck.member[.copy]   IDs, peers and earlier repairs (member_record.py)
        keydeck.directories     the IDs of the members' data directories (directory_file.py)
        keydeck.last-use        when each user last made a request (last_use_file.py)
        keydeck.generations     how often each directory was replaced (directory_file.py)
        keydeck.wal-end         how far the WAL was synced (wal/end_file.py)
        restored                asks the server to raise the revision (bbolt/restore.py)
        snap/  db               the LMDB database (backend/)
               *.snap *.snap.db raft snapshots, and databases received from the leader (snap/)
        wal/   *.wal            the raft log (wal/), unless --wal-dir names another directory
        authors/                who wrote each revision (author_files.py)
        before-force-*.db       the history before a forced start (app/recovery/history_snapshot.py)
      fixtures/                 self-signed TLS certificates
      set-aside/                earlier data, moved there by `keydeck join` or `keydeck restore`

Keydeck's own files are inside `member/`, where etcd ignores them. Keydeck and etcd lock the WAL in
the same way, so neither server starts on a directory that the other one is using.

`snap/db` may also be etcd's own database. The server converts it at the start (app/convert.py).

Files that root creates in another user's directory, e.g. with `kvutl`, get that user as their
owner.

The current format number is 3. It stands for the layout above, with the log and snapshot files in
etcd's formats, and with the LMDB tables of spec/storage.md §4.1 plus checksums
(backend/checksums.py). The server converts older formats at the start (old_formats.py). It refuses
newer formats, and a directory that has data but no format number.

If all users of the machine have access to a path, the server sets its mode to 0700 (0600 for a
file) at the start. The server starts even if that fails, because a volume may belong to another
user (Kubernetes' `fsGroup`) or reject chmod. Access for the group only, such as for a backup agent,
is left unchanged.
"""

from __future__ import annotations

import errno
import os
import re
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import NamedTuple

from kvserver.errors import READ_ONLY_ADVICE, FatalError
from kvserver.observability.logs import NULL_LOGGER, Logger
from kvserver.raft.errors import DIVERGED
from kvserver.storage import old_formats
from kvserver.storage.directory_file import DIRECTORIES_NAME
from kvserver.storage.filesystem import (
    DIRECTORY_MODE,
    FILE_MODE,
    LOST_AND_FOUND,
    FileSystem,
    closing_handle,
    read_or_empty,
    replace_file,
)
from kvserver.storage.last_use_file import LAST_USE_NAME
from kvserver.storage.member_record import RECORD_NAMES, MemberRecord, read_record
from kvserver.storage.wal.end_file import END_NAME
from kvserver.storage.wal.segment import DAMAGED_SUFFIX, SET_ASIDE_SUFFIX, has_segments, is_locked

FORMAT = 3
LOCK_NAME = "keydeck.lock"
LOCK_MARK = "last-use"
"""The second line of the lock file. It is missing if the directory was last used by etcd, or by a
release that doesn't maintain `keydeck.last-use`."""
FORMAT_NAME = "keydeck.format"
OWN_NAMES = frozenset(
    {LOCK_NAME, FORMAT_NAME, *RECORD_NAMES, END_NAME, DIRECTORIES_NAME, LAST_USE_NAME}
)
STAGING_NAME = "restoring"
"""The directory in which a restore builds `member`, before moving it into the data directory."""
SET_ASIDE_NAME = "set-aside"
KNOWN_NAMES = frozenset({"member", "fixtures", SET_ASIDE_NAME, LOST_AND_FOUND})
DATA_FILE = re.compile(
    r"(db(\.tmp\.\d+)?|[0-9a-f]{16}(-[0-9a-f]{16})?\.(snap|snap\.db|wal))(\.broken)?(\.damaged)?"
)
"""Matches the names of a member's database, snapshot and WAL files. Other files, such as an
operator's `db.bak`, are left alone."""
TEMPORARY_PREFIXES = ("db.tmp.", "tmp")
"""The beginnings of the names of unfinished files in `snap/`."""
DISK_FULL = re.compile("space left|quota exceeded")
"""Matches the messages for ENOSPC and EDQUOT, also inside other errors."""
BBOLT_MAGIC = (0xED0CDAED).to_bytes(4, "little")
BBOLT_MAGIC_OFFSET = 16
FORMAT_FILE_BYTES_MAX = 32
OTHER_USERS_BITS = 0o007
"""The permission bits of users who are neither the owner nor in the group."""


class DataDirError(FatalError):
    """The data directory can't be used. The message tells the operator what to do."""


class DataDirLocked(DataDirError):
    """Another server uses the directory."""


class DataDir(NamedTuple):
    """The paths of a data directory."""

    root: str
    wal: str

    @property
    def member(self) -> str:
        return os.path.join(self.root, "member")

    @property
    def snap(self) -> str:
        return os.path.join(self.member, "snap")

    @property
    def authors(self) -> str:
        return os.path.join(self.member, "authors")

    @property
    def database(self) -> str:
        return os.path.join(self.snap, "db")

    @property
    def diverged(self) -> str:
        """The path of a marker file that exists if this member has writes that the leader lacks.
        The marker keeps the member from starting, so that the leader can't overwrite those
        writes."""
        return os.path.join(self.member, "diverged")

    @classmethod
    def at(cls, root: str, wal_dir: str = "") -> DataDir:
        return cls(root, wal_dir.rstrip("/") or os.path.join(root, "member", "wal"))


class DataDirLock:
    """The lock on a data directory, held until `release` or the end of the process."""

    def __init__(self, fs: FileSystem, layout: DataDir, handle: int) -> None:
        self._fs = fs
        self._layout = layout
        self._handle = handle

    def release(self) -> None:
        """Clean up the data directory, then unlock it.

        If the directory still has etcd's database, the files `keydeck.*` are deleted.
        Files that were created as root are given to the directory's owner."""
        fs = self._fs
        layout = self._layout
        with suppress(OSError):
            if holds_etcd_database(fs, layout):
                for name in OWN_NAMES & set(fs.listdir(layout.member)):
                    fs.unlink(os.path.join(layout.member, name))
            for path, _ in _paths_with_modes(fs, layout):
                # Use the owner of the file's own directory, not of the data directory, because a
                # symlink may lead into a directory that belongs to root.
                directory = os.path.dirname(path)
                # The data directory itself and a separate --wal-dir keep their owners.
                if path not in (layout.root, layout.wal) or directory == layout.member:
                    fs.copy_owner(directory, path)
        fs.close(self._handle)


def prepare(fs: FileSystem, layout: DataDir, log: Logger = NULL_LOGGER) -> DataDirLock:
    """Create or check the data directory, lock it, convert an old format, restrict its permissions
    and remove leftovers.

    The WAL directory is created by `Wal.create`. Raises `DataDirLocked` if another server uses the
    directory. Raises `DataDirError` if the directory is inaccessible or incomplete, or has an
    unsupported format.
    """
    with ExitStack() as stack:
        try:
            if not _has_old_format(fs, layout):
                reject_unknown_format(fs, layout)
            reject_wrong_level(fs, layout)
            if fs.exists(os.path.join(layout.root, STAGING_NAME)) and not fs.exists(layout.member):
                raise DataDirError(
                    f"a restore into {layout.root!r} is running or was interrupted: let it finish, "
                    "or run it again"
                )
            stack.enter_context(etcd_excluded(fs, layout))
            wal_parent = os.path.dirname(layout.wal.rstrip(os.sep)) or layout.root
            for directory in (layout.root, layout.member, layout.snap, wal_parent):
                make_directory(fs, directory)
            lock = _lock(fs, layout)
        except OSError as error:
            if error.errno == errno.EROFS:
                advice = READ_ONLY_ADVICE
            else:
                advice = (
                    f"The server's user must be able to write to {layout.root} and to everything "
                    "in it"
                )
            raise DataDirError(
                f"cannot access data directory: {error.filename or layout.root}: "
                f"{(error.strerror or str(error)).lower()}. {advice}"
            ) from error
        _check_and_clean_up(fs, layout, lock, log)
    return lock


def reject_wrong_level(fs: FileSystem, layout: DataDir) -> None:
    """Raise `DataDirError` if a member's data is one directory level above or below its expected
    place. With such a path, a server would start without its data, and a check would wrongly report
    damage."""
    if fs.exists(layout.snap):
        return
    parent, name = os.path.split(os.path.normpath(layout.root))
    candidates = [layout.member]
    if name == "member":
        candidates.append(parent or ".")
    for other in candidates:
        if fs.exists(DataDir.at(other).database):
            raise DataDirError(
                f"{layout.root!r} isn't a member's data directory, but {other!r} is one: use that "
                "path instead. "
                "`keydeck serve --data-dir DIR` uses DIR/member as its member's data directory"
            )


def reject_diverged(fs: FileSystem, layout: DataDir) -> None:
    """Raise `DataDirError` if the directory has the marker file `diverged`, which means that this
    member has writes that the leader lacks."""
    if read_or_empty(fs, layout.diverged):
        raise DataDirError(
            f"{DIVERGED}, and this member has writes that the leader lacks. Either replace this "
            "member and lose those writes, or start a new cluster from its data "
            "(kvserver --force-new-cluster)"
        )


def reject_unknown_format(fs: FileSystem, layout: DataDir) -> None:
    """Raise `DataDirError` if the directory has another format number. This function only reads,
    and must be called before anything else opens the directory."""
    text = _format_text(fs, layout)
    if _has_old_format(fs, layout):
        raise DataDirError(
            f"the data directory {layout.root!r} has the old format {text}. To convert it, start "
            "its member once, or run `kvutl defrag --data-dir` on it"
        )
    if text.isdigit() and int(text) != FORMAT and not holds_etcd_database(fs, layout):
        raise DataDirError(
            f"the data directory {layout.root!r} has format {text}; this Keydeck only reads "
            f"format {FORMAT}. Use the version of Keydeck that wrote it"
        )


def _has_old_format(fs: FileSystem, layout: DataDir) -> bool:
    is_old = _format_text(fs, layout) in old_formats.OLD_FORMATS
    return is_old and not holds_etcd_database(fs, layout)


def _format_text(fs: FileSystem, layout: DataDir) -> str:
    """Return the content of the format file, or "" if it is missing."""
    path = os.path.join(layout.member, FORMAT_NAME)
    return read_or_empty(fs, path, FORMAT_FILE_BYTES_MAX).decode("ascii", "replace").strip()


@contextmanager
def etcd_excluded(fs: FileSystem, layout: DataDir) -> Iterator[None]:
    """Keep etcd from starting on the data directory during the `with` block. Raises `DataDirLocked`
    if etcd is already running on it.

    Both the database lock and the WAL lock are checked. etcd doesn't lock its database during a
    defragmentation, and its WAL may be in a directory that the caller doesn't know."""
    if not holds_etcd_database(fs, layout):
        yield
        return
    with closing_handle(fs, fs.open(layout.database)) as handle:
        if not fs.lock_shared(handle) or is_locked(fs, layout.wal):
            raise DataDirLocked(
                f"the data directory {layout.root!r} is in use by another server: stop it first"
            )
        yield


def _check_and_clean_up(fs: FileSystem, layout: DataDir, lock: DataDirLock, log: Logger) -> None:
    try:
        _check_file_names(fs, layout, log)
        if holds_etcd_database(fs, layout):
            # Delete the files of an interrupted conversion. They are outdated if etcd ran since.
            for name in {*RECORD_NAMES, END_NAME} & set(fs.listdir(layout.member)):
                fs.unlink(os.path.join(layout.member, name))
        elif _has_old_format(fs, layout):
            log.info("converting the data directory", format=_format_text(fs, layout), to=FORMAT)
            old_formats.write_copies(fs, layout.snap)
            write_format(fs, layout)
        elif not has_format(fs, layout):
            if read_record(fs, layout.member):
                log.warn(
                    "replacing a damaged file that holds the data directory's format number",
                    path=os.path.join(layout.member, FORMAT_NAME),
                )
            write_format(fs, layout)
        old_formats.install_copies(fs, layout.snap)
        _restrict_permissions(fs, layout, log)
        remove_leftovers(fs, layout, log)
    except BaseException as error:
        lock.release()
        if isinstance(error, OSError):
            raise DataDirError(f"cannot use {layout.root!r}: {error}") from error
        raise


def make_directory(fs: FileSystem, path: str) -> None:
    """Create a directory and its parents durably, unless it exists."""
    if not fs.is_dir(path):
        parent = os.path.dirname(os.path.abspath(path))
        make_directory(fs, parent)
        try:
            fs.make_dir(path)
        except FileExistsError:  # members that start together may share a parent directory
            if not fs.is_dir(path):
                raise
        fs.sync_dir(parent)


def _lock(fs: FileSystem, layout: DataDir) -> DataDirLock:
    path = os.path.join(layout.member, LOCK_NAME)
    try:
        handle = fs.create(path)
    except FileExistsError:
        handle = fs.open(path)
    has_lock = fs.lock(handle)
    text = fs.read(handle, FORMAT_FILE_BYTES_MAX, 0).decode("ascii", "replace")
    pid, _, mark = text.strip().partition("\n")
    if not has_lock:
        fs.close(handle)
        holder = f"another server (pid {pid})" if pid else "another server"
        raise DataDirLocked(
            f"the data directory {layout.root!r} is in use by {holder}: stop it first, or choose "
            "another --data-dir"
        )
    last_use = os.path.join(layout.member, LAST_USE_NAME)
    if mark != LOCK_MARK and fs.exists(last_use):  # it lacks the requests since a downgrade
        fs.unlink(last_use)
    fs.truncate(handle, 0)
    fs.write(handle, f"{os.getpid()}\n{LOCK_MARK}\n".encode(), 0, sync=False)
    return DataDirLock(fs, layout, handle)


def _check_file_names(fs: FileSystem, layout: DataDir, log: Logger) -> None:
    names = fs.listdir(layout.root)
    if "proxy" in names:
        raise DataDirError("invalid datadir; both member and proxy directories exist")
    for name in names:
        if name not in KNOWN_NAMES:
            log.warn("found invalid file under data directory", filename=name, data_dir=layout.root)


def has_format(fs: FileSystem, layout: DataDir) -> bool:
    """Whether the format file is intact. If it isn't, the caller may write a new one.

    Raises `DataDirError` if:

    - the format file is invalid, and there is no member record;
    - the format file and the member record are both missing, but the directory has data."""
    path = os.path.join(layout.member, FORMAT_NAME)
    text = _format_text(fs, layout)
    if not text.isdigit() and read_record(fs, layout.member):
        return False
    if not fs.exists(path):
        _reject_foreign_data(fs, layout)
        return False
    if not text.isdigit():
        raise DataDirError(f"{path!r} is damaged: it should hold a format number, not {text!r}")
    return True


def _reject_foreign_data(fs: FileSystem, layout: DataDir) -> None:
    """Raise `DataDirError` if the directory has a database or a WAL. Call this when
    `keydeck.format` is missing: any data is then incomplete, or was written by another program."""
    if not fs.exists(layout.database):
        if has_segments(fs, layout.wal):
            raise DataDirError(
                f"the log in {layout.wal!r} doesn't belong to this data directory: set "
                "--data-dir to the directory that the log was used with, or use an empty --wal-dir"
            )
        return
    raise DataDirError(
        f"{layout.database!r} exists, but {FORMAT_NAME!r} is missing: part of this data "
        "directory was removed"
    )


def holds_etcd_database(fs: FileSystem, layout: DataDir) -> bool:
    """Whether the data directory contains a database in etcd's bbolt format."""
    head = read_or_empty(fs, layout.database, BBOLT_MAGIC_OFFSET + len(BBOLT_MAGIC))
    return head[BBOLT_MAGIC_OFFSET:] == BBOLT_MAGIC


@contextmanager
def replacing_database(fs: FileSystem, layout: DataDir) -> Iterator[str]:
    """Yield a path at which to build a new database. On success, the new file atomically replaces
    the old database and gets its owner and mode. On an error, the new file is deleted."""
    new = layout.database + ".tmp.new"
    try:
        yield new
        with suppress(OSError):  # some volumes reject chmod
            fs.set_mode(new, fs.mode(layout.database))
        fs.copy_owner(layout.database, new)
        fs.rename(new, layout.database)
        fs.sync_dir(layout.snap)
    finally:
        remove_leftovers(fs, layout)


def write_format(fs: FileSystem, layout: DataDir) -> None:
    """Write the current format number into the data directory, atomically."""
    replace_file(fs, os.path.join(layout.member, FORMAT_NAME), f"{FORMAT}\n".encode())


def _restrict_permissions(fs: FileSystem, layout: DataDir, log: Logger) -> None:
    chmod_errors: dict[str, str] = {}
    for path, mode in _paths_with_modes(fs, layout):
        old_mode = fs.mode(path)
        if not old_mode & OTHER_USERS_BITS:
            continue
        try:
            fs.set_mode(path, mode)
        except OSError as error:
            chmod_errors[path] = f"{old_mode:04o}: {(error.strerror or str(error)).lower()}"
        else:
            log.warn(
                "removed other users' access to the data",
                path=path,
                mode=f"{old_mode:04o}",
                now=f"{mode:04o}",
            )
    if chmod_errors:
        log.warn(
            "other users have access to the data directory, and the server can't change its mode; "
            "run `chmod o-rwx` on these paths as their owner",
            paths=chmod_errors,
        )


def _paths_with_modes(fs: FileSystem, layout: DataDir) -> Iterator[tuple[str, int]]:
    yield layout.root, DIRECTORY_MODE
    for directory in (layout.member, layout.snap, layout.wal, layout.authors):
        if not fs.is_dir(directory):
            continue
        yield directory, DIRECTORY_MODE
        for name in fs.listdir(directory):
            path = os.path.join(directory, name)
            if not fs.is_dir(path):
                yield path, FILE_MODE


def remove_leftovers(fs: FileSystem, layout: DataDir, log: Logger = NULL_LOGGER) -> list[str]:
    """Delete the files of an interrupted defragmentation, snapshot transfer or WAL creation. Return
    their paths."""
    removed = []
    for name in fs.listdir(layout.snap):
        if name.startswith(TEMPORARY_PREFIXES):
            path = os.path.join(layout.snap, name)
            fs.unlink(path)
            removed.append(path)
    incomplete_wal = layout.wal.rstrip(os.sep) + ".tmp"
    if fs.is_dir(incomplete_wal):
        fs.remove_tree(incomplete_wal)
        removed.append(incomplete_wal)
    for path in removed:
        log.info("removed a leftover of an interrupted operation", path=path)
    return removed


def data_files(fs: FileSystem, layout: DataDir) -> list[str]:
    """Return the paths of a member's log and database, including damaged files that a repair has
    set aside (renamed to `*.damaged`)."""
    return [
        os.path.join(directory, name)
        for directory in data_directories(fs, layout)
        for name in fs.listdir(directory)
        if DATA_FILE.fullmatch(name)
    ]


def data_directories(fs: FileSystem, layout: DataDir) -> list[str]:
    return [path for path in (layout.snap, layout.wal) if fs.is_dir(path)]


def make_room(fs: FileSystem, layout: DataDir, error: Exception, log: Logger) -> bool:
    """If `error` reports a full disk, delete the files that a repair has set aside. Return whether
    any were deleted. Call this only while a leader is sending the data to this member."""
    if not DISK_FULL.search(str(error)):
        return False
    deleted = []
    with suppress(OSError):
        for path in data_files(fs, layout):
            if path.endswith(DAMAGED_SUFFIX):
                fs.unlink(path)
                deleted.append(path)
    if deleted:
        log.warn(
            "the disk is full: deleted the damaged files that a repair had kept",
            paths=deleted,
            error=str(error),
        )
    return bool(deleted)


def refuse_unmounted(fs: FileSystem, directory: str, record: MemberRecord, wal_dir: str) -> None:
    """Raise `FatalError` if the member keeps its WAL or its database on a separate volume, and that
    volume has none of its files. The volume is probably not mounted. This doesn't count as damage,
    because the files may be intact."""
    for name in record.volumes:
        path = os.path.normpath(os.path.join(directory, name))
        if name == record.wal_dir and os.path.abspath(path) != os.path.abspath(wal_dir):
            # --wal-dir has changed, so the old directory may be empty because the log was moved. If
            # the flag is wrong instead, `SelfRepair` reports that.
            continue
        files = fs.listdir(path) if fs.is_dir(path) else []
        suffixes = (".wal", ".snap", "db", DAMAGED_SUFFIX, SET_ASIDE_SUFFIX)
        if not any(file.endswith(suffixes) for file in files):
            raise FatalError(
                f"{path!r} has none of this member's files: is its volume mounted? Nothing was "
                f"changed. If the files are lost for good, create the file 'lost{DAMAGED_SUFFIX}' "
                "there and start again"
            )
