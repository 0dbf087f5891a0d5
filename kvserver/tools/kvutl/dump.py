"""Prints a member's files as text, for debugging (spec/tools.md §4.1, §4.2).

- `kvutl dump-db` prints the buckets (tables) of the database, as etcd-dump-db does.
- `kvutl dump-logs` prints the entries of the write-ahead log, as etcd-dump-logs does.
"""

from __future__ import annotations

import os
import subprocess
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from itertools import islice
from typing import Any

import click
from google.protobuf.message import DecodeError
from google_crc32c import extend as extend_crc

from kvserver.proto import auth_pb2, internal_pb2, kv_pb2, lease_pb2, raft_pb2
from kvserver.raft.types import Entry, EntryType
from kvserver.storage.backend.tables import (
    AUTH,
    AUTH_ROLES,
    AUTH_USERS,
    CONSISTENT_INDEX,
    KEY,
    LEASE,
    META,
    STORAGE_VERSION,
    TERM,
)
from kvserver.storage.datadir import DataDir
from kvserver.storage.filesystem import RealFileSystem
from kvserver.storage.mvcc.revision import is_tombstone, main_of, sub_of
from kvserver.storage.snap.snapshotter import Snapshotter
from kvserver.storage.snap.starting_point import StoredLog, read_stored_log
from kvserver.storage.wal.errors import WalTorn
from kvserver.storage.wal.payload import (
    decode_hard_state,
    decode_metadata,
    decode_snapshot_record,
    entry_value,
)
from kvserver.storage.wal.reader import SegmentReader, WalContents
from kvserver.storage.wal.segment import list_segments, select_from
from kvserver.tools.cli.arguments import (
    UNSIGNED,
    CommandFailed,
    Group,
    Switch,
    bad_arguments,
    os_reason,
)
from kvserver.tools.cli.output import write_lines
from kvserver.tools.cli.printing import quoted
from kvserver.tools.kvutl.database import Database, data_directory, open_database
from kvserver.tools.kvutl.message_text import message_text
from kvserver.tools.kvutl.options import utl_command
from kvserver.wire.internal_request import decode_internal_request
from kvserver.wire.wal_frame import RecordType

# -- dump-db


dump_db = Group("dump-db", help="Print the content of a database, bucket by bucket.")


@dump_db.command("list-bucket", arguments="<data-dir|file>", help="Print the names of all buckets.")
def list_bucket(arguments: tuple[str, ...]) -> None:
    [path] = arguments
    with open_database(path) as database:
        write_lines(database.buckets())


@dump_db.command(
    "iterate-bucket",
    arguments="<data-dir|file> <bucket>",
    help="Print the records of a bucket in descending order.",
)
@click.option("--limit", type=UNSIGNED, default=0, help="the maximum number of records")
@Switch.option("--decode", help="decode the records instead of printing their bytes")
def iterate_bucket(arguments: tuple[str, ...], limit: int, decode: bool) -> None:
    path, bucket = arguments
    with open_database(path) as database:
        pairs = islice(database.newest_first(bucket), limit or None)
        show = DECODERS.get(bucket, _format_raw) if decode else _format_raw
        write_lines(show(key, value) for key, value in pairs)


@dump_db.command(
    "scan-keys",
    arguments="<data-dir|file> <start-revision>",
    help="Print the records of the keys from a revision on. Unlike etcd's tool it doesn't read "
    "pages that are no longer used.",
)
def scan_keys(arguments: tuple[str, ...]) -> None:
    path, start = arguments
    if not start.isdecimal():
        raise CommandFailed(f"strconv.ParseInt: parsing {quoted(start)}: invalid syntax")
    with open_database(path) as database:
        for pairs in database.items(KEY):
            write_lines(
                _format_key(key, value) for key, value in pairs if main_of(key) >= int(start)
            )


@dump_db.command("hash", arguments="<data-dir|file>", help="Print the hash of the whole database.")
def hash_database(arguments: tuple[str, ...]) -> None:
    """Print the CRC-32C of all bucket names, keys and values, except for the applied Raft position
    and the storage version."""
    [path] = arguments
    with open_database(path) as database:
        print(f"db path: {database.path}\nHash: {database_hash(database)}")


