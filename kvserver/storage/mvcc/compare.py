"""Evaluates the compares of a transaction (spec/kv.md §8.4). They see the store as it was before
the transaction (T9)."""

from __future__ import annotations

from typing import Final, TypeVar

from kvserver.proto import rpc_pb2
from kvserver.storage.mvcc.range_query import interval_end
from kvserver.storage.mvcc.store import Store
from kvserver.wire.key_value import decode_kv

_VERSION: Final[int] = rpc_pb2.Compare.VERSION
_CREATE: Final[int] = rpc_pb2.Compare.CREATE
_MOD: Final[int] = rpc_pb2.Compare.MOD
_VALUE: Final[int] = rpc_pb2.Compare.VALUE
_LEASE: Final[int] = rpc_pb2.Compare.LEASE

_EQUAL: Final[int] = rpc_pb2.Compare.EQUAL
_GREATER: Final[int] = rpc_pb2.Compare.GREATER
_LESS: Final[int] = rpc_pb2.Compare.LESS
_NOT_EQUAL: Final[int] = rpc_pb2.Compare.NOT_EQUAL


Stored = TypeVar("Stored", int, bytes)


def compare_holds(store: Store, compare: rpc_pb2.Compare) -> bool:
    """Whether a Txn's compare is true. A missing key has 0 as its version, revisions and lease, and
    every comparison of its value is false (C3, C4)."""
    key = compare.key
    range_end = compare.range_end
    if not range_end:
        return _holds(store, compare, key)
    keys = store.index.keys(key, interval_end(key, range_end))
    if not keys:
        return compare.target != _VALUE and _number_relates(store, compare, b"")
    return all(_holds(store, compare, k) for k in keys)


def _holds(store: Store, compare: rpc_pb2.Compare, key: bytes) -> bool:
    if compare.target != _VALUE:
        return _number_relates(store, compare, key)
    revision = store.index.revision(key)
    if revision is None:
        return False
    stored = decode_kv(store.record(revision)).value
    return _relates(compare.result, stored, compare.value)


def _number_relates(store: Store, compare: rpc_pb2.Compare, key: bytes) -> bool:
    stored, given = _numbers(store, compare, key)
    return _relates(compare.result, stored, given)


def _numbers(store: Store, compare: rpc_pb2.Compare, key: bytes) -> tuple[int, int]:
    """Return the two numbers that a Txn compare tests: the key's actual version, revision or lease
    ID, and the number given in `compare`. An unset number counts as 0 (C2). An unknown compare
    target gives (0, 0) (C5)."""
    index = store.index
    target: int = compare.target
    if target == _MOD:
        return index.mod_revision(key), compare.mod_revision
    if target == _CREATE:
        return index.generation(key)[0], compare.create_revision
    if target == _VERSION:
        return index.generation(key)[1], compare.version
    if target == _LEASE:
        return store.lease_of(key), compare.lease
    return 0, 0


def _relates(result: int, stored: Stored, given: Stored) -> bool:
    if result == _EQUAL:
        return stored == given
    if result == _NOT_EQUAL:
        return stored != given
    if result == _GREATER:
        return stored > given
    if result == _LESS:
        return stored < given
    return True  # an unknown operator always holds (C5)
