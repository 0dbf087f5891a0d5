"""`kvutl check`: looks for damage in the files of a stopped member.

It checks that:

1. the write-ahead log and the snapshot files can be read;
2. the database's key records have consistent revisions, versions and leases;
3. the database's applied index matches the log.

The log is read with the server's startup code, so the check rejects the same logs as the server.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator

import click
from google.protobuf.message import DecodeError

from kvserver import guides
from kvserver.app.bootstrap import (
    check_and_adopt_wal_ids,
    check_indexes,
)
from kvserver.app.recovery.remedy import REPLACE, Remedy, choose_remedy
from kvserver.errors import DamagedDatabase, DamagedLog
from kvserver.proto import kv_pb2, lease_pb2
from kvserver.storage.backend.api import Pair
from kvserver.storage.backend.check import has_content
from kvserver.storage.backend.tables import (
    CONSISTENT_INDEX,
    KEY,
    LEASE,
    MEMBERS,
    META,
    SCHEDULED_COMPACT_REVISION,
)
from kvserver.storage.bbolt.format import ImageError
from kvserver.storage.datadir import (
    DataDir,
    has_format,
    holds_etcd_database,
    refuse_unmounted,
    reject_diverged,
)
from kvserver.storage.filesystem import FileSystem, RealFileSystem
from kvserver.storage.key_table import KeyTable, key_table
from kvserver.storage.member_record import MemberRecord, read_record
from kvserver.storage.mvcc.revision import PUT_LENGTH, TOMBSTONE_LENGTH, is_tombstone, main_of
from kvserver.storage.snap.snapshotter import Snapshotter
from kvserver.storage.snap.starting_point import StoredLog, read_stored_log
from kvserver.storage.wal.end_file import read_end
from kvserver.storage.wal.payload import decode_metadata
from kvserver.storage.wal.segment import has_segments
from kvserver.tools.cli.arguments import EXIT_FAILED, CommandFailed
from kvserver.tools.cli.printing import quoted
from kvserver.tools.kvutl.database import (
    BboltDatabase,
    Database,
    data_directory,
    open_database,
    refuse_wrong_wal_dir,
)
from kvserver.tools.kvutl.options import utl_command

PROBLEMS_MAX = 20
SELF_REPAIR = Remedy(
    "Start the member: it repairs itself from the other members", "damage#a-member-repairs-itself"
)


@utl_command(
    "check",
    arguments="<data-dir|file>",
    help="Check a stopped member's data directory, or a database file alone, without changing it.",
)
@click.option("--wal-dir", default="", help="a log directory outside of the data directory")
def check(arguments: tuple[str, ...], wal_dir: str) -> None:
    [path] = arguments
    problems: list[str] = []
    for problem in _problems(path, wal_dir):
        problems.append(problem)
        print(f"✗ {problem}")
        if len(problems) == PROBLEMS_MAX:
            print("  … and perhaps more")
            break
    if problems:
        if os.path.isdir(path):
            _print_remedy(DataDir.at(path))
        click.get_current_context().exit(EXIT_FAILED)
    reject_diverged(RealFileSystem(), DataDir.at(path))
    print("OK")


def _print_remedy(layout: DataDir) -> None:
    remedy = choose_remedy(read_record(RealFileSystem(), layout.member))
    if remedy is REPLACE:  # a member only asks to be replaced after it has tried a repair
        remedy = SELF_REPAIR
    print(f"→ {remedy.text}")
    print(f"→ Guide: {guides.command(remedy.guide)}")


def _problems(path: str, wal_dir: str) -> Iterator[str]:
    """Yield a message for each inconsistency in a member's database, log and snapshots."""
    log = None
    fs = RealFileSystem()
    layout = data_directory(path, wal_dir)
    is_directory = fs.is_dir(path)
    if is_directory:
        if "member" not in os.listdir(path):
            raise CommandFailed(f"{path!r} isn't a member's data directory")
        try:
            log = _read_log(fs, layout)
            print(f"log: {len(log.contents.entries)} entries, up to index {log.last_index}")
        except DamagedLog as error:
            yield f"The write-ahead log can't be read: {error}"
    try:
        applied_index = 0
        members: list[bytes] = []
        # Skip a missing or empty database, because the member may rebuild it from the log.
        if not is_directory or has_content(layout.database):
            with open_database(path) as database:
                if isinstance(database, BboltDatabase):
                    database.image.check()
                yield from check_records(database)
                applied_index = _read_integer(database, META, CONSISTENT_INDEX)
                if log is not None:
                    members = [key for pairs in database.items(MEMBERS) for key, _ in pairs]
        if log is not None:
            yield from _compare_log_with_database(fs, layout, log, applied_index, members)
    except (DamagedDatabase, ImageError, CommandFailed) as error:
        yield f"The database can't be read: {error}"


def _read_log(fs: FileSystem, layout: DataDir) -> StoredLog:
    """Read the write-ahead log as a starting member does. Raises `DamagedLog` if the log is damaged
    or missing. Any other error, such as for a wrong `--wal-dir`, doesn't mean damage."""
    record = MemberRecord(0, 0)
    end = None
    if not holds_etcd_database(fs, layout):
        has_format(fs, layout)  # raises an error if the format file is unusable
        record = read_record(fs, layout.member) or record
        end = read_end(fs, layout.member)
    refuse_wrong_wal_dir(fs, layout, record)
    refuse_unmounted(fs, layout.member, record, layout.wal)
    if not has_segments(fs, layout.wal):
        raise DamagedLog(f"{layout.wal} has no log: is --wal-dir right?")
    snapshotter = Snapshotter(fs, layout.snap)
    try:
        log = read_stored_log(fs, layout.wal, snapshotter, end)
    finally:
        for path, reason in snapshotter.damaged.items():
            print(f"! The snapshot file {path} is damaged, and isn't used: {reason}")
    check_and_adopt_wal_ids(record, log.contents.metadata)
    return log


