"""The key ranges and filters of a watch, and the URL parameters that describe them (forms.py)."""

from __future__ import annotations

from dataclasses import dataclass, field, replace

from console.cluster_api import Reader
from console.domain.byte_text import show
from console.domain.history.cursors import merge_overlapping
from console.domain.paging import EVERYTHING
from console.domain.records import Event
from console.web.change_filter import ChangeFilter
from console.web.key_urls import Pairs
from kvserver.client.key_ranges import KeyRange, one_key, prefix_range

RANGES_MAX = 8
"""Maximum number of ranges in one watch. Each uses a thread and a gRPC stream."""


@dataclass(frozen=True, slots=True)
class Scope:
    """The ranges and filters of a watch.

    Empty `requested` means all keys. `start` is the first revision of the list, or 0 if the watch
    hasn't begun. Links keep it, so that no event is lost when a filter changes.

    After `limited_to`, `readable_parts` has the parts of the requested ranges that the etcd user
    may read. URLs never contain these parts, so every link keeps what the user asked for.
    """

    requested: tuple[KeyRange, ...] = ()
    kind: str = "all"
    change_filter: ChangeFilter = field(default_factory=ChangeFilter)
    start: int = 0
    readable_parts: tuple[KeyRange, ...] = ()

    def limited_to(self, reader: Reader) -> Scope:
        """Cut the ranges down to their readable parts. A range without any is kept, to be shown as
        denied."""
        return replace(
            self, readable_parts=tuple(one for keys in self.merged for one in reader.parts(keys))
        )

    @property
    def only_key(self) -> bytes:
        """The watched key if it is the only one, otherwise empty."""
        key = self.merged[0].start
        return key if self.merged == (one_key(key),) else b""

    @property
    def merged(self) -> tuple[KeyRange, ...]:
        """The requested ranges, merged so that they don't overlap."""
        return merge_overlapping(self.requested or (EVERYTHING,))

    @property
    def watched(self) -> tuple[KeyRange, ...]:
        """The ranges that are watched."""
        return self.readable_parts[:RANGES_MAX] or self.merged

    @property
    def omitted(self) -> tuple[KeyRange, ...]:
        """The readable parts that aren't watched, because there are too many."""
        return self.readable_parts[RANGES_MAX:]

    @property
    def has_puts(self) -> bool:
        return self.kind != "deletes"

    @property
    def has_deletes(self) -> bool:
        return self.kind != "puts"

    def wants(self, event: Event) -> bool:
        is_wanted_kind = self.has_deletes if event.is_delete else self.has_puts
        return is_wanted_kind and self.change_filter.shows(event.key)

    @property
    def filter_pairs(self) -> Pairs:
        kind = [] if self.kind == "all" else [("show", self.kind)]
        return kind + self.change_filter.pairs

    @property
    def start_pairs(self) -> Pairs:
        return [("from", str(self.start))] if self.start else []

    def query(self, *, without: KeyRange | None = None) -> Pairs:
        """Return the query parameters that describe this watch, except for the range `without`."""
        pairs = [pair for keys in self.requested if keys != without for pair in pairs_of(keys)]
        return pairs + self.filter_pairs + self.start_pairs


def pairs_of(keys: KeyRange) -> Pairs:
    """Return the query parameters that describe a key range, as (name, value)."""
    if keys == prefix_range(keys.start):
        return [("prefix", show(keys.start))]
    if keys == one_key(keys.start):
        return [("key", show(keys.start)), ("end", "")]
    return [("key", show(keys.start)), ("end", show(keys.end))]


def label(keys: KeyRange) -> str:
    """Return a short display name for a key range."""
    if keys == EVERYTHING:
        return "All keys"
    if keys == prefix_range(keys.start):
        return f"{show(keys.start)}…"
    if keys == one_key(keys.start):
        return show(keys.start)
    return f"[{show(keys.start)}, {show(keys.end) if keys.has_end else '∞'})"
