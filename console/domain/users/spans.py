"""Defines `Span`, the half-open key range that is used to evaluate permissions.

An `end` of None means that the range is unbounded. `span_of` converts etcd's `key` and `range_end`
to a `Span` (spec/auth.md §1)."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from kvserver.client.key_ranges import FROM_NUL, after, prefix_end


@dataclass(frozen=True, slots=True)
class Span:
    start: bytes
    end: bytes | None

    @property
    def is_empty(self) -> bool:
        return self.end is not None and self.start >= self.end

    @property
    def is_one_key(self) -> bool:
        return self.end == after(self.start)

    def __contains__(self, key: bytes) -> bool:
        return self.start <= key and (self.end is None or key < self.end)

    def overlaps(self, other: Span) -> bool:
        """Whether the spans have a key in common."""
        start = max(self.start, other.start)
        return (self.end is None or start < self.end) and (other.end is None or start < other.end)

    def covers(self, other: Span) -> bool:
        return self.start <= other.start and earlier(self.end, other.end) == other.end


def span_of(key: bytes, range_end: bytes) -> Span:
    """Convert etcd's `key` and `range_end` to a `Span`, a half-open interval of keys."""
    if not range_end:
        return Span(key, after(key))
    return Span(key, None if range_end == FROM_NUL else range_end)


def request_range(span: Span) -> tuple[bytes, bytes]:
    """Convert a span to `key` and `range_end`. The key is never empty, because servers reject
    that."""
    if span.is_one_key:
        return span.start, b""
    key = span.start or FROM_NUL
    range_end = FROM_NUL if span.end is None else span.end
    return key, range_end


def earlier(first: bytes | None, second: bytes | None) -> bytes | None:
    """Return the lower of two range ends. None means unbounded."""
    if first is None:
        return second
    if second is None:
        return first
    return min(first, second)


def union(spans: Iterable[Span]) -> tuple[Span, ...]:
    """Merge overlapping and adjacent spans, as the server's permission check does
    (spec/auth.md §4)."""
    merged: list[Span] = []
    for span in sorted((item for item in spans if not item.is_empty), key=lambda item: item.start):
        last = merged[-1] if merged else None
        if last is None or (last.end is not None and last.end < span.start):
            merged.append(span)
        elif last.end is not None and (span.end is None or span.end > last.end):
            merged[-1] = Span(last.start, span.end)
    return tuple(merged)


SHAPES = {
    "key": "exactly this key",
    "prefix": "every key with this prefix",
    "from": "every key from this one on",
    "range": "from this key up to another",
    "all": "every key",
}
"""The ways to enter a key range in a form, such as one key or a prefix, in menu order."""


def bounds(shape: str, key: bytes, end: bytes = b"") -> tuple[bytes, bytes]:
    """Convert a form's range to etcd's `key` and `range_end`. `shape` is one of SHAPES. Raises
    ValueError if input is missing, or the end isn't after the start."""
    if shape not in SHAPES:
        raise ValueError("choose a range type")
    if shape == "all" or (not key and shape in {"prefix", "from"}):
        return FROM_NUL, FROM_NUL  # an empty key is refused by newer servers (spec/auth.md §4)
    if not key:
        raise ValueError("enter a key")
    if shape == "key":
        return key, b""
    if shape == "prefix":
        return key, prefix_end(key)
    if shape == "from":
        return key, FROM_NUL
    if not end or end <= key:
        raise ValueError("the end must come after the start; it is not included in the range")
    return key, end


def shape_of(key: bytes, range_end: bytes) -> str:
    """Return the entry of SHAPES, such as one key or a prefix, that best describes a key range."""
    if not range_end:
        return "key"
    if range_end == FROM_NUL:
        return "all" if key <= FROM_NUL else "from"
    return "prefix" if range_end == prefix_end(key) else "range"


def shape_fields(span: Span) -> dict[str, bytes | str]:
    """Return the form fields `shape`, `key` and `end` that describe a key range."""
    key, range_end = request_range(span)
    shape = shape_of(key, range_end)
    fields: dict[str, bytes | str] = {"shape": shape}
    if shape != "all":
        fields["key"] = key
    if shape == "range":
        fields["end"] = range_end
    return fields
