"""Evaluates the compares of a transaction (spec/kv.md §8.4). All compares see the store as it was
before the transaction (T9).

A compare can cover a large key range. So the evaluation is a generator, which yields the estimated
time of each piece of work. The caller can pause between two pieces."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, TypeVar

from kvserver.proto import kv_pb2, rpc_pb2
from kvserver.storage.mvcc.range_query import RangeQuery
from kvserver.storage.mvcc.range_slices import PartialResponse, cost_of, fetch, page_of
from kvserver.storage.mvcc.revision import main_of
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


_MISSING_KEY: Final = kv_pb2.KeyValue()
KEY_COMPARE_MICROSECONDS: Final = 5
"""The estimated microseconds for a compare of one key that reads no record."""

Stored = TypeVar("Stored", int, bytes)


class Comparer:
    """Evaluates the compares of a transaction at one revision. If records must first be loaded from
    disk, it lists them in `answer.upcoming`."""

    def __init__(self, store: Store, revision: int, answer: PartialResponse) -> None:
        self.holds = True
        """The result of the last `evaluate`: whether all its compares were true."""
        self._answer = answer
        self._store = store
        self._revision = revision

    def evaluate(self, compares: list[rpc_pb2.Compare]) -> Iterator[int]:
        """Set `holds` to whether all `compares` are true. Yield the estimated microseconds of each
        piece of work."""
        store = self._store
        self.holds = True
        for compare in compares:
            if compare.range_end or compare.target == _VALUE or store.revision != self._revision:
                yield from self._evaluate_range(compare)
            else:
                stored, given = _operands_from_index(store, compare)
                self.holds = _apply_operator(compare.result, stored, given)
                yield KEY_COMPARE_MICROSECONDS
            if not self.holds:
                return

    def _evaluate_range(self, compare: rpc_pb2.Compare) -> Iterator[int]:
        """Set `holds` to whether `compare` is true for every key in its range. A missing key has 0
        as its version, revisions and lease, and every comparison of its value is false (C3, C4).

        Yield the estimated microseconds of each piece of work."""
        request = rpc_pb2.RangeRequest(key=compare.key, range_end=compare.range_end)
        query = RangeQuery(request, self._revision)
        is_empty = True
        key: bytes | None = query.key
        while key is not None and self.holds:
            page, key = page_of(self._store, query, key, self._store.limits.page_keys_min)
            is_empty = is_empty and not page
            if compare.target == _MOD:
                result = compare.result
                given = compare.mod_revision
                self.holds = all(
                    _apply_operator(result, main_of(revision), given) for revision in page
                )
            else:
                for records in fetch(self._store, page, self._answer):
                    self.holds = self.holds and _all_hold(compare, records)
                    cost = 2 * cost_of(records)
                    records.clear()
                    yield cost
            # Reading the index counts as one microsecond per key. Every page but the last counts
            # as a full page.
            if key is None:
                yield KEY_COMPARE_MICROSECONDS + len(page)
            else:
                yield self._store.limits.page_keys_min
        if is_empty:
            self.holds = compare.target != _VALUE and _holds(compare, _MISSING_KEY)


def _all_hold(compare: rpc_pb2.Compare, records: list[bytes]) -> bool:
    return all(_holds(compare, decode_kv(record)) for record in records)


def _holds(compare: rpc_pb2.Compare, kv: kv_pb2.KeyValue) -> bool:
    target: int = compare.target
    if target == _VALUE:
        return _apply_operator(compare.result, kv.value, compare.value)
    if target == _MOD:
        return _apply_operator(compare.result, kv.mod_revision, compare.mod_revision)
    if target == _CREATE:
        return _apply_operator(compare.result, kv.create_revision, compare.create_revision)
    if target == _VERSION:
        return _apply_operator(compare.result, kv.version, compare.version)
    if target == _LEASE:
        return _apply_operator(compare.result, kv.lease, compare.lease)
    return _apply_operator(compare.result, 0, 0)


def _operands_from_index(store: Store, compare: rpc_pb2.Compare) -> tuple[int, int]:
    """Return the two numbers that a compare of one key tests, without reading its record: the key's
    current version, revision or lease ID, and the number given in `compare`. An unset number counts
    as 0 (C2). An unknown compare target gives (0, 0) (C5)."""
    index = store.index
    key = compare.key
    target: int = compare.target
    if target == _MOD:
        return index.mod_revision(key), compare.mod_revision
    if target == _CREATE:
        create_revision, _ = index.generation(key)
        return create_revision, compare.create_revision
    if target == _VERSION:
        _, version = index.generation(key)
        return version, compare.version
    if target == _LEASE:
        return store.lease_of(key), compare.lease
    return 0, 0


def _apply_operator(result: int, stored: Stored, given: Stored) -> bool:
    if result == _EQUAL:
        return stored == given
    if result == _NOT_EQUAL:
        return stored != given
    if result == _GREATER:
        return stored > given
    if result == _LESS:
        return stored < given
    return True  # an unknown operator always holds (C5)