def database_hash(database: Database) -> int:
    value = 0
    for bucket in database.buckets():
        value = extend_crc(value, bucket.encode())
        for pairs in database.items(bucket):
            parts: list[bytes] = []
            for key, record in pairs:
                if bucket != META or key not in (CONSISTENT_INDEX, TERM, STORAGE_VERSION):
                    parts += (key, record)
            value = extend_crc(value, b"".join(parts))
    return value


def _format_raw(key: bytes, value: bytes) -> str:
    return f"key={quoted(key)}, value={quoted(value)}"


def _format_key(key: bytes, value: bytes) -> str:
    kv = kv_pb2.KeyValue.FromString(value)
    deleted = str(is_tombstone(key)).lower()
    return (
        f"rev={{Revision:{{Main:{main_of(key)} Sub:{sub_of(key)}}} tombstone:{deleted}}}, "
        f"value=[key {quoted(kv.key)} | val {quoted(kv.value)} | created {kv.create_revision} | "
        f"mod {kv.mod_revision} | ver {kv.version}]"
    )


def _format_lease(key: bytes, value: bytes) -> str:
    lease = lease_pb2.Lease.FromString(value)
    return f"lease ID={lease.ID:016x}, TTL={lease.TTL}s, remaining TTL={lease.RemainingTTL}s"


def _format_auth(key: bytes, value: bytes) -> str:
    if key == b"authRevision":
        return f"key={quoted(key)}, value={int.from_bytes(value)}"
    is_enabled = value in (b"1", b"\x01")
    return f"key={quoted(key)}, value={str(is_enabled).lower()}"


def _format_role(key: bytes, value: bytes) -> str:
    role = auth_pb2.Role.FromString(value)
    permissions = " ".join(
        message_text(permission, quoted).strip() for permission in role.keyPermission
    )
    return f"role={quoted(role.name)}, keyPermission=[{permissions}]"


def _format_user(key: bytes, value: bytes) -> str:
    user = auth_pb2.User.FromString(value)
    roles = " ".join(map(quoted, user.roles))
    options = message_text(user.options, quoted).strip()
    return f"user={quoted(user.name)}, roles=[{roles}], option={options}"


def _format_meta(key: bytes, value: bytes) -> str:
    if key in (CONSISTENT_INDEX, TERM):
        return f"key={quoted(key)}, value={int.from_bytes(value)}"
    if key.endswith(b"CompactRev"):
        return f"key={quoted(key)}, value={{{main_of(value)} {sub_of(value)}}}"
    return _format_raw(key, value)


DECODERS: dict[str, Callable[[bytes, bytes], str]] = {
    KEY: _format_key,
    LEASE: _format_lease,
    AUTH: _format_auth,
    AUTH_ROLES: _format_role,
    AUTH_USERS: _format_user,
    META: _format_meta,
}


# -- dump-logs

REQUEST_TYPES = {
    "IRRRange": "range",
    "IRRPut": "put",
    "IRRDeleteRange": "delete_range",
    "IRRTxn": "txn",
    "IRRCompaction": "compaction",
    "IRRLeaseGrant": "lease_grant",
    "IRRLeaseRevoke": "lease_revoke",
    "IRRLeaseCheckpoint": "lease_checkpoint",
}
"""Maps a value of `--entry-type` to the field of InternalRaftRequest (IRR) that it selects."""
ENTRY_TYPES = ("ConfigChange", "Normal", "Request", "InternalRaftRequest", *REQUEST_TYPES)
ALL_ENTRY_TYPES = "Normal,ConfigChange"


