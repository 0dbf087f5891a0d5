"""`kvutl check`: verifies that a member's database, log and snapshots are consistent."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from dataclasses import replace

import click
from google.protobuf.message import DecodeError

from kvserver import guides
from kvserver.errors import KeydeckError
from kvserver.proto import kv_pb2, lease_pb2
from kvserver.storage.backend.tables import (
    CONSISTENT_INDEX,
    KEY,
    LEASE,
    MEMBERS,
    META,
    SCHEDULED_COMPACT_REVISION,
)
from kvserver.storage.bbolt.format import ImageError
from kvserver.storage.filesystem import RealFileSystem
from kvserver.storage.mvcc.revision import PUT_LENGTH, TOMBSTONE_LENGTH, is_tombstone, main_of
from kvserver.tools.cli.arguments import EXIT_FAILED
from kvserver.tools.cli.printing import quoted
from kvserver.tools.kvutl.database import BboltDatabase, Database, data_directory, open_database
from kvserver.tools.kvutl.options import one_file, utl_command
from kvserver.tools.kvutl.read_log import LogFiles, read_log

PROBLEMS_MAX = 20
GUIDE = "recovery#a-member-doesnt-start"
REPLACE = (
    "Replace the member: kvctl member remove ID, then add it again with an empty data directory. A "
    "cluster of one member is restored from a backup (kvutl snapshot restore), or else salvaged "
    "(kvutl salvage)"
)


@utl_command(
    "check",
    arguments="<data-dir|file>",
    help="Check a data directory, or a database file alone, without changing it. Works next to a "
    "running member of Keydeck.",
)
@click.option("--wal-dir", default="", help="a log directory outside of the data directory")
def check(arguments: tuple[str, ...], wal_dir: str) -> None:
    path = one_file(arguments, "check")
    problems: list[str] = []
    for problem in _problems(path, wal_dir):
        problems.append(problem)
        print(f"✗ {problem}")
        if len(problems) == PROBLEMS_MAX:
            print("  … and perhaps more")
            break
    if problems:
        print(f"→ {REPLACE}")
        if sys.stdout.isatty():
            print(f"→ Guide: {guides.command(GUIDE)}")
        click.get_current_context().exit(EXIT_FAILED)
    print("OK")


def _problems(path: str, wal_dir: str) -> Iterator[str]:
    """Yield a message for each inconsistency in a member's database, log and snapshots."""
    log, fs, layout = None, RealFileSystem(), data_directory(path, wal_dir)
    if os.path.isdir(path):
        try:
            log = read_log(fs, layout)
        except KeydeckError as error:
            yield f"The write-ahead log can't be read: {error}"
        else:
            print(f"log: {len(log.entries)} entries, up to index {log.last_index}")
            yield from log.problems
    try:
        with open_database(path) as database:
            if isinstance(database, BboltDatabase):
                database.image.check()
            yield from check_records(database, prints_summary=True)
            if log is not None:
                if _number(database, META, CONSISTENT_INDEX) > log.last_index:
                    # A running member has appended to the log since it was read.
                    log = replace(log, last_index=read_log(fs, layout).last_index)
                yield from check_log(database, log)
    except (KeydeckError, ImageError) as error:
        yield f"The database can't be read: {error}"


def check_records(database: Database, *, prints_summary: bool = False) -> Iterator[str]:
    """Check the database's `key` bucket, and yield a message for each problem. It finds misordered
    revisions, unreadable records and gaps in a key's version numbers."""
    names = database.buckets()
    compacted = _number(database, META, SCHEDULED_COMPACT_REVISION)
    newest: dict[bytes, kv_pb2.KeyValue] = {}
    revision = records = 0
    for pairs in database.items(KEY) if KEY in names else ():
        for revision_key, record in pairs:
            records += 1
            if len(revision_key) not in (PUT_LENGTH, TOMBSTONE_LENGTH):
                position = revision_key.hex()
                yield f"The table of keys has a record at {position}, which is no revision"
                continue
            main = main_of(revision_key)
            revision = max(revision, main)
            if (
                not record and main <= compacted
            ):  # left by a restore with --bump-revision (spec/bbolt.md R5)
                continue
            try:
                kv = kv_pb2.KeyValue.FromString(record)
            except DecodeError:
                yield f"Revision {main} is not readable"
                continue
            kv.value = b""  # values are not compared
            yield from _check_version(kv, revision_key, newest.get(kv.key), compacted)
            newest[kv.key] = kv
    leases = _leases(database)
    for kv in newest.values():
        if kv.lease and kv.lease not in leases:
            yield f"The key {quoted(kv.key)} has the lease {kv.lease:x}, which doesn't exist"
    if prints_summary:
        print(f"database ({database.format}): {records} records, up to revision {revision}")


def _check_version(
    kv: kv_pb2.KeyValue, revision_key: bytes, before: kv_pb2.KeyValue | None, compacted: int
) -> Iterator[str]:
    """Yield error messages if `kv` is inconsistent with its revision or with `before`, its key's
    previous record. A deletion's record has version 0."""
    main = main_of(revision_key)
    if is_tombstone(revision_key):
        return
    if kv.mod_revision != main:
        yield f"The record of revision {main} says that it is of revision {kv.mod_revision}"
    elif before is None or main <= compacted:
        # Earlier versions may have been compacted.
        if (kv.version == 1) != (kv.create_revision == main):
            yield f"Revision {main}: version {kv.version} was created at {kv.create_revision}"
    elif kv.version != before.version + 1:
        yield f"Revision {main}: version {kv.version} follows version {before.version}"
    elif kv.create_revision != (before.create_revision or main):
        yield f"Revision {main}: the key was created at {before.create_revision or main}"


def _leases(database: Database) -> set[int]:
    return {
        lease_pb2.Lease.FromString(record).ID
        for pairs in (database.items(LEASE) if LEASE in database.buckets() else ())
        for _, record in pairs
    }


def _number(database: Database, bucket: str, key: bytes) -> int:
    """Read the integer that is stored at `key` in `bucket`, or 0 if the key is missing. For a
    stored revision, return the main revision."""
    value = database.get(bucket, key) if bucket in database.buckets() else None
    return int.from_bytes(value[:8]) if value else 0


def check_log(database: Database, log: LogFiles) -> Iterator[str]:
    """Yield error messages if the Raft log doesn't match the database's applied index or
    members."""
    applied = _number(database, META, CONSISTENT_INDEX)
    if applied > log.last_index:
        yield f"The database has applied entry {applied}, but the log ends at {log.last_index}"
    if applied < log.snapshot_index:
        yield (
            f"The database has applied entry {applied}, but the log begins after "
            f"{log.snapshot_index}"
        )
    member_key = f"{log.node_id:x}".encode()
    members = [key for pairs in database.items(MEMBERS) for key, _ in pairs]
    if members and member_key not in members:
        yield f"The log belongs to member {member_key.decode()}, which the database doesn't know"
