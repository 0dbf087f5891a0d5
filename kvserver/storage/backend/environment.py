"""Opens, measures and replaces the database's LMDB file. LMDB calls an open file an *environment*.

    <name>           the data file
    <name>-lock      LMDB's lock file
    <name>.tmp.<n>   the copy that a defragmentation is writing

A commit is atomic, and durable when it returns. The data file never shrinks: pages that are no
longer used go to a free list, and later transactions reuse them.

A crash during a commit leaves the file as it was before the commit. After a crash during a
defragmentation, `<name>` is either the old file or a complete, synced copy with the same contents.
The next start deletes leftover copies, and LMDB resets the lock file (spec/storage.md §5).
"""

from __future__ import annotations

import os
import threading
import weakref
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from glob import escape, glob
from typing import Final

import lmdb

from kvserver.errors import DamagedDatabase, FatalError
from kvserver.platform import system
from kvserver.storage.backend.checksums import TOTALS, damaged, decode_totals, empty_totals
from kvserver.storage.backend.file_lock import write_lock
from kvserver.storage.backend.pages import META_PAGES
from kvserver.storage.backend.tables import KEY, TABLES
from kvserver.storage.filesystem import RealFileSystem

FILE_MODE: Final = 0o600
TEMPORARY: Final = ".tmp."
LOCK: Final = "-lock"
FULL_DISK_BYTES: Final = 16 << 20
"""A disk with less free space than this counts as full, because a file system may reject writes
while it still reports some free space."""
LMDB_VERSION: Final = 0
"""Selects LMDB 0.9. py-lmdb also contains LMDB 1, but pages.py can't read that version's pages."""
DAMAGE_ERRORS: Final = (
    lmdb.BadTxnError,
    lmdb.CorruptedError,
    lmdb.CursorFullError,
    lmdb.InvalidError,
    lmdb.MapResizedError,
    lmdb.PageNotFoundError,
    lmdb.PanicError,
    lmdb.VersionMismatchError,
)


class Environment:
    """An open LMDB file with its table handles. The event loop owns it; the flush thread only uses
    it while it runs a job."""

    def __init__(self, path: str, map_size_bytes: int) -> None:
        """Open the LMDB file at `path`, or create it if it doesn't exist. Raises `FatalError` if
        the file is in use, or can't be read or written.

        A damaged file can crash LMDB. So the caller must check an existing file with `check_file`
        first, unless this process has just written the file."""
        self.path = path
        self.damage: DamagedDatabase | None = None
        """The damage that a read has found."""
        self.snapshots = 0
        """The number of snapshots and read-ahead jobs that use this file. Only the event loop
        changes it."""
        self.is_retired = False
        """Whether this file was replaced. A replaced file is closed when no snapshot reads it."""
        is_new = not os.path.exists(path)
        with lmdb_errors(f"cannot open the backend {path}", path), ExitStack() as stack:
            self.lmdb = _open_for_writing(path, map_size_bytes)
            stack.callback(self.lmdb.close)
            self._lock = stack.enter_context(write_lock(path))
            # Also unlock on garbage collection, because a failed start never calls `close`.
            weakref.finalize(self.lmdb, self._lock.close)
            self._open_tables()
            stack.pop_all()
        if is_new:
            sync_directory(os.path.dirname(path))

    def _open_tables(self) -> None:
        with lmdb_errors(f"cannot read the backend {self.path}", self.path):
            self._extend_file()
            with self.lmdb.begin(write=True) as txn:
                self._main = self.lmdb.open_db(None, txn=txn)
                if not txn.stat(self._main)["entries"]:
                    txn.put(TOTALS, empty_totals().encode())
                self.tables = {
                    table: self.lmdb.open_db(table.encode(), txn=txn) for table in TABLES
                }
                self.totals = decode_totals(txn.get(TOTALS) or b"")
                """The tables' row counts and sums of checksums after the last finished flush."""
            self.page_bytes: int = self.lmdb.stat()["psize"]

    def _extend_file(self) -> None:
        """Extend the file to its last used page.

        A short file may be valid, because LMDB doesn't write pages that a transaction has allocated
        and freed again. But accessing mapped memory beyond the end of a file would kill the
        process.
        """
        used_bytes = (self.lmdb.info()["last_pgno"] + 1) * self.lmdb.stat()["psize"]
        if os.path.getsize(self.path) < used_bytes:
            os.truncate(self.path, used_bytes)

    @contextmanager
    def reading(self) -> Iterator[None]:
        """Convert LMDB's errors like `lmdb_errors`, and remember damage in `damage`."""
        try:
            with lmdb_errors("cannot read the backend"):
                yield
        except DamagedDatabase as error:
            self.damage = error
            raise

    def begin_read(self) -> lmdb.Transaction[bytes]:
        """Begin a read transaction whose default table is the key table. Transaction objects are
        reused, because creating one costs about 10 us."""
        return self.lmdb.begin(db=self.tables[KEY])

    def in_use_bytes(self, txn: lmdb.Transaction[bytes]) -> int:
        """Return the size of the database without its free pages, as `txn` sees it."""
        pages = META_PAGES
        for handle in (self._main, *self.tables.values()):
            stat = txn.stat(handle)
            pages += stat["branch_pages"] + stat["leaf_pages"] + stat["overflow_pages"]
        return pages * self.page_bytes

    def allocated_bytes(self) -> int:
        """Return the size up to the last used page, which counts against the quota
        (spec/storage.md §4.4)."""
        last_page: int = self.lmdb.info()["last_pgno"]
        return (last_page + 1) * self.page_bytes

    def release(self) -> None:
        """Record that a snapshot of this file was closed. If the file was replaced and has no other
        snapshots, close it in a thread, because freeing it takes up to a second per gigabyte."""
        self.snapshots -= 1
        if self.is_retired and not self.snapshots:
            threading.Thread(target=self.close, name="close-database").start()

    def close(self) -> None:
        self.lmdb.close()
        self._lock.close()


