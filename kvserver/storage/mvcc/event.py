"""One change of one key, as watchers get it."""

from __future__ import annotations

from typing import NamedTuple

from kvserver.storage.mvcc.revision import RevisionKey, is_tombstone, main_of, sub_of
from kvserver.wire.key_value import create_revision_of, key_of, tombstone_event_kv

EVENTS_BYTES_MAX = 2 * 1024 * 1024
"""A read of past events stops when the events reach this total size."""


class Event(NamedTuple):
    """One change of one key. A named tuple, because every write creates one."""

    key: bytes
    kv: bytes
    """The encoded KeyValue as watchers get it. For a deletion it only has key and mod_revision
    (spec/watch.md V2)."""
    is_delete: bool
    is_create: bool
    """Whether the event is a put that created the key."""
    main: int
    """The revision of the change."""
    sub: int
    """The position of the change within its revision, counted from 0."""


def event_of(revision: RevisionKey, record: bytes) -> Event:
    """Convert a stored MVCC record to a watch event."""
    main = main_of(revision)
    sub = sub_of(revision)
    if is_tombstone(revision):
        return Event(key_of(record), tombstone_event_kv(record, main), True, False, main, sub)
    is_create = create_revision_of(record) == main
    return Event(key_of(record), record, False, is_create, main, sub)
