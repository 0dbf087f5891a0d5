"""The history of one key: its retained revisions, its create revision and its version.

A key that has been put only once has no history, because it needs none: its version is 1, and its
create and mod revisions are both the revision of that put.

A history is a bytearray, because a list of revision keys would take three times the memory, and the
garbage collector would visit all such lists in one pause. The layout:

    header   the key's create revision and version, 8 bytes each; invalid for a deleted key
    items    encoded revisions (*revision keys*), oldest first, 18 bytes each; the revision key
             of a put has only 17 bytes, and is padded with a zero byte

A *generation* is the life of a key from its creation to its deletion (spec/kv.md M5). The header
describes the newest generation.
"""

from __future__ import annotations

from struct import Struct
from typing import Final

from kvserver.storage.mvcc.revision import (
    PUT_LENGTH,
    TOMBSTONE_LENGTH,
    RevisionKey,
    is_tombstone,
    main_of,
)

KeyHistory = bytearray

_HEADER_BYTES: Final = 16
_ITEM_BYTES: Final = TOMBSTONE_LENGTH
_FIRST_VERSION: Final = (1).to_bytes(8)
_read_header: Final = Struct(">qq").unpack_from
_write_header: Final = Struct(">qq").pack_into
_read_item: Final = Struct(f"{_ITEM_BYTES}s").unpack_from


def empty() -> KeyHistory:
    return bytearray(_HEADER_BYTES)


def created_by(put: RevisionKey) -> KeyHistory:
    """Return the history of a key whose only revision is the revision key `put`."""
    return bytearray(b"%b%b%b\0" % (put[:8], _FIRST_VERSION, put))


def length(history: KeyHistory) -> int:
    """Return the number of revisions in a key's history."""
    return (len(history) - _HEADER_BYTES) // _ITEM_BYTES


def generation(history: KeyHistory) -> tuple[int, int]:
    """The create revision and the version of a live key."""
    header: tuple[int, int] = _read_header(history)
    return header


def add_put(history: KeyHistory, put: RevisionKey, create_revision: int, version: int) -> None:
    history += put + b"\0"
    _write_header(history, 0, create_revision, version)


def add_tombstone(history: KeyHistory, tombstone: RevisionKey) -> None:
    history += tombstone


def find(history: KeyHistory, bound: bytes) -> RevisionKey | None:
    """Return the revision key of the last put in `history` before the revision key `bound`. Return
    None if the key didn't exist then."""
    count = _count_below(history, bound)
    if not count:
        return None
    newest = _revision_at(history, count - 1)
    return None if is_tombstone(newest) else newest


def removable(history: KeyHistory, revision: int, bound: bytes) -> int:
    """Return how many of a key's oldest revisions a compaction at `revision` removes (Z3).

    `bound` is `bound_after(revision)`. The put that was current at `revision` is kept. A tombstone
    at exactly `revision` is kept too. A watch may still start at that revision, and would otherwise
    miss the deletion."""
    count = _count_below(history, bound)
    if not count:
        return 0
    newest = _revision_at(history, count - 1)
    if is_tombstone(newest) and main_of(newest) != revision:
        return count
    return count - 1


def revisions(history: KeyHistory, first: int, last: int) -> list[RevisionKey]:
    """Return the revision keys at the positions [first, last) of a key's history. Position 0 is the
    oldest revision."""
    return [_revision_at(history, position) for position in range(first, last)]


def remove_oldest(history: KeyHistory, count: int) -> None:
    del history[_HEADER_BYTES : _HEADER_BYTES + count * _ITEM_BYTES]


def _revision_at(history: KeyHistory, position: int) -> RevisionKey:
    item: bytes = _read_item(history, _HEADER_BYTES + position * _ITEM_BYTES)[0]
    is_padded_put = item[PUT_LENGTH] == 0
    return item[:PUT_LENGTH] if is_padded_put else item


def _count_below(history: KeyHistory, bound: bytes) -> int:
    low = 0
    high = length(history)
    while low < high:
        middle = (low + high) // 2
        if _revision_at(history, middle) < bound:
            low = middle + 1
        else:
            high = middle
    return low
