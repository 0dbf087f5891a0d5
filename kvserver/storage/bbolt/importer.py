"""Copies a snapshot's bbolt database into the backend of a new member (spec/bbolt.md §3.2).

Tables are copied byte for byte. Two things are left out:

- the old cluster's members, applied index, term and raft configuration;
- the storage version, which Keydeck derives from the cluster version.

A record that would later stop the server is rejected here, with a message that names the record.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from contextlib import closing
from typing import Final

from google.protobuf.message import DecodeError, Message

from kvserver.limits import FLUSH_BYTES_MAX, FLUSH_RECORDS_MAX
from kvserver.membership.codec import decode_conf_state, decode_downgrade, decode_member
from kvserver.membership.ids import parse_id
from kvserver.proto import auth_pb2, lease_pb2, rpc_pb2
from kvserver.storage.backend.api import NO_PAUSE, Backend, Pair
from kvserver.storage.backend.background_flusher import BackgroundFlusher
from kvserver.storage.backend.long_names import full_name, stored_key
from kvserver.storage.backend.tables import (
    ALARM,
    AUTH,
    AUTH_ROLES,
    AUTH_USERS,
    CLUSTER,
    CONF_STATE,
    CONSISTENT_INDEX,
    FINISHED_COMPACT_REVISION,
    KEY,
    LEASE,
    MEMBERS,
    MEMBERS_REMOVED,
    META,
    SCHEDULED_COMPACT_REVISION,
    TERM,
)
from kvserver.storage.bbolt.bump import Bump
from kvserver.storage.bbolt.format import ImageError
from kvserver.storage.bbolt.tables import CLUSTER_VERSION_KEY, Tables
from kvserver.storage.mvcc.revision import PUT_LENGTH, TOMBSTONE_LENGTH, main_of, revision_key
from kvserver.version import CLUSTER_VERSION
from kvserver.wire.key_value import numbers_of

_SEPARATOR_OFFSET: Final = 8
"""The position of the `_` in a revision key."""
FLUSH_ROWS = 20_000
"""The number of imported rows per flush. Fewer need less memory, but more syncs of the disk."""
COPIED_TABLES = (ALARM, AUTH, AUTH_ROLES, AUTH_USERS, LEASE)
ROW_MESSAGES: dict[str, type[Message]] = {
    AUTH_ROLES: auth_pb2.Role,
    AUTH_USERS: auth_pb2.User,
    LEASE: lease_pb2.Lease,
}
NUMBER_ROWS = ((AUTH, b"authRevision"), (META, CONSISTENT_INDEX), (META, TERM))
COPIED_META_KEYS = (FINISHED_COMPACT_REVISION, SCHEDULED_COMPACT_REVISION)


class Importer:
    """Copies a snapshot's tables into a new backend, with regular flushes to limit memory use."""

    def __init__(
        self,
        backend: Backend,
        extra_tables: Sequence[str] = (),
        on_records: Callable[[list[Pair]], None] | None = None,
    ) -> None:
        """`extra_tables` names tables to import that are normally skipped as cluster-specific.
        `on_records` is called with the rows that are added to the table of keys, in order."""
        self._on_records = on_records
        self._backend = backend
        self._tables = (*COPIED_TABLES, *extra_tables)
        self._last_revision = b""

    def run(
        self, tables: Tables, bump: Bump | None, on_flush: Callable[[], object] = lambda: None
    ) -> int:
        """Import all tables, then raise the revision if `bump` is given. Return the raised
        revision, or 0. The caller must `flush` the last rows. Raises ImageError for a record that
        is invalid in its table."""
        unflushed_rows = 0
        with closing(BackgroundFlusher(self._backend)) as flusher:
            for name, slices in tables:
                for rows in slices:
                    with flusher.pause:
                        self.add(name, rows)
                    unflushed_rows += len(rows)
                    if unflushed_rows >= FLUSH_ROWS or flusher.waiting_bytes >= FLUSH_BYTES_MAX:
                        flusher.begin()
                        unflushed_rows = 0
                        on_flush()
            flusher.finish()
        if bump is None:
            return 0
        revision = bump.revision_after(main_of(self._last_revision))
        self.raise_revision(revision)
        return revision

    def add(self, name: bytes, rows: list[Pair]) -> None:
        """Put the next rows of the table `name` into the backend's buffer. Raises ImageError if a
        row is invalid."""
        table = name.decode(errors="replace")
        if table == KEY:
            self._import_records(rows)
        elif table in self._tables:
            self._import_rows(table, rows)
        elif table == META:
            self._import_meta(rows)
        elif table == CLUSTER:
            self._import_cluster(rows)

    def flush(self) -> None:
        job = self._backend.begin_flush()
        if job is not None:
            job.run(NO_PAUSE)
            self._backend.finish_flush(job)

    @property
    def is_flush_due(self) -> bool:
        backend = self._backend
        return (
            backend.pending_bytes >= FLUSH_BYTES_MAX or backend.pending_records >= FLUSH_RECORDS_MAX
        )

    def _import_records(self, rows: list[Pair]) -> None:
        append = self._backend.append
        for revision, record in rows:
            has_valid_length = PUT_LENGTH <= len(revision) <= TOMBSTONE_LENGTH
            if not has_valid_length or revision[_SEPARATOR_OFFSET] != ord("_"):
                raise ImageError(
                    f"the key bucket holds {_short_hex(revision)}, which is not a revision"
                )
            try:
                create_revision, version, _ = numbers_of(record)
            except DecodeError:
                raise ImageError(
                    f"the record of revision {main_of(revision)} is not a valid KeyValue"
                ) from None
            # Both revisions must be below 2**63, to fit a signed 64-bit integer. The version must
            # be below 2**62, so that it has room to grow.
            if revision[0] >> 7 or create_revision >> 63 or version >> 62:
                raise ImageError(
                    f"the record at {_short_hex(revision)} has a revision or version "
                    "number out of range"
                )
            append(revision, record)
            self._last_revision = revision
        if self._on_records:
            self._on_records(rows)

    def _import_rows(self, table: str, rows: Iterable[Pair]) -> None:
        for key, value in rows:
            # The backend shortens a key that is too long for LMDB. That works only if the value
            # contains the full key, as the record of a user or role does.
            if full_name(stored_key(key), value) != key:
                raise ImageError(
                    f"the table {table} holds a key of {len(key)} bytes, which is too long"
                )
            _check_row(table, key, value)
            self._backend.put(table, key, value)

    def _import_meta(self, rows: Iterable[Pair]) -> None:
        for key, value in rows:
            _check_row(META, key, value)
            if key not in COPIED_META_KEYS:
                continue
            if len(value) != PUT_LENGTH:
                raise ImageError(f"{key.decode()} is {_short_hex(value)}, which is not a revision")
            self._backend.put(META, key, value)

    def _import_cluster(self, rows: Iterable[Pair]) -> None:
        for key, value in rows:
            if key == CLUSTER_VERSION_KEY and not _is_valid_version(value):
                continue  # the new cluster decides its version
            self._import_rows(CLUSTER, [(key, value)])

    def raise_revision(self, revision: int) -> None:
        """Add an empty record at `revision`, and mark all earlier revisions as compacted."""
        key = revision_key(revision, 0)
        self._import_records([(key, b"")])
        self._backend.put(META, SCHEDULED_COMPACT_REVISION, key)