@utl_command(
    "dump-logs",
    arguments="<data-dir>",
    help="Print the entries of a write-ahead log, Keydeck's or etcd's, without passwords.",
)
@click.option("--wal-dir", default="", help="a log directory outside of the data directory")
@click.option(
    "--start-index",
    type=UNSIGNED,
    default=0,
    help="the first index to print (default: after the newest snapshot)",
)
@click.option("--end-index", type=UNSIGNED, default=0, help="stop before this index")
@click.option(
    "--entry-type",
    default=ALL_ENTRY_TYPES,
    help=f"print only these types, separated by commas: {', '.join(ENTRY_TYPES)}",
)
@click.option(
    "--stream-decoder",
    default="",
    help="a program that gets the data of each entry as a line in hexadecimal, and answers with "
    "STATUS|TEXT",
)
@Switch.option("--raw", help="print every record as it is, including password hashes and tokens")
def dump_logs(
    arguments: tuple[str, ...],
    wal_dir: str,
    start_index: int,
    end_index: int,
    entry_type: str,
    stream_decoder: str,
    raw: bool,
) -> None:
    [path] = arguments
    types = entry_type.split(",")
    for name in types:
        if name not in ENTRY_TYPES:
            bad_arguments(f"Invalid entry-type {name}; it must be one of: {', '.join(ENTRY_TYPES)}")
    layout = data_directory(path, wal_dir)
    if not os.path.isdir(layout.wal):
        raise CommandFailed(f"open {layout.wal}: no such file or directory. Is --wal-dir right?")
    if raw:
        if start_index or end_index or stream_decoder or entry_type != ALL_ENTRY_TYPES:
            bad_arguments("--raw prints every record, and can only be combined with --wal-dir")
        write_lines(_raw_line(kind, data) for kind, data in _wal_records(layout.wal, 0))
        write_lines(["EOF: All entries were processed."])
        return
    log = _read_log(layout, start_index)
    entries = [entry for entry in log.contents.entries if not end_index or entry.index < end_index]
    write_lines(_header_lines(log, entries, start_index))
    selected_entries = [entry for entry in entries if any(_has_type(entry, name) for name in types)]
    if stream_decoder:
        with decoder(stream_decoder) as columns:
            write_lines(_entry_line(entry) + columns(entry) for entry in selected_entries)
    else:
        write_lines(map(_entry_line, selected_entries))
    print(f"\nEntry types ({entry_type}) count is : {len(selected_entries)}")


def _read_log(layout: DataDir, start_index: int) -> StoredLog:
    """Read the log from `start_index` on. If `start_index` is 0, begin after the newest
    snapshot."""
    fs = RealFileSystem()
    if not start_index and fs.is_dir(layout.snap):
        return read_stored_log(fs, layout.wal, Snapshotter(fs, layout.snap), None)
    contents = WalContents()
    for kind, data in _wal_records(layout.wal, start_index):
        if kind == RecordType.METADATA:
            contents.metadata = data
        elif kind == RecordType.STATE:
            contents.hard_state = decode_hard_state(data)
        elif kind == RecordType.ENTRY:
            entry = entry_value(raft_pb2.Entry.FromString(data), data)
            # An entry replaces all earlier records with the same or a higher index.
            while contents.entries and contents.entries[-1].index >= entry.index:
                contents.entries.pop()
            if entry.index >= start_index:
                contents.entries.append(entry)
    return StoredLog(contents, None)


def _wal_records(directory: str, index: int) -> Iterator[tuple[int, bytes]]:
    """Yield the type and data of each WAL record. Begin with the segment that contains `index`, or
    with the oldest segment if `index` is older. Gaps in the indexes are accepted, because purged
    segments and received snapshots cause them."""
    fs = RealFileSystem()
    crc = 0
    names, _ = list_segments(fs, directory)
    oldest_index = names[0].first_index if names else 0
    for name in select_from(names, max(index, oldest_index), directory):
        path = f"{directory}/{name}"
        segment = SegmentReader(path, fs.read_file(path), crc, is_last=name == names[-1])
        with suppress(WalTorn):
            yield from ((kind, data) for kind, data in segment if kind != RecordType.CRC)
        crc = segment.crc


def _header_lines(log: StoredLog, entries: list[Entry], start_index: int) -> Iterator[str]:
    if start_index:
        yield f"Start dumping log entries from index {start_index}."
    else:
        yield "Snapshot:"
        snapshot = log.snapshot
        yield f"term={snapshot.term} index={snapshot.index}" if snapshot else "empty"
        yield "Start dumping log entries from snapshot."
    state = log.contents.hard_state
    ids = decode_metadata(log.contents.metadata)
    yield "WAL metadata:"
    yield (
        f"nodeID={ids.node_id:x} clusterID={ids.cluster_id:x} term={state.term} "
        f"commitIndex={state.commit} vote={state.vote:x}"
    )
    yield f"WAL entries: {len(entries)}"
    if entries:
        yield f"lastIndex={entries[-1].index}"
    yield f"{'term':4}\t{'index':>10}\ttype\tdata"


