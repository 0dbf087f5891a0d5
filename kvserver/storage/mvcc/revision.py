"""Encodes revisions as *revision keys*, under which the backend stores puts and deletions.

A revision has two parts. *main* is the revision that clients see. *sub* numbers the changes within
one main revision, from 0. The format is etcd's (spec/kv.md X1):

    put                     main (8 bytes, big-endian)   "_"   sub (8 bytes, big-endian)
    deletion (tombstone)    the same, followed by "t"

Revision keys sort as bytes in the order of their revisions, so comparing them needs no decoding.
"""

from __future__ import annotations

from typing import Final

RevisionKey = bytes

PUT_LENGTH: Final = 17
TOMBSTONE_LENGTH: Final = PUT_LENGTH + 1
"""The length of a tombstone's revision key, which has one more byte than a put's."""
FIRST: Final = b""
"""A bound below every revision key."""

_ENCODED_SUBS: Final = [b"_" + sub.to_bytes(8) for sub in range(256)]
SUB_ZERO: Final = _ENCODED_SUBS[0]


def revision_key(main: int, sub: int) -> RevisionKey:
    suffix = _ENCODED_SUBS[sub] if sub < 256 else b"_" + sub.to_bytes(8)
    return main.to_bytes(8) + suffix


def tombstone_key(main: int, sub: int) -> RevisionKey:
    return revision_key(main, sub) + b"t"


def is_tombstone(key: RevisionKey) -> bool:
    return len(key) == TOMBSTONE_LENGTH


def main_of(key: RevisionKey) -> int:
    return int.from_bytes(key[:8])


def sub_of(key: RevisionKey) -> int:
    return int.from_bytes(key[9:17])


def bound_after(main: int) -> bytes:
    """Return a key that sorts just after all revision keys of revision `main`, or `FIRST` if `main`
    is negative."""
    return (main + 1).to_bytes(8) if main >= 0 else FIRST
