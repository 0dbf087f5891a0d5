"""Computes where the key browser starts for a user who may read only some key ranges.

The browser can only open a prefix or a single key, so each readable range is split into prefixes
and keys, called roots. For example, the range from /a to /c has the prefixes /a and /b. A range
that would need more than PIECES_MAX roots is displayed without links."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import islice

from console.domain.users.spans import Span, earlier
from kvserver.client.key_ranges import FROM_NUL, after, prefix_end

PIECES_MAX = 32
"""The maximum number of prefixes and keys into which a readable range is split for browsing."""

ROOTS_MAX = 100


@dataclass(frozen=True, slots=True)
class Root:
    """A top-level entry of the key browser for a user with limited read permission. It is a prefix,
    a single key, or a range that is neither."""

    span: Span
    prefix: bytes | None = None
    key: bytes | None = None


def roots_of(spans: Iterable[Span], within: Span) -> tuple[Root, ...]:
    """Return the key browser's starting points for the parts of `spans` inside `within`."""
    shared = (
        Span(max(permitted.start, within.start), earlier(permitted.end, within.end))
        for permitted in spans
        if permitted.overlaps(within)
    )
    roots = (root for span in shared for root in _cut(span))
    return tuple(islice(roots, ROOTS_MAX))


def _cut(span: Span) -> tuple[Root, ...]:
    pieces = tuple(islice(pieces_of(span), PIECES_MAX + 1))
    return pieces if len(pieces) <= PIECES_MAX else (Root(span),)


def pieces_of(span: Span) -> Iterator[Root]:
    """Split the key range `span` into prefixes and single keys, in order and without overlap."""
    at: bytes | None = span.start
    if span.start <= FROM_NUL and span.end is None:
        yield Root(span, prefix=b"")
        return
    while at is not None and not Span(at, span.end).is_empty:
        bound = prefix_end(at)
        end = None if bound == FROM_NUL else bound
        prefix_span = Span(at, end)
        key_span = Span(at, after(at))
        is_single_key = key_span.covers(span)
        if at and not is_single_key and span.covers(prefix_span):
            yield Root(prefix_span, prefix=at)
            at = end
        else:
            # The span ends inside this prefix, so yield only the prefix's first key.
            yield Root(key_span, key=at)
            at = after(at)