def _raw_line(kind: int, data: bytes) -> str:
    if kind == RecordType.METADATA:
        ids = decode_metadata(data)
        return f"Metadata: NodeID:{ids.node_id} ClusterID:{ids.cluster_id} "
    if kind == RecordType.STATE:
        state = decode_hard_state(data)
        return f"HardState: term:{state.term} vote:{state.vote} commit:{state.commit} "
    if kind == RecordType.SNAPSHOT:
        snapshot = decode_snapshot_record(data)
        return f"Snapshot: index:{snapshot.index} term:{snapshot.term} "
    if kind != RecordType.ENTRY:
        return f"Unexpected WAL log type: {kind}"
    entry = entry_value(raft_pb2.Entry.FromString(data), data)
    name = "" if entry.type == EntryType.NORMAL else f"Type:Entry{_conf_name(entry)} "
    text = f"Data:{quoted(entry.data)} " if entry.data else ""
    return f"Entry: Term:{entry.term} Index:{entry.index} {name}{text}"


def _conf_name(entry: Entry) -> str:
    return "ConfChange" if entry.type == EntryType.CONF_CHANGE else "ConfChangeV2"


def _decode_request(entry: Entry) -> internal_pb2.InternalRaftRequest | None:
    """Decode the request in a Raft entry; None for a configuration change or a v2 API request."""
    if entry.type != EntryType.NORMAL:
        return None
    try:
        return decode_internal_request(entry.data)[0]
    except DecodeError:
        return None


def _has_type(entry: Entry, name: str) -> bool:
    if name == "ConfigChange":
        return entry.type != EntryType.NORMAL
    if name == "Normal":
        return entry.type == EntryType.NORMAL
    request = _decode_request(entry)
    if name == "Request":
        return entry.type == EntryType.NORMAL and request is None
    if request is None:
        return False
    return name == "InternalRaftRequest" or request.HasField(REQUEST_TYPES[name])


def _entry_line(entry: Entry) -> str:
    term_and_index = f"{entry.term:4}\t{entry.index:10}"
    if entry.type != EntryType.NORMAL:
        return f"{term_and_index}\tconf\t{_conf_text(entry)}"
    request = _decode_request(entry)
    return f"{term_and_index}\tnorm\t{'???' if request is None else _request_text(request)}"


def _conf_text(entry: Entry) -> str:
    if entry.type == EntryType.CONF_CHANGE:
        changes: Sequence[Any] = [raft_pb2.ConfChange.FromString(entry.data)]
    else:
        changes = raft_pb2.ConfChangeV2.FromString(entry.data).changes
    return ", ".join(
        f"method={raft_pb2.ConfChangeType.Name(change.type)} id={change.node_id:x}"
        for change in changes
    )


def _request_text(request: internal_pb2.InternalRaftRequest) -> str:
    """Format a request without passwords, hashes or tokens. The header comes first, as in etcd."""
    for secret in (request.authenticate, request.auth_user_add, request.auth_user_change_password):
        _clear_passwords(secret)
    header = internal_pb2.InternalRaftRequest(header=request.header)
    has_header = request.HasField("header")
    request.ClearField("header")
    return (message_text(header) if has_header else "") + message_text(request)


def _clear_passwords(message: Any) -> None:
    for field, _ in message.ListFields():
        if "password" in field.name.lower() or field.name == "simple_token":
            message.ClearField(field.name)


@contextmanager
def decoder(command: str) -> Iterator[Callable[[Entry], str]]:
    """Start an external decoder program such as auger. Yield a function that sends a Raft entry to
    the program and returns its output as extra columns. Raises `CommandFailed` if the program
    can't be started."""
    try:
        process = subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        )
    except OSError as error:
        raise CommandFailed(f"{command}: {os_reason(error)}") from None

    def columns(entry: Entry) -> str:
        assert process.stdin is not None and process.stdout is not None
        # Read in another thread to avoid a deadlock: the program may fill its output pipe before it
        # has read the whole line.
        answer = reader.submit(process.stdout.readline)
        print(entry.data.hex(), file=process.stdin, flush=True)
        status, bar, text = answer.result().rstrip("\n").partition("|")
        if not bar:
            return f"\tdecoder output format is not right, print output anyway\t{status}"
        return f"\t{status}\t{text}"

    with process, ThreadPoolExecutor(1) as reader:
        yield columns
