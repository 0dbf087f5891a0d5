"""Computes the writes that restore a key range to an earlier revision (a rewind, or rollback).

The range is listed at the earlier and the current revision. Values are read only for keys whose
mod_revisions differ (spec/kv.md M4)."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cache
from itertools import chain, islice
from typing import Any, Protocol

from console.domain.byte_text import describe_range, parse, show
from console.domain.records import Event, Key, LeaseTime, Part, ReadPart, read_parts
from kvserver.admin.batches import Change, Leased
from kvserver.client.key_ranges import KeyRange

KEYS_PER_CALL = 1000
VALUES_AT_ONCE = 32
"""The number of values per read. It is small because each may be a megabyte."""


@dataclass(frozen=True, slots=True)
class Difference:
    """A key that differs between an earlier revision (`old`) and the current one (`now`). Each
    field holds the key's metadata without its value, or None if the key didn't exist then."""

    old: Key | None
    now: Key | None
    is_skipped: bool = False

    @property
    def key(self) -> bytes:
        kv = self.old or self.now
        assert kv is not None
        return kv.key

    @property
    def kind(self) -> str:
        if self.is_skipped:
            return "skipped"
        if self.old is None:
            return "delete"
        return "change" if self.now else "create"


def walk(read: ReadPart, keys: KeyRange, revision: int) -> Iterator[Key]:
    """Yield every key of a range as of `revision`, in key order."""
    return chain.from_iterable(read_parts(lambda rest: read(rest, KEYS_PER_CALL, revision), keys))


def differences(old: Iterator[Key], now: Iterator[Key]) -> Iterator[Difference | None]:
    """Compare two sorted streams of keys. Yields a Difference for each key, or None if it is
    unchanged."""
    left, right = next(old, None), next(now, None)
    while left or right:
        if right is None or (left is not None and left.key < right.key):
            yield Difference(left, None)
            left = next(old, None)
        elif left is None or right.key < left.key:
            yield Difference(None, right)
            right = next(now, None)
        else:
            is_same = left.mod_revision == right.mod_revision
            yield None if is_same else Difference(left, right)
            left, right = next(old, None), next(now, None)


class Values(Protocol):
    """The protocol of the read methods that are needed to restore keys to an earlier revision."""

    def part(self, keys: KeyRange, limit: int, revision: int) -> Part: ...
    def keys_at(self, keys: Sequence[bytes], revision: int) -> list[Key | None]: ...
    def lease_time(self, lease: int) -> LeaseTime: ...
    def events_at(self, keys: KeyRange, revision: int) -> Iterator[Event]: ...


@dataclass(frozen=True, slots=True)
class Rewind:
    """A range of keys and the revision to which it is restored."""

    keys: KeyRange
    to: int

    @property
    def description(self) -> str:
        return f"{describe_range(self.keys)} to revision {self.to}"

    def to_json(self) -> dict[str, Any]:
        return {"start": show(self.keys.start), "end": show(self.keys.end), "to": str(self.to)}

    @classmethod
    def from_json(cls, data: dict[str, Any]) -> Rewind:
        return cls(KeyRange(parse(data["start"]), parse(data["end"])), int(data["to"]))

    def differences(self, values: Values, base: int) -> Iterator[Difference | None]:
        read = values.part
        return differences(walk(read, self.keys, self.to), walk(read, self.keys, base))

    def changes(self, values: Values, base: int, leased: Leased) -> Iterator[Change]:
        """Yield the changes that restore the range."""
        exists = cache(lambda lease: not values.lease_time(lease).is_gone)
        changed = (
            difference
            for difference in self.differences(values, base)
            if difference is not None and not difference.is_skipped
        )
        while block := list(islice(changed, VALUES_AT_ONCE)):
            wanted = [difference.key for difference in block if difference.old is not None]
            old = dict(zip(wanted, values.keys_at(wanted, self.to), strict=True)) if wanted else {}
            for difference in block:
                now = difference.now.mod_revision if difference.now else 0
                old_kv = old.get(difference.key)
                if old_kv is None:
                    yield Change(difference.key, now, None)
                elif change := leased.change(
                    old_kv.key, old_kv.value or b"", old_kv.lease, now, exists
                ):
                    yield change

    def left_out(self, values: Values, block: Sequence[Difference | None]) -> set[bytes]:
        """Return the keys that aren't restored by default. They are read with their values, because
        from 3.7 on a listing doesn't show leases (spec/kv.md R11)."""
        missing = [found.key for found in block if found and found.kind == "create"]
        old = filter(None, values.keys_at(missing, self.to) if missing else ())
        return {kv.key for kv in old if not Leased.SKIP.change(kv.key, b"", kv.lease, 0, bool)}
