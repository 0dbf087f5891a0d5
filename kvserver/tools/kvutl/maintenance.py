"""Maintenance commands for the files of a stopped member (spec/tools.md §3).

- `kvutl defrag` rewrites the database without its free space.
- `kvutl hashkv` prints the hash of the keys' history, for comparing members.
- `kvutl migrate` converts a data directory between etcd's and Keydeck's format.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager

import click

from kvserver import errors
from kvserver.app.convert import Limits, from_etcd, to_etcd
from kvserver.limits import QUOTA_BYTES_DEFAULT, WORK_LIMITS
from kvserver.platform.clock import SystemClock
from kvserver.storage.backend.api import Pair
from kvserver.storage.backend.tables import KEY, META, SCHEDULED_COMPACT_REVISION
from kvserver.storage.datadir import (
    DataDir,
    DataDirLocked,
    etcd_excluded,
    holds_etcd_database,
    prepare,
    replacing_database,
)
from kvserver.storage.filesystem import RealFileSystem
from kvserver.storage.mvcc.hash_scan import HashScan, KVHash
from kvserver.storage.mvcc.revision import bound_after, is_tombstone, main_of
from kvserver.tools.cli.arguments import INTEGER, CommandFailed
from kvserver.tools.cli.output import Output
from kvserver.tools.kvutl.buckets import write_compact_copy
from kvserver.tools.kvutl.database import Database, open_database
from kvserver.tools.kvutl.options import UtlSettings, utl_command
from kvserver.tools.kvutl.owner import refuse_unsafe_links, writing_as_owner
from kvserver.wire.key_value import decode_kv

RETRY_SECONDS = 0.1


@contextmanager
def locked(layout: DataDir, wait_seconds: float) -> Iterator[None]:
    """Lock a data directory, waiting up to `wait_seconds` (0: forever) for its member to stop.
    Raises `DataDirLocked` after that time, and `CommandFailed` if there is no database."""
    fs = RealFileSystem()
    clock = SystemClock()
    if not fs.exists(layout.database):
        raise CommandFailed(f"{layout.root!r} isn't a member's data directory: it has no database")
    deadline = clock.monotonic() + wait_seconds
    while True:
        try:
            lock = prepare(fs, layout)
            break
        except DataDirLocked:
            if wait_seconds and clock.monotonic() >= deadline:
                raise
        threading.Event().wait(RETRY_SECONDS)
    try:
        refuse_unsafe_links(layout.member, layout.wal)  # the member may have made some meanwhile
        yield
    finally:
        lock.release()


# -- defrag


@utl_command(
    "defrag",
    help="Give the free space of a stopped member's database back to the file system. For a "
    "running member, use `kvctl defrag`.",
)
@click.option("--data-dir", required=True, help="the member's data directory")
@click.pass_obj
def defrag(settings: UtlSettings, data_dir: str) -> None:
    fs = RealFileSystem()
    layout = DataDir.at(data_dir)
    with (
        writing_as_owner(layout),
        locked(layout, settings.timeout),
        etcd_excluded(fs, layout),
        replacing_database(fs, layout) as copy,
    ):
        write_compact_copy(layout.database, copy, is_synced=True)


# -- hashkv


@utl_command(
    "hashkv",
    arguments="<data-dir|file>",
    help="Print the hash of the keys' history. `kvctl endpoint hashkv` prints the same hash.",
)
@click.option("--rev", type=INTEGER, default=0, help="up to this revision (default: the newest)")
@click.pass_obj
def hashkv(settings: UtlSettings, arguments: tuple[str, ...], rev: int) -> None:
    [path] = arguments
    with open_database(path) as database:
        result = hash_history(database, rev)
    row = (str(result.hash), str(result.revision), str(result.compact_revision))
    Output(settings.write_out).show(
        [", ".join(row)],
        data={
            "hash": result.hash,
            "hashRevision": result.revision,
            "compactRevision": result.compact_revision,
        },
        fields=[
            f'"Hash" : {result.hash}',
            f'"Hash revision" : {result.revision}',
            f'"Compact revision" : {result.compact_revision}',
        ],
        table=[("hash", "hash revision", "compact revision"), row],
    )


class KeyTableScanner:
    """Reads the key-value records of a database file in order, for computing HashKV."""

    def __init__(self, database: Database) -> None:
        self._batches = database.items(KEY)
        self._buffered: list[Pair] = []

    def scan(self, first: bytes, last: bytes, limit: int, bytes_max: int = 0) -> list[Pair]:
        """Return up to `limit` records whose database keys are below `last`.

        `first` is ignored, because each call continues where the previous call ended. The result
        may be larger than `bytes_max`."""
        while len(self._buffered) < limit:
            if 0 < bytes_max <= sum(len(record) for _, record in self._buffered):
                break
            batch = next(self._batches, None)
            if batch is None:
                break
            self._buffered += batch
        taken = [(key, record) for key, record in self._buffered[:limit] if key < last]
        del self._buffered[: len(taken)]
        return taken


def check_revision(database: Database, revision: int) -> tuple[int, int]:
    """Check that the database has `revision`, and return (compact revision, newest revision).

    The compact revision is -1 if there has been no compaction. Raises `CommandFailed` if `revision`
    is compacted or in the future."""
    compacted = database.get(META, SCHEDULED_COMPACT_REVISION)
    compact_revision = main_of(compacted) if compacted else -1
    newest = next((main_of(revision_key) for revision_key, _ in database.newest_first(KEY)), 1)
    newest = max(newest, compact_revision, 1)
    if revision > newest:
        raise CommandFailed(errors.FutureRev.message.removeprefix("etcdserver: "))
    if 0 < revision < compact_revision:
        raise CommandFailed(errors.Compacted.message.removeprefix("etcdserver: "))
    return compact_revision, newest


def hash_history(database: Database, revision: int) -> KVHash:
    """Compute the HashKV at `revision`. Raises CommandFailed for a compacted or future revision."""
    compact_revision, newest = check_revision(database, revision)
    revision = revision or newest
    scan = HashScan(
        KeyTableScanner(database),  # type: ignore[arg-type]
        revision,
        compact_revision,
        LiveRecordFilter(database, revision),
        WORK_LIMITS.hash_step_records,
        LiveRecordFilter(database, compact_revision),
    )
    while not scan.step():
        pass
    return scan.result()


class LiveRecordFilter:
    """Selects the stored key versions that were current at a given revision."""

    def __init__(self, database: Database, revision: int) -> None:
        bound = bound_after(revision)
        self._newest: dict[bytes, bytes] = {}
        for pairs in database.items(KEY):
            for revision_key, record in pairs:
                if revision_key >= bound:
                    return
                self._newest[decode_kv(record).key] = revision_key

    def __call__(self, pairs: list[Pair]) -> list[Pair]:
        newest = self._newest
        return [
            (revision_key, record)
            for revision_key, record in pairs
            if newest.get(decode_kv(record).key) == revision_key and not is_tombstone(revision_key)
        ]


# -- migrate


@utl_command(
    "migrate",
    help="Convert a stopped member's data directory to etcd's or Keydeck's format. The member "
    "keeps its identity and its data.",
)
@click.option(
    "--to",
    "program",
    required=True,
    type=click.Choice(("etcd", "keydeck")),
    help="the program that will use the directory",
)
@click.option("--data-dir", required=True, help="the member's data directory")
@click.option("--wal-dir", default="", help="a log directory outside of the data directory")
@click.option(
    "--quota-backend-bytes",
    type=INTEGER,
    default=0,
    help="the --quota-backend-bytes that the member runs with",
)
@click.option(
    "--max-learners", type=INTEGER, default=1, help="the --max-learners that the member runs with"
)
@click.option(
    "--v2-deprecation",
    type=click.Choice(("write-only", "write-only-drop-data")),
    default="write-only",
    help="write-only-drop-data allows dropping the keys of the v2 API",
)
@click.pass_obj
def migrate(
    settings: UtlSettings,
    program: str,
    data_dir: str,
    wal_dir: str,
    quota_backend_bytes: int,
    max_learners: int,
    v2_deprecation: str,
) -> None:
    quota_bytes = quota_backend_bytes or QUOTA_BYTES_DEFAULT
    limits = Limits(quota_bytes, max_learners, drops_v2_keys=v2_deprecation != "write-only")
    fs = RealFileSystem()
    layout = DataDir.at(data_dir, wal_dir)
    with writing_as_owner(layout), locked(layout, settings.timeout):
        current_program = "etcd" if holds_etcd_database(fs, layout) else "keydeck"
        if program == current_program:
            print(f"{data_dir} is already in the format of {program}.")
        elif program == "etcd":
            version = to_etcd(fs, layout, limits)
            release = f"etcd {version.removesuffix('.0')}" if version else "etcd"
            print(f"Converted. Start {release} with the member's usual flags.")
            print('Leave out those that kvserver --help marks with "Keydeck only".')
        else:
            from_etcd(fs, layout, limits, SystemClock().monotonic)
            print("Converted. Start kvserver with the member's usual flags.")