def _open_for_writing(path: str, map_size_bytes: int) -> lmdb.Environment:
    """Open an LMDB file, and replace its lock file if that is outdated. No other process may be
    writing to the database.

    LMDB takes the last transaction's number from the lock file, and doesn't reset that number while
    a tool like `mdb_dump` has the lock file open. If the database was replaced meanwhile, e.g. by
    `kvutl defrag`, that number belongs to the old file. LMDB could then start from the new file's
    empty meta page, and overwrite all data. So a lock file with a wrong number is deleted."""
    environment = lmdb.open(
        path,
        subdir=False,
        map_size=map_size_bytes,
        max_dbs=len(TABLES),
        mode=FILE_MODE,
        lib_version=LMDB_VERSION,
    )
    with environment.begin(write=True) as txn:
        if txn.id() == environment.info()["last_txnid"] + 1:
            return environment
    environment.close()
    os.unlink(path + LOCK)
    return _open_for_writing(path, map_size_bytes)


@contextmanager
def lmdb_errors(context: str, written_path: str = "") -> Iterator[None]:
    """Convert LMDB's errors to a `FatalError` that explains what happened and what to do. If the
    `with` block writes to a file, pass `written_path`, so that the message can report a full
    disk."""
    try:
        yield
    except lmdb.MapFullError as error:
        raise FatalError(
            f"{context}: the memory map is full ({error}). Raise --quota-backend-bytes and start "
            "again, then compact and defragment."
        ) from error
    except DAMAGE_ERRORS as error:
        raise damaged(f"{context} ({error})") from error
    except (lmdb.Error, OSError) as error:
        cause = write_failure(error, written_path) if written_path else error
        raise FatalError(f"{context}: {cause}. Check the disk's space and health.") from error


def write_failure(error: Exception, path: str) -> str:
    """Return a message that explains why writing to `path` failed.

    LMDB reports a full disk as a general I/O error, so this function checks the free space. Call it
    before deleting the file, because the deletion frees space."""
    with suppress(OSError):
        free = RealFileSystem().free_bytes(os.path.dirname(path) or ".")
        if free < FULL_DISK_BYTES:
            return f"no space left on the disk of {path} ({free} bytes are free; {error})"
    return str(error)


def remove_temporaries(path: str) -> list[str]:
    """Delete files next to `path` that an interrupted defragmentation left. Return their paths."""
    leftovers = sorted(glob(escape(path) + TEMPORARY + "*"))
    for leftover in leftovers:
        os.unlink(leftover)
    return leftovers


def temporary_path(path: str, number: int) -> str:
    return f"{path}{TEMPORARY}{number}"


def discard(path: str) -> None:
    """Delete an incomplete copy of the database, and the copy's lock file."""
    for name in (path, path + LOCK):
        with suppress(FileNotFoundError):
            os.unlink(name)


def rename_over(new: str, old: str) -> None:
    """Rename the open LMDB file `new` over `old`. The lock file is renamed too, because it lists
    the readers of its own database."""
    os.rename(new, old)
    os.rename(new + LOCK, old + LOCK)
    sync_directory(os.path.dirname(old))


def sync_directory(path: str) -> None:
    descriptor = os.open(path or ".", os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        system.sync(descriptor)
    finally:
        os.close(descriptor)
