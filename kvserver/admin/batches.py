"""Splits many key changes into transactions that stay within the server's size limits.

Each transaction (batch) writes nothing if one of its keys has changed since it was read."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from enum import StrEnum
from itertools import chain, takewhile
from typing import Protocol, TypeVar

from kvserver.client import CallFailed
from kvserver.client.txn import Delete, Get, Put, Txn, unchanged
from kvserver.errors import Code, RequestTooLarge, TooManyOps
from kvserver.limits import REQUEST_BYTES_MAX

OPS_MAX = 128
"""The maximum operations per transaction: the default of --max-txn-ops (spec/kv.md T2)."""
BYTES_MAX = 1_000_000
"""The size limit of a batch: well below the default of --max-request-bytes (spec/kv.md L1)."""
OVERHEAD_BYTES = 128
"""What a change adds to a request besides its key and value, at most."""


@dataclass(frozen=True, slots=True)
class Change:
    """One key to be put, or deleted when `value` is None. `base` is the key's mod_revision when
    it was read, or 0 for a new key. With `keeps_lease`, the put keeps the key's current lease."""

    key: bytes
    base: int
    value: bytes | None
    lease: int = 0
    keeps_lease: bool = False

    @property
    def kind(self) -> str:
        if self.value is None:
            return "delete"
        return "change" if self.base else "create"

    @property
    def size_bytes(self) -> int:
        # The key is sent three times: in the compare, the write, and the read after a conflict.
        return 3 * len(self.key) + len(self.value or b"")

    @property
    def operation(self) -> Put | Delete:
        if self.value is None:
            return Delete(self.key)
        return Put(self.key, self.value, self.lease, self.keeps_lease)


class Leased(StrEnum):
    """What a restore does with a key that had a lease.

    Such a key is often a lock or a service's registration. Without its lease, the restored key
    would stay for ever. With its lease, it would stay for as long as its old owner runs."""

    SKIP = "skip"
    """Don't create it."""
    ATTACH = "attach"
    """Attach the lease if it still exists; otherwise don't create the key."""
    PERMANENT = "permanent"
    """Create it without a lease."""

    @classmethod
    def _missing_(cls, value: object) -> Leased:
        return cls.SKIP

    def change(
        self, key: bytes, value: bytes, lease: int, base: int, exists: Callable[[int], bool]
    ) -> Change | None:
        """Return the change that restores a key's old `value` and `lease`, or None to skip the key.

        `base` is the key's current mod_revision, or 0 if the key doesn't exist. An existing key
        keeps its current lease unless the old lease is attached. `exists(lease)` says whether a
        lease still exists."""
        if lease and self is Leased.ATTACH and exists(lease):
            return Change(key, base, value, lease)
        if lease and not base and self is not Leased.PERMANENT:
            return None
        return Change(key, base, value, keeps_lease=base > 0)


class _Sized(Protocol):
    @property
    def size_bytes(self) -> int: ...


class _Keyed(_Sized, Protocol):
    @property
    def key(self) -> bytes: ...
    @property
    def kind(self) -> str: ...


T = TypeVar("T", bound=_Sized)
K = TypeVar("K", bound=_Keyed)


def batched(changes: Iterable[T], ops_max: int = 0) -> Iterator[list[T]]:
    """Group changes into batches of at most `ops_max` (default OPS_MAX) changes and BYTES_MAX
    bytes. A single change that exceeds BYTES_MAX becomes a separate batch."""
    batch: list[T] = []
    size = 0
    for change in changes:
        is_full = len(batch) >= (ops_max or OPS_MAX) or size + change.size_bytes > BYTES_MAX
        if batch and is_full:
            yield batch
            batch = []
            size = 0
        batch.append(change)
        size += change.size_bytes
    if batch:
        yield batch


def batched_by_folder(changes: Sequence[K], bytes_max: int = 0) -> Iterator[list[K]]:
    """Like `batched`, but keep the changes of a folder together, unless they exceed OPS_MAX or
    `bytes_max` (default BYTES_MAX). Folders that only lose keys come last.

    A folder is often one object. A route with only some of its keys may lack its password."""
    bytes_max = bytes_max or BYTES_MAX
    groups: list[Sequence[K]] = []
    pending = [changes] if changes else []
    while pending:
        group = pending.pop()
        if len(group) == 1 or (len(group) <= OPS_MAX and _size_bytes(group) <= bytes_max):
            groups.append(group)
        else:
            pending += reversed(_subfolders(group))
    batch: list[K] = []
    size = 0
    for group in sorted(groups, key=_only_deletes):
        group_size = _size_bytes(group)
        if batch and (len(batch) + len(group) > OPS_MAX or size + group_size > BYTES_MAX):
            yield batch
            batch = []
            size = 0
        batch += group
        size += group_size
    if batch:
        yield batch


def halves(batch: Sequence[K]) -> list[list[K]]:
    """Cut a batch of several changes in two, between its shallowest folders."""
    groups = sorted(_subfolders(batch), key=_only_deletes)
    middle = len(groups) // 2
    return [list(chain.from_iterable(half)) for half in (groups[:middle], groups[middle:])]


def _subfolders(changes: Sequence[K]) -> list[list[K]]:
    """Group changes by the subfolders of the deepest folder that has all of them. That folder's own
    keys are one more group. If it has no subfolders, each change is a group."""
    keys = [change.key for change in changes]
    folders = zip(min(keys).split(b"/")[:-1], max(keys).split(b"/")[:-1], strict=False)
    start = sum(len(name) + 1 for name, _ in takewhile(lambda pair: pair[0] == pair[1], folders))
    groups: dict[bytes, list[K]] = defaultdict(list)
    for change in changes:
        groups[change.key[start : change.key.find(b"/", start) + 1]].append(change)
    return list(groups.values()) if len(groups) > 1 else [[change] for change in changes]


def _only_deletes(changes: Iterable[_Keyed]) -> bool:
    return all(change.kind == "delete" for change in changes)


def _size_bytes(changes: Iterable[_Sized]) -> int:
    return sum(change.size_bytes for change in changes)


def request_bytes(changes: Iterable[Change]) -> int:
    """Return an upper bound on the size of the transaction that writes `changes`."""
    return sum(change.size_bytes + OVERHEAD_BYTES for change in changes)


def transactions(changes: Sequence[Change]) -> Iterable[Sequence[Change]]:
    """Like `batched_by_folder`, but keep changes together as long as they fit into one request."""
    if 0 < len(changes) <= OPS_MAX and request_bytes(changes) <= REQUEST_BYTES_MAX:
        return [changes]
    return batched_by_folder(changes, REQUEST_BYTES_MAX - OPS_MAX * OVERHEAD_BYTES)


def is_too_large(failure: CallFailed) -> bool:
    """Whether a request or its response has exceeded a limit, so that a smaller one may succeed."""
    if failure.message in (RequestTooLarge.message, TooManyOps.message):
        return True
    return failure.code is Code.RESOURCE_EXHAUSTED and "larger than max" in failure.message


def txn_of(batch: Sequence[Change]) -> Txn:
    """Return a transaction that writes a batch if its keys are unchanged, and otherwise reads their
    current revisions."""
    return Txn(
        tuple(unchanged(change.key, change.base) for change in batch),
        tuple(change.operation for change in batch),
        tuple(Get(change.key, keys_only=True) for change in batch),
    )
