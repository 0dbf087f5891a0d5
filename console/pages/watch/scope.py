"""Parses the watch page's URL into a `Scope`: the key ranges and filters to watch.

A URL can name several ranges by repeating these parameters:

- `prefix=/app/` is all keys with that prefix.
- `key=a&end=c` is the range from `a` up to, but not including, `c`.
- `key` without `end` is a single key.
- `end` without `key` is all keys before `end`.

An invalid parameter is ignored, and described in `Scope.errors`."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import zip_longest
from typing import TypeVar

from django.http import QueryDict

from console.cluster_api import Reader
from console.domain.byte_text import show
from console.domain.history.cursors import merge_overlapping
from console.domain.paging import EVERYTHING
from console.domain.records import Event
from console.web.change_filter import ChangeFilter
from console.web.key_urls import InvalidInput, Pairs, bytes_of
from kvserver.client.key_ranges import FROM_NUL, KeyRange, one_key, prefix_range

KINDS = {"all": "All events", "puts": "Puts only", "deletes": "Deletes only"}
RANGES_MAX = 8
"""Maximum number of ranges in one watch. Each uses a thread and a gRPC stream."""

Value = TypeVar("Value")


@dataclass(frozen=True, slots=True)
class Scope:
    """The ranges and filters of a watch.

    Empty `requested` means all keys. `errors` describes the invalid parameters, which were ignored.
    After `limited_to`, `readable_parts` has the parts of the requested ranges that the etcd user
    may read. URLs never contain these parts, so every link keeps what the user asked for.
    """

    requested: tuple[KeyRange, ...] = ()
    kind: str = "all"
    change_filter: ChangeFilter = field(default_factory=ChangeFilter)
    errors: tuple[str, ...] = ()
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

    def query(self, *, without: KeyRange | None = None) -> Pairs:
        """Return the query parameters that describe this watch, except for the range `without`."""
        pairs = [pair for keys in self.requested if keys != without for pair in pairs_of(keys)]
        return pairs + self.filter_pairs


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


def scope_of(query: QueryDict) -> Scope:
    parser = _ParameterParser()
    requested = [
        parser(partial(_parse_prefix, text), None) for text in query.getlist("prefix") if text
    ]
    requested += [
        parser(partial(_parse_range, key, end), None)
        for key, end in zip_longest(query.getlist("key"), query.getlist("end"), fillvalue="")
        if key or end
    ]
    ranges = tuple(dict.fromkeys(keys for keys in requested if keys is not None))
    if len(ranges) > RANGES_MAX:
        parser.errors.append(f"more than {RANGES_MAX} ranges can't be watched at once")
    return Scope(
        ranges[:RANGES_MAX],
        parser(lambda: _parse_kind(query.get("show", "all")), "all"),
        parser(lambda: ChangeFilter.of(query), ChangeFilter()),
        tuple(parser.errors),
    )


class _ParameterParser:
    """Parses the query parameters of a watch URL and collects their errors."""

    def __init__(self) -> None:
        self.errors: list[str] = []

    def __call__(self, read: Callable[[], Value], default: Value) -> Value:
        try:
            return read()
        except InvalidInput as error:
            self.errors.append(str(error))
            return default


def _parse_kind(text: str) -> str:
    if text not in KINDS:
        raise InvalidInput(f"{text[:20]!r} is not an event type; expected all, puts or deletes")
    return text


def _parse_prefix(text: str) -> KeyRange:
    return prefix_range(bytes_of(text))


def _parse_range(key: str, end: str) -> KeyRange:
    if not end:
        return one_key(bytes_of(key))
    keys = KeyRange(bytes_of(key) or FROM_NUL, bytes_of(end))
    if keys.has_end and keys.start >= keys.end:
        raise InvalidInput("a range is empty: its end must come after its start")
    return keys
