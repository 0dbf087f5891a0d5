"""Helpers for tests of the store: a store in memory, a fake lessor, and short functions for
requests."""

from __future__ import annotations

from typing import Any

from kvserver.limits import WORK_LIMITS, WorkLimits
from kvserver.proto import rpc_pb2
from kvserver.storage.backend.api import NO_PAUSE
from kvserver.storage.mvcc.compaction import CompactionJob
from kvserver.storage.mvcc.hash_job import HashJob
from kvserver.storage.mvcc.hash_scan import KVHash
from kvserver.storage.mvcc.range_cursor import read_range
from kvserver.storage.mvcc.store import Result, Store
from kvserver.storage.mvcc.txn import Choice, execute, run_plain_txn
from kvserver.storage.mvcc.txn_response import TxnResponse, txn_response, write_response
from kvserver.wire.plain_requests import PlainTxn
from tests.support.storage.memory_backend import MemoryBackend

ALL = {"key": b"\0", "range_end": b"\0"}

Range = rpc_pb2.RangeRequest
Put = rpc_pb2.PutRequest
Delete = rpc_pb2.DeleteRangeRequest
Compare = rpc_pb2.Compare
Txn = rpc_pb2.TxnRequest
Op = rpc_pb2.RequestOp
AnyRequest = Range | Put | Delete | Txn


class Leases:
    """A fake lessor that records the keys of each lease."""

    def __init__(self, *known: int) -> None:
        self.keys: dict[int, set[bytes]] = {lease: set() for lease in known}

    def exists(self, lease_id: int) -> bool:
        return lease_id in self.keys

    def attach(self, lease_id: int, key: bytes) -> None:
        self.keys[lease_id].add(key)

    def detach(self, lease_id: int, key: bytes) -> None:
        self.keys.get(lease_id, set()).discard(key)


class MemoryStore:
    """An in-memory store whose methods return decoded responses, with the revision in the
    header."""

    def __init__(self, *leases: int, limits: WorkLimits = WORK_LIMITS) -> None:
        self.backend = MemoryBackend()
        self.leases = Leases(*leases)
        self.store = Store(self.backend, self.leases, limits)
        self.store.restore()

    def put(self, key: bytes, value: bytes = b"", **fields: Any) -> rpc_pb2.PutResponse:
        revision, body = run_write(self.store, Put(key=key, value=value, **fields))
        return _with_revision(rpc_pb2.PutResponse.FromString(body), revision)

    def delete(self, key: bytes, range_end: bytes = b"", **fields: Any) -> Any:
        request = Delete(key=key, range_end=range_end, **fields)
        revision, body = run_write(self.store, request)
        return _with_revision(rpc_pb2.DeleteRangeResponse.FromString(body), revision)

    def range(self, key: bytes, range_end: bytes = b"", **fields: Any) -> rpc_pb2.RangeResponse:
        revision, body = read_range(self.store, Range(key=key, range_end=range_end, **fields))
        return _with_revision(rpc_pb2.RangeResponse.FromString(body), revision)

    def all(self, **fields: Any) -> rpc_pb2.RangeResponse:
        return self.range(**ALL, **fields)

    def txn(self, *success: AnyRequest, **fields: Any) -> rpc_pb2.TxnResponse:
        revision, body = run_txn(self.store, txn(*success, **fields))
        return _with_revision(rpc_pb2.TxnResponse.FromString(body), revision)

    def compact(self, revision: int) -> CompactionJob:
        """Compact to `revision` and run the job to its end."""
        return finish(self.store.compact(revision))

    def hash_kv(self, revision: int = 0) -> KVHash:
        job = HashJob(self.store, revision)
        finish(job)
        assert job.hash is not None
        return job.hash

    def records(self) -> list[bytes]:
        """The revision keys that are stored."""
        return [key for pairs in self.backend.scan_all() for key, _ in pairs]

    def reopen(self, limits: WorkLimits | None = None) -> CompactionJob | None:
        """Flush and restart the store, by default with the same limits. Return the interrupted
        compaction, if any."""
        flush(self.backend)
        self.backend = self.backend.after_crash()
        self.leases = Leases(*self.leases.keys)
        self.store = Store(self.backend, self.leases, limits or self.store.limits)
        return self.store.restore()


def run_write(store: Store, request: Put | Delete) -> Result:
    """Apply a write, and read its previous values if it asks for them."""
    revision, body = store.put(request) if isinstance(request, Put) else store.delete_range(request)
    return revision, body_of(write_response(store, request, body)) if request.prev_kv else body


def run_txn(store: Store, request: Txn | PlainTxn) -> Result:
    """Apply a transaction, and read its response."""
    if isinstance(request, PlainTxn):
        return run_plain_txn(store, request)
    choice = finish(Choice(store, request))
    execute(store, choice)
    return store.revision, body_of(txn_response(store, choice))


def body_of(response: TxnResponse) -> bytes:
    return b"".join(finish(response).response(b""))


def flush(backend: MemoryBackend) -> None:
    job = backend.begin_flush()
    if job is not None:
        job.run(NO_PAUSE)
        backend.finish_flush(job)


def finish(job: Any) -> Any:
    while not job.step():
        pass
    return job


def ops(*requests: AnyRequest) -> list[Op]:
    return [Op(**{_FIELDS[type(request)]: request}) for request in requests]


def txn(
    *success: AnyRequest, compare: Any = (), failure: tuple[AnyRequest, ...] = ()
) -> rpc_pb2.TxnRequest:
    return Txn(compare=compare, success=ops(*success), failure=ops(*failure))


def keys(response: rpc_pb2.RangeResponse) -> list[bytes]:
    return [kv.key for kv in response.kvs]


_FIELDS = {
    Range: "request_range",
    Put: "request_put",
    Delete: "request_delete_range",
    Txn: "request_txn",
}


def _with_revision(response: Any, revision: int) -> Any:
    assert not response.HasField("header"), "the header is the service's"
    response.header.revision = revision
    return response
