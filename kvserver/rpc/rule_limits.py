"""Enforces the limits on value size, key count and request rate that are set for a key prefix."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from kvserver import errors
from kvserver.auth.required_permissions import LeaseKeys
from kvserver.proto import rpc_pb2
from kvserver.rules import RULES_PREFIX
from kvserver.storage.mvcc.index import Index
from kvserver.storage.mvcc.range_query import interval_end
from kvserver.wire.plain_requests import PlainPut, PlainTxn

if TYPE_CHECKING:
    from kvserver.rules.rule import Rule

RULES_END: Final = b"keydeck/rules0"

Interval = tuple[bytes, bytes | None]
"""A key range: the first key and the exclusive end (None: no end)."""
RULES: Final[Interval] = (RULES_PREFIX, RULES_END)
READ, PUT, DELETE = range(3)


class KeyAccess(NamedTuple):
    """One operation of a request on a key range: read, compare, put, delete or lease revocation."""

    kind: int
    key: bytes
    end: bytes | None
    value: bytes | None = None
    """The value of a put; None if the put keeps the old value."""
    lease_keys: Sequence[bytes] | None = None
    """For a lease revocation: the keys that are attached to the lease, sorted."""

    def concerns(self, interval: Interval) -> bool:
        start, end = interval
        if (end is not None and self.key >= end) or (self.end is not None and self.end <= start):
            return False
        return self.lease_keys is None or _count_in(self.lease_keys, interval) > 0

    def count_keys(self, index: Index, interval: Interval) -> int:
        """Count the existing keys in `interval` that this access affects."""
        if self.lease_keys is not None:
            return _count_in(self.lease_keys, interval)
        start, end = interval
        start = max(start, self.key)
        end = min(end, self.end) if end and self.end else end or self.end
        return index.count(start, end) if end is None or start < end else 0


def _count_in(keys: Sequence[bytes], interval: Interval) -> int:
    start, end = interval
    return (len(keys) if end is None else bisect_left(keys, end)) - bisect_left(keys, start)


def branches_of(request: Any, lease_keys: LeaseKeys) -> list[list[KeyAccess]]:
    """Return a request's operations on keys, as one list per transaction branch. Both branches of a
    nested transaction are included in the list of the enclosing branch."""
    if isinstance(request, PlainTxn):
        request = request.message()
    if isinstance(request, rpc_pb2.TxnRequest):
        compares = list(_accesses(request.compare))
        return [[*compares, *_accesses(ops)] for ops in (request.success, request.failure)]
    if isinstance(request, rpc_pb2.LeaseRevokeRequest) and (keys := lease_keys(request.ID)):
        return [[KeyAccess(DELETE, keys[0], keys[-1] + b"\0", lease_keys=keys)]]
    return [list(_accesses([request]))]


def _accesses(messages: Iterable[Any]) -> Iterator[KeyAccess]:
    waiting = list(messages)
    for item in waiting:  # the list grows in the loop
        if isinstance(item, PlainPut | rpc_pb2.PutRequest):
            value = None if getattr(item, "ignore_value", False) else item.value
            yield KeyAccess(PUT, item.key, item.key + b"\0", value)
        elif isinstance(item, rpc_pb2.RangeRequest | rpc_pb2.Compare):
            yield KeyAccess(READ, item.key, interval_end(item.key, item.range_end))
        elif isinstance(item, rpc_pb2.DeleteRangeRequest):
            yield KeyAccess(DELETE, item.key, interval_end(item.key, item.range_end))
        elif isinstance(item, rpc_pb2.TxnRequest):
            waiting += [*item.compare, *item.success, *item.failure]
        elif isinstance(item, rpc_pb2.RequestOp) and (name := item.WhichOneof("request")):
            waiting.append(getattr(item, name))


class Budget:
    """A token bucket: allows `per_second` requests per second, and a burst of the same size."""

    __slots__ = ("_refilled_at", "_tokens", "per_second")

    def __init__(self, per_second: int, now: float) -> None:
        self.per_second = per_second
        self._tokens = float(per_second)
        self._refilled_at = now

    def has(self, count: int, now: float) -> bool:
        refill = (now - self._refilled_at) * self.per_second
        self._tokens, self._refilled_at = min(self._tokens + refill, self.per_second), now
        return count <= self._tokens

    def take(self, count: int) -> None:
        self._tokens -= count


class RuleLimits:
    """Enforces the size, key count and rate limits of one prefix rule. Used only on the event loop.

    The checks take a request's operations, grouped by transaction branch and filtered by `select`.
    They raise `RequestError` if any branch would exceed a limit."""

    def __init__(self, rule: Rule, now: float) -> None:
        self.rule = rule
        self._intervals = _intervals_of(rule.prefix.encode())
        self._scope = rule.prefix or "the cluster"
        rates = {"reads": rule.max_reads_per_second, "writes": rule.max_writes_per_second}
        self._budgets = {name: Budget(n, now) for name, n in rates.items() if n is not None}
        self._unapplied_max = rule.max_keys or 0
        """An upper bound on the number of new keys in proposed but not yet applied writes. It
        starts high, so that these keys are counted on first use."""

    def select(self, branches: list[list[KeyAccess]]) -> list[list[KeyAccess]]:
        """Return `branches` with only the operations on keys under this rule's prefix. Branches
        without such operations are dropped."""
        selected = ([a for a in item if any(map(a.concerns, self._intervals))] for item in branches)
        return [item for item in selected if item]

    def check_rates(self, branches: list[list[KeyAccess]], now: float) -> list[tuple[Budget, int]]:
        """Check a request against the prefix's rate limits; raise `RequestError` if one is
        exceeded. Return each token bucket with the number of tokens that the caller must take from
        it."""
        costs = []
        for name, budget in self._budgets.items():
            is_read = name == "reads"
            count = max(sum((a.kind == READ) == is_read for a in item) for item in branches)
            if not budget.has(count, now):
                refusal = self.rule.refuse(f"more than {budget.per_second} {name} per second")
                refusal.code = errors.Code.RESOURCE_EXHAUSTED
                raise refusal
            costs.append((budget, count))
        return costs

    def check_size(self, key: bytes, size: int) -> None:
        limit = self.rule.max_value_bytes
        if limit is not None and size > limit:
            raise self.rule.refuse(
                f"the value of {display_key(key)} has {size} bytes, more than {limit}"
            )

    def check_deletes(self, branches: list[list[KeyAccess]], index: Index) -> None:
        limit = self.rule.max_deletes
        if limit is None:
            return
        for branch in branches:
            deletes = [access for access in branch if access.kind == DELETE]
            count = sum(
                item.count_keys(index, part) for item in deletes for part in self._intervals
            )
            if count > limit:
                raise self.rule.refuse(
                    f"{count} keys under {self._scope} would be deleted at once, more than {limit}"
                )

    def reserve_keys(
        self, branches: list[list[KeyAccess]], index: Index, unapplied: Iterable[list[KeyAccess]]
    ) -> None:
        """Count a write's new keys against the rule's `max_keys`; raise `RequestError` if they
        don't fit. `unapplied` holds the operations of writes that are proposed but not yet
        applied."""
        limit = self.rule.max_keys
        if limit is None:
            return
        puts = [{access.key for access in item if access.kind == PUT} for item in branches]
        if all(index.is_live(key) for keys in puts for key in keys):
            self._unapplied_max += sum(map(len, puts))
            return
        count = sum(index.count(*interval) for interval in self._intervals)
        if count < limit < count + self._unapplied_max + sum(map(len, puts)):
            accesses = chain.from_iterable(self.select(list(unapplied)))
            earlier = {access.key for access in accesses if access.kind == PUT}
            self._unapplied_max = len(earlier)
            count += sum(not index.is_live(key) for key in earlier)
        else:
            earlier = set()
        if count + max(sum(not index.is_live(k) for k in keys - earlier) for keys in puts) > limit:
            raise self.rule.refuse(f"{self._scope} may hold {limit} keys and has {count}")
        self._unapplied_max += sum(map(len, puts))


def _intervals_of(prefix: bytes) -> list[Interval]:
    """Return the key ranges that `prefix` covers, excluding the keys under `keydeck/rules/`."""
    end = prefix[:-1] + bytes([prefix[-1] + 1]) if prefix else None
    if prefix.startswith(RULES_PREFIX):
        return []
    if RULES_PREFIX.startswith(prefix):
        return [(prefix, RULES_PREFIX), (RULES_END, end)]
    return [(prefix, end)]


def display_key(key: bytes) -> str:
    return key.decode(errors="backslashreplace")
