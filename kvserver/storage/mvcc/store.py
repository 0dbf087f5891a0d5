"""The store: applies writes to the index and the backend, and answers reads (design §3).

Owner: the loop. A write changes memory only: the index, and the backend's active buffer, which the
flush thread brings to disk together with the consistent index. It either raises a `RequestError`
before its first change or succeeds (spec/kv.md §4 step 9).

Results are `(revision for the header, response body without its header)`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Final, Protocol

from kvserver.errors import Compacted, FatalError, FutureRev, KeyNotFound, LeaseNotFound
from kvserver.proto import rpc_pb2
from kvserver.storage.backend.api import Backend
from kvserver.storage.mvcc import compaction, hash, range_stream, restore
from kvserver.storage.mvcc.event import Event, event_of
from kvserver.storage.mvcc.index import Index
from kvserver.storage.mvcc.long_delete import LONG_KEYS, LongDelete, Tombstones
from kvserver.storage.mvcc.range import RangeCursor, RangeQuery, interval_end
from kvserver.storage.mvcc.range_slices import PAGE_KEYS
from kvserver.storage.mvcc.revision import (
    SUB_ZERO,
    RevisionKey,
    bound_after,
    revision_key,
    tombstone_key,
)
from kvserver.storage.mvcc.txn import run_plain_txn, run_txn
from kvserver.wire.key_value import (
    decode_kv,
    encode_kv,
    encode_tombstone,
    length_delimited,
    prev_kvs,
    tombstone_event_kv,
)
from kvserver.wire.plain_requests import PlainPut, PlainTxn
from kvserver.wire.varint import varint

Result = tuple[int, bytes]

FIRST_REVISION: Final = 1
"""The revision of an empty store (M2)."""
NEVER_COMPACTED: Final = -1


class LeaseBinder(Protocol):
    """The part of the lessor that the store uses."""

    def exists(self, lease_id: int) -> bool: ...

    def attach(self, lease_id: int, key: bytes) -> None: ...

    def detach(self, lease_id: int, key: bytes) -> None: ...


class Counters:
    """Plain numbers for the metrics page."""

    __slots__ = ("compacted", "deletes", "put_bytes", "puts", "ranges", "txns")

    def __init__(self) -> None:
        self.ranges = 0
        self.puts = 0
        self.put_bytes = 0
        """The size of the encoded records."""
        self.deletes = 0
        self.txns = 0
        self.compacted = 0


class Store:
    """Multi-version keys of one member."""

    def __init__(self, backend: Backend, lessor: LeaseBinder) -> None:
        """Creates an empty store. `restore` reads the content of the backend."""
        self.backend = backend
        self.lessor = lessor
        self.counters = Counters()
        self.index = Index()
        self.leases: dict[bytes, int] = {}
        """The lease of each live or pending key that has one."""
        self.revision = FIRST_REVISION
        self.compact_revision = NEVER_COMPACTED
        self.compactions = compaction.Compactions(self)
        self._events: list[Event] = []
        self._long_delete: LongDelete | None = None

    def restore(self, built: restore.IndexBuilder | None = None) -> compaction.CompactionJob | None:
        """Rebuild everything from the backend, `built` being its index if that is at hand. The
        compaction that was under way, if one was."""
        self._events = []
        self._long_delete = None
        self.index.deletions.clear()
        builder = built or restore.rebuild(self.backend)
        self.index, self.leases = builder.index, builder.leases
        restore.attach(self.leases, self.lessor)
        return restore.restore_revisions(self, builder.newest_revision)

    @property
    def live_keys(self) -> int:
        return self.index.count(b"", None)

    def take_events(self) -> Sequence[Event]:
        """The changes since the last call, in order. Must be called after each applied request,
        and `take_long_delete` if there are none."""
        events = self._events
        if events:
            self._events = []
        return events

    def take_long_delete(self) -> LongDelete | None:
        """The last request's deletion of very many keys. `DeletionHistory` has its events, and
        `PreviousRecords` reads the `prev_kvs` that its response lacks."""
        deletion, self._long_delete = self._long_delete, None
        return deletion

    def still_attached(self, keys: list[bytes]) -> list[bytes]:
        """Those of a lease's keys that are live: the lessor also has pending ones."""
        for deletion in self.index.deletions:
            if not deletion.is_revoke:  # or its keys belong to no existing lease
                keys = deletion.without_pending(keys)
        return keys

    # Writes

    def put(self, request: rpc_pb2.PutRequest | PlainPut) -> Result:
        main = self.revision + 1
        if isinstance(request, PlainPut):  # hot
            if request.lease and not self.lessor.exists(request.lease):
                raise LeaseNotFound
            self.write_put(request.key, request.value, request.lease, main, 0)
            body = b""
        else:
            self.check_put_against_state(request)
            body = self.put_op(request, main, 0)
        self.revision = main
        return main, body

    def delete_range(self, request: rpc_pb2.DeleteRangeRequest) -> Result:
        key, end = request.key, interval_end(request.key, request.range_end)
        if request.range_end and self.index.count(key, end) > LONG_KEYS:
            keys = self.index.keys(key, end)
            self._begin_long_delete(keys, is_revoke=False)
            return self.revision, b"\x10" + varint(len(keys))
        main = self.revision + 1
        deleted, body = self.delete_op(request, main, 0)
        if deleted:
            self.revision = main
        return self.revision, body

    def delete(self, key: bytes) -> bytes:
        """Delete one key. Returns the body of a DeleteRangeResponse."""
        if not self.index.is_live(key):
            return b""
        self.revision += 1
        self.write_delete(key, self.revision, 0)
        return b"\x10\x01"

    def txn(self, request: rpc_pb2.TxnRequest | PlainTxn) -> Result:
        """Read-only transactions too: they change nothing and so take no revision (M8)."""
        self.counters.txns += 1
        if isinstance(request, PlainTxn):
            body = run_plain_txn(self, request)
        else:
            body = run_txn(self, request)
        return self.revision, body

    def lease_revoke_keys(self, keys: list[bytes]) -> int:
        """Delete the keys of a revoked lease, given in ascending order, at one revision."""
        live = self.still_attached(keys)
        if len(live) > LONG_KEYS:
            self._begin_long_delete(live, is_revoke=True)
        elif live:
            self.revision += 1
            self._write_deletes(live, self.revision, 0)
        return self.revision

    def compact(self, revision: int) -> compaction.CompactionJob:
        """Reads below `revision` fail from now on (Z1, Z2). The returned job removes the records
        that only they needed."""
        if revision <= self.compact_revision:
            raise Compacted
        if revision > self.revision:
            raise FutureRev
        return self.compactions.schedule(revision)

    def _begin_long_delete(self, keys: list[bytes], *, is_revoke: bool) -> None:
        self.revision += 1
        self._long_delete = LongDelete(self, keys, self.revision, is_revoke=is_revoke)
        self.index.begin_deletion(self._long_delete)
        self.backend.append_tombstones(Tombstones(keys, self.revision))
        self.counters.deletes += len(keys)

    # Ops: what a request and a transaction's op have in common

    def check_put_against_state(self, request: rpc_pb2.PutRequest) -> None:
        """Checks that depend on the state (P2, P3). A missing lease is reported first (P4)."""
        lease = request.lease
        if lease and not self.lessor.exists(lease):
            raise LeaseNotFound
        if (request.ignore_value or request.ignore_lease) and not self.index.is_live(request.key):
            raise KeyNotFound

    def put_op(self, request: rpc_pb2.PutRequest, main: int, sub: int) -> bytes:
        """A checked put. Returns the body of its response."""
        key = request.key
        value = request.value
        lease = request.lease
        previous = b""
        if request.prev_kv or request.ignore_value:
            revision = self.index.revision(key)
            previous = b"" if revision is None else self.record(revision)
        if request.ignore_value and previous:
            value = decode_kv(previous).value
        if request.ignore_lease:
            lease = self.lease_of(key)
        self.write_put(key, value, lease, main, sub)
        return length_delimited(b"\x12", previous) if previous and request.prev_kv else b""

    def delete_op(
        self, request: rpc_pb2.DeleteRangeRequest, main: int, sub: int
    ) -> tuple[int, bytes]:
        """Returns the number of deleted keys and the body of the response."""
        key = request.key
        index = self.index
        if not request.range_end:
            keys = [key] if index.is_live(key) else []
        else:
            keys = index.keys(key, interval_end(key, request.range_end))
        if not keys:
            return 0, b""
        body = b"\x10" + varint(len(keys))
        if request.prev_kv:
            body += prev_kvs(self.newest_records(keys))
        self._write_deletes(keys, main, sub)
        return len(keys), body

    # The two changes there are

    def write_put(self, key: bytes, value: bytes, lease: int, main: int, sub: int) -> None:
        # Hot: every put ends here; a budget of 5 us with everything it calls.
        revision = revision_key(main, sub) if sub else main.to_bytes(8, "big") + SUB_ZERO
        created, version = self.index.put(key, revision, main)
        is_create = created == main
        mod_revision = varint(main)
        create_revision = mod_revision if is_create else varint(created)
        record = encode_kv(key, create_revision, mod_revision, varint(version), value, lease)
        if lease or self.leases:
            self._bind_lease(key, lease)
        self.backend.append(revision, record)
        counters = self.counters
        counters.puts += 1
        counters.put_bytes += len(record)
        # tuple.__new__ saves the generated constructor's argument handling, a tenth of a put.
        self._events.append(_new_event(Event, (key, record, False, is_create, main, sub)))

    def write_delete(self, key: bytes, main: int, sub: int) -> None:
        """Write the deletion of a live key."""
        tombstone = tombstone_key(main, sub)
        record = encode_tombstone(key)
        self.index.delete(key, tombstone, main)
        if self.leases:
            self._bind_lease(key, 0)
        self.counters.deletes += 1
        self.backend.append(tombstone, record)
        shown = tombstone_event_kv(record, main)
        self._events.append(_new_event(Event, (key, shown, True, False, main, sub)))

    def _write_deletes(self, keys: list[bytes], main: int, sub: int) -> None:
        """Write the deletion of live keys, given in ascending order."""
        for position, key in enumerate(keys):
            self.write_delete(key, main, sub + position)

    def remove_pending(self, key: bytes, tombstone: RevisionKey) -> None:
        """Remove a key of a long deletion from the index and from its lease."""
        self.index.add_tombstone(key, tombstone)
        if self.leases:
            self._bind_lease(key, 0)

    def _bind_lease(self, key: bytes, lease: int) -> None:
        """P6: a key belongs to the lease of its newest put and to no other."""
        former = self.leases.get(key, 0)
        if former == lease:
            return
        if former:
            self.lessor.detach(former, key)
        if lease:
            self.leases[key] = lease
            self.lessor.attach(lease, key)
        else:
            del self.leases[key]

    # Reads

    def get(self, key: bytes) -> Result:
        """The response to a Range of one key, without other conditions. Hot."""
        self.counters.ranges += 1
        revision = self.index.revision(key)
        if revision is None:
            return self.revision, b""
        record = self.backend.get(revision)
        if record is None:
            raise _missing(revision)
        return self.revision, b"\x12%b%b\x20\x01" % (varint(len(record)), record)

    def range_(self, request: rpc_pb2.RangeRequest) -> Result:
        """Answer a Range at once: for one key, or if no other request waits."""
        if not request.range_end and not (
            request.revision > 0
            or request.keys_only
            or request.count_only
            or request.min_mod_revision
            or request.max_mod_revision
            or request.min_create_revision
            or request.max_create_revision
        ):
            return self.get(request.key)
        cursor = self.range_cursor(request)
        while not cursor.step():
            pass
        return cursor.result()

    def is_long_range(self, request: rpc_pb2.RangeRequest) -> bool:
        """Whether the Range is answered in slices."""
        if request.count_only or 0 < request.limit <= PAGE_KEYS:
            return False
        end = interval_end(request.key, request.range_end)
        return self.index.count(request.key, end) > PAGE_KEYS

    def range_cursor(self, request: rpc_pb2.RangeRequest) -> RangeCursor:
        """A Range to be answered in slices, pinned at the revision it names or at the current one.
        Nothing is removed that it still has to read, as long as the cursor is referenced."""
        query = RangeQuery(request, self.readable_revision(request.revision))
        self.counters.ranges += 1
        return RangeCursor(self, query)

    def range_stream(
        self, request: rpc_pb2.RangeRequest, header: Callable[[int], bytes]
    ) -> Iterator[bytes | list[RevisionKey]]:
        """The pieces of a RangeStream (§14); `header` encodes the field for the last one."""
        return range_stream.chunks(self, request, header)

    def readable_revision(self, revision: int) -> int:
        """The revision to read; 0 stands for the current one. Raises an error for a compacted or a
        future revision (spec/kv.md R2)."""
        if revision <= 0:
            return self.revision
        if revision > self.revision:
            raise FutureRev
        if revision < self.compact_revision:
            raise Compacted
        return revision

    def lease_of(self, key: bytes) -> int:
        """0 if the key has no lease or isn't live."""
        return self.leases.get(key, 0) if self.index.is_live(key) else 0

    def kv_at(self, key: bytes, revision: int) -> bytes | None:
        """The record of a key as of an uncompacted revision."""
        found = self.index.find(key, bound_after(revision))
        return None if found is None else self.record(found)

    def record(self, revision: RevisionKey) -> bytes:
        """The record with this key, which exists because the index contains the key."""
        record = self.backend.get(revision)
        if record is None:
            raise _missing(revision)
        return record

    def records(self, revisions: Sequence[RevisionKey]) -> list[bytes]:
        """The records of these revisions, which exist because the index contains them."""
        return self.backend.get_many(revisions)

    def newest_records(self, keys: list[bytes]) -> list[bytes]:
        """The records of live keys."""
        return self.records([found for key in keys if (found := self.index.revision(key))])

    def events_from(self, main: int, sub: int, last_revision: int, limit: int) -> list[Event]:
        """At most `limit` stored events, from the change (main, sub) to the end of `last_revision`,
        in the order in which they happened (spec/watch.md V3)."""
        pairs = self.backend.scan(revision_key(main, sub), bound_after(last_revision), limit)
        return [event_of(revision, record) for revision, record in pairs]

    def hash_kv(self, revision: int) -> hash.HashJob:
        """The hash of the store as of a revision, 0 meaning the current one (X1 to X5)."""
        return hash.hash_kv(self, revision)


_new_event: Final = tuple.__new__


def _missing(revision: RevisionKey) -> FatalError:
    return FatalError(
        f"record {revision.hex()} is in the index but not in the backend; restore this member "
        "from its peers or a snapshot"
    )
