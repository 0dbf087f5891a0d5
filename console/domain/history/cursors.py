"""The positions of a watch of several ranges: each range has its own next revision.

Ranges can be added, removed or merged while a watch is open. The cursors remember what was shown,
so that no event is missing or shown twice.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from console.domain.records import INT64_MAX
from kvserver.client.key_ranges import KeyRange

CURSORS_MAX = 64


class InvalidPosition(ValueError):
    """The watch position that a reconnecting browser has sent is malformed."""


@dataclass(frozen=True, slots=True)
class Cursor:
    """The position of a watch in one range: all events of `keys` below `revision` were shown."""

    keys: KeyRange
    revision: int


@dataclass(frozen=True, slots=True)
class Position:
    """A browser's progress in a watch, which it sends when it reconnects. `since` is the watch's
    first revision. `counted` has the numbers of creates, puts and deletes shown."""

    cursors: tuple[Cursor, ...]
    since: int = 0
    counted: tuple[int, int, int] = (0, 0, 0)

    @property
    def events(self) -> int:
        return sum(self.counted)

    @property
    def last(self) -> int:
        """Return the highest revision that any of the watched key ranges has reached."""
        return max((cursor.revision for cursor in self.cursors), default=1) - 1


def union(ranges: Iterable[KeyRange]) -> tuple[KeyRange, ...]:
    """Merge overlapping ranges and sort them, so that no event is shown twice."""
    merged: list[KeyRange] = []
    for keys in sorted(ranges, key=lambda item: item.start):
        last = merged[-1] if merged else None
        if last is None or not overlap(last, keys):
            merged.append(keys)
        elif last.has_end and (not keys.has_end or keys.end > last.end):
            merged[-1] = KeyRange(last.start, keys.end)
    return tuple(merged)


def overlap(first: KeyRange, second: KeyRange) -> bool:
    return (not first.has_end or second.start < first.end) and (
        not second.has_end or first.start < second.end
    )


def starts(
    ranges: Sequence[KeyRange], seen: Iterable[Cursor], fresh: Iterable[Cursor]
) -> list[Cursor]:
    """Return the start revision for watching each key range. It is the lowest revision of the
    cursors in `seen` that overlap the range; if none overlaps, `fresh` is used instead."""
    seen, fresh = tuple(seen), tuple(fresh)
    found = []
    for keys in ranges:
        left = [cursor.revision for cursor in seen if overlap(cursor.keys, keys)]
        page = [cursor.revision for cursor in fresh if overlap(cursor.keys, keys)]
        revision = min(left or page, default=0)
        if revision:
            found.append(Cursor(keys, revision))
    return found


def was_seen(key: bytes, revision: int, seen: Iterable[Cursor]) -> bool:
    return any(revision < cursor.revision and key in cursor.keys for cursor in seen)


def pack(position: Position) -> str:
    """Encode a position as JSON, which the browser sends back when it reconnects."""
    return json.dumps(
        {
            "at": [
                [c.keys.start.hex(), c.keys.end.hex(), str(c.revision)] for c in position.cursors
            ],
            "since": str(position.since),
            "counted": [str(number) for number in position.counted],
        },
        separators=(",", ":"),
    )


def unpack(text: object) -> Position:
    """Decode the output of `pack`. Raises InvalidPosition for anything else."""
    try:
        data = json.loads(text)  # type: ignore[arg-type]
        cursors = tuple(
            Cursor(KeyRange(bytes.fromhex(start), bytes.fromhex(end)), _number(revision))
            for start, end, revision in data["at"][:CURSORS_MAX]
        )
        creates, puts, deletes = map(_number, data["counted"])
        return Position(cursors, _number(data["since"]), (creates, puts, deletes))
    except (ValueError, TypeError, KeyError, AttributeError, RecursionError):
        raise InvalidPosition("not a position in a watch") from None


def _number(text: object) -> int:
    """Parse a 64-bit number, which is sent as a string."""
    if not (isinstance(text, str) and text.isascii() and text.isdecimal() and len(text) < 20):
        raise ValueError("no number")
    return min(int(text), INT64_MAX)
