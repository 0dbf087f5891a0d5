"""Converts a Range request into the values that the store needs to run it: the key interval, the
revision, the filters, and how many keys must be read."""

from __future__ import annotations

from typing import Final

from kvserver.proto import rpc_pb2
from kvserver.storage.mvcc.revision import RevisionKey, bound_after, main_of, revision_key
from kvserver.wire.key_value import create_revision_of

_DESCEND: Final = rpc_pb2.RangeRequest.DESCEND
_KEY: Final = rpc_pb2.RangeRequest.KEY


def interval_end(key: bytes, range_end: bytes) -> bytes | None:
    """Return the exclusive end of a request's interval, or None if it is unbounded
    (spec/kv.md K1, K2)."""
    if not range_end:
        return key + b"\0"
    return None if range_end == b"\0" else range_end


def has_filters(request: rpc_pb2.RangeRequest) -> bool:
    return bool(
        request.min_mod_revision
        or request.max_mod_revision
        or request.min_create_revision
        or request.max_create_revision
    )


class RangeQuery:
    """A parsed Range request whose revision is known to be neither compacted nor in the future."""

    __slots__ = (
        "bound",
        "count_only",
        "descends",
        "end",
        "filters",
        "key",
        "keys_needed",
        "keys_only",
        "limit",
        "revision",
        "sub",
        "target",
        "wants_last",
    )

    def __init__(self, request: rpc_pb2.RangeRequest, revision: int, sub: int = 0) -> None:
        # `sub` is for a Range inside a transaction: the number of changes that the transaction has
        # already made. They belong to `revision + 1`, and the Range must see them.
        self.revision = revision
        self.sub = sub
        self.bound = revision_key(revision + 1, sub) if sub else bound_after(revision)
        """The query sees the changes whose revision keys are below this."""
        self.key: bytes = request.key
        self.end = interval_end(self.key, request.range_end)
        self.limit = max(request.limit, 0)
        self.count_only = request.count_only
        self.keys_only = request.keys_only
        self.target = request.sort_target
        self.descends = request.sort_order == _DESCEND
        self.filters = Filters(request) if has_filters(request) else None
        # Only a query in key order can stop early (spec/kv.md R10). The extra key shows whether the
        # response must set `more`.
        can_stop = self.filters is None and self.target == _KEY and not self.descends
        self.keys_needed: int | None = self.limit + 1 if self.limit and can_stop else None
        """The number of keys after which the query can stop, or None if it needs all keys."""
        self.wants_last = bool(
            self.limit and self.filters is None and self.target == _KEY and self.descends
        )
        """Whether the query sorts by descending key, and so only needs the last limit + 1 keys."""

    def reads_newest(self, store_revision: int) -> bool:
        """Whether the query reads the newest revision of every key."""
        return self.revision == store_revision

    def overlaps(self, other: RangeQuery) -> bool:
        if self.end is not None and self.end <= other.key:
            return False
        return other.end is None or self.key < other.end


class Filters:
    """A Range's bounds for create and mod revisions (spec/kv.md R6). Zero means no bound."""

    __slots__ = ("max_create", "max_mod", "min_create", "min_mod")

    def __init__(self, request: rpc_pb2.RangeRequest) -> None:
        self.min_mod = request.min_mod_revision
        self.max_mod = request.max_mod_revision
        self.min_create = request.min_create_revision
        self.max_create = request.max_create_revision

    def accepts_mod_revision(self, revision: RevisionKey) -> bool:
        main = main_of(revision)
        if self.min_mod and main < self.min_mod:
            return False
        return not self.max_mod or main <= self.max_mod

    @property
    def need_record(self) -> bool:
        return bool(self.min_create or self.max_create)

    def accepts_create_revision(self, record: bytes) -> bool:
        created = create_revision_of(record)
        if self.min_create and created < self.min_create:
            return False
        return not self.max_create or created <= self.max_create