def _compare_log_with_database(
    fs: FileSystem, layout: DataDir, log: StoredLog, applied_index: int, members: list[bytes]
) -> Iterator[str]:
    """Yield messages if the log doesn't match the database's applied index or member IDs."""
    received = Snapshotter(fs, layout.snap).database_path(log.snapshot_index)
    # Check a received snapshot instead of the database if the next start will install the snapshot.
    if applied_index < log.snapshot_index and fs.exists(received):
        with open_database(received) as database:
            applied_index = max(log.snapshot_index, _read_integer(database, META, CONSISTENT_INDEX))
            members = []
    try:
        # A member that was still stopping may have appended to the log since it was read.
        has_log_grown = (
            applied_index > log.last_index and applied_index <= _read_log(fs, layout).last_index
        )
        if not has_log_grown:
            check_indexes(log, applied_index)
    except (DamagedDatabase, DamagedLog) as error:
        yield f"The database doesn't match the log: {error}"
    member = f"{decode_metadata(log.contents.metadata).node_id:x}"
    if members and member.encode() not in members:
        print(f"! The database doesn't list member {member}: it was removed, or is catching up")


def check_records(database: Database, *, is_backup: bool = False) -> Iterator[str]:
    """Check the database's `key` bucket, and yield a message for each problem, such as an invalid
    revision, an unreadable record or a gap in a key's version numbers.

    With `is_backup`, a key whose lease is missing only causes a printed warning, because the backup
    can still be restored."""
    with key_table() as last_versions:
        yield from _check_records(database, last_versions, is_backup)


def _check_records(
    database: Database, last_versions: KeyTable[bytes], is_backup: bool
) -> Iterator[str]:
    compacted = _read_integer(database, META, SCHEDULED_COMPACT_REVISION)
    leases = _lease_ids(database)
    missing_leases: dict[bytes, int] = {}
    revision = 0
    records = 0
    for pairs in _items_if_present(database, KEY):
        for revision_key, record in pairs:
            records += 1
            if len(revision_key) not in (PUT_LENGTH, TOMBSTONE_LENGTH):
                position = revision_key.hex()
                yield f"The table of keys has a record at {position}, which is not a valid revision"
                continue
            main = main_of(revision_key)
            revision = max(revision, main)
            # A restore with --bump-revision leaves an empty record (spec/bbolt.md R5).
            if not record and main <= compacted:
                continue
            try:
                kv = kv_pb2.KeyValue.FromString(record)
            except DecodeError:
                yield f"Revision {main} is not readable"
                continue
            yield from _check_version(
                kv, revision_key, _record_version(last_versions, kv), compacted
            )
            missing_leases.pop(kv.key, None)
            if kv.lease and kv.lease not in leases:
                missing_leases[kv.key] = kv.lease
    for key, lease in missing_leases.items():
        problem = f"The key {quoted(key)} has the lease {lease:x}, which doesn't exist"
        if is_backup:
            print(f"Warning: {problem}, so it never expires", file=sys.stderr)
        else:
            yield problem
    if not is_backup:
        print(f"database ({database.format}): {records} records, up to revision {revision}")


def _record_version(last_versions: KeyTable[bytes], kv: kv_pb2.KeyValue) -> kv_pb2.KeyValue | None:
    """Store the version and create revision of `kv` in `last_versions`. Return these two fields of
    the key's previous record, or None if this is its first record."""
    before = last_versions.get(kv.key)
    numbers = kv_pb2.KeyValue(version=kv.version, create_revision=kv.create_revision)
    last_versions.set(kv.key, numbers.SerializeToString())
    return None if before is None else kv_pb2.KeyValue.FromString(before)


def _check_version(
    kv: kv_pb2.KeyValue, revision_key: bytes, before: kv_pb2.KeyValue | None, compacted: int
) -> Iterator[str]:
    """Yield error messages if `kv` is inconsistent with its revision or with `before`, its key's
    previous record. A deletion's record has version 0."""
    main = main_of(revision_key)
    if is_tombstone(revision_key):
        return
    if kv.mod_revision != main:
        yield f"The record of revision {main} has the wrong mod_revision {kv.mod_revision}"
    elif before is None or main <= compacted:
        # Earlier versions may have been compacted.
        is_first_version = kv.version == 1
        is_creation = kv.create_revision == main
        if is_first_version != is_creation:
            yield (
                f"Revision {main}: version {kv.version} doesn't match the create_revision "
                f"{kv.create_revision}"
            )
    elif kv.version != before.version + 1:
        yield f"Revision {main}: version {kv.version} follows version {before.version}"
    elif kv.create_revision != (before.create_revision or main):
        expected = before.create_revision or main
        yield f"Revision {main}: the create_revision should be {expected}"


def _items_if_present(database: Database, bucket: str) -> Iterator[list[Pair]]:
    if bucket in database.buckets():
        yield from database.items(bucket)


def _lease_ids(database: Database) -> set[int]:
    return {
        lease_pb2.Lease.FromString(record).ID
        for pairs in _items_if_present(database, LEASE)
        for _, record in pairs
    }


def _read_integer(database: Database, bucket: str, key: bytes) -> int:
    """Read the integer that is stored at `key` in `bucket`, or 0 if the key is missing. For a
    stored revision, return the main revision."""
    value = database.get(bucket, key) if bucket in database.buckets() else None
    return int.from_bytes(value[:8]) if value else 0