def _check_row(table: str, key: bytes, value: bytes) -> None:
    """Raise ImageError unless a starting member could decode the row."""
    try:
        if table in ROW_MESSAGES:
            ROW_MESSAGES[table].FromString(value)
        elif table == ALARM:
            rpc_pb2.AlarmMember.FromString(key)
        elif table == MEMBERS:
            decode_member(value)
        elif table == MEMBERS_REMOVED:
            parse_id(key.decode())
        elif (table, key) in NUMBER_ROWS and len(value) > 8:
            raise ValueError("the number has more than 64 bits")
        elif (table, key) == (CLUSTER, b"downgrade"):
            decode_downgrade(value)
        elif (table, key) == (META, CONF_STATE) and value:
            decode_conf_state(value)
    except (DecodeError, ValueError):
        raise ImageError(f"{table} holds an unreadable record at {_short_hex(key)}") from None


def _is_valid_version(version: bytes) -> bool:
    """Whether `version` is a valid cluster version. Raises ImageError if it is newer than this
    server's version (spec/bbolt.md §3.3)."""
    try:
        numbers = tuple(int(part) for part in version.decode().split("."))
    except ValueError:
        return False
    supported = tuple(int(part) for part in CLUSTER_VERSION.split("."))
    if numbers[:2] > supported[:2]:
        raise ImageError(
            f"the snapshot is from a cluster of version {version.decode()}; this program supports "
            f"versions up to {CLUSTER_VERSION}"
        )
    return len(numbers) == 3


def _short_hex(data: bytes) -> str:
    return data[:32].hex() or "nothing"
