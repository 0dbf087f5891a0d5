"""Deletes very many keys in steps, so that the event loop does other work in between.

The store stays at its revision until the last step: reads see the keys as they see those of any
past revision. The tombstones reach the backend all at once, because a flush or a snapshot must not
have some of them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from itertools import count, repeat
from typing import TYPE_CHECKING, Any, Final, TypeVar

from kvserver.platform.varint import varint
from kvserver.storage.mvcc.event import Event, deletion
from kvserver.storage.mvcc.kv_codec import prev_kvs, tombstone_pair
from kvserver.storage.mvcc.revision import tombstone_key

if TYPE_CHECKING:
    from kvserver.storage.mvcc.store import Store

LONG_KEYS: Final = 1000
"""Fewer are deleted at once."""
STEP_KEYS: Final = 300
"""Deleted in one or two milliseconds."""

FirstKeys = Callable[[int], list[bytes]]
"""Returns up to so many of the lowest keys that are still to be deleted, ascending."""
T = TypeVar("T")


class _PerKey(Sequence[T]):
    """`make(key, main, sub)` for each deleted key, called when an item is read. Moving or freeing a
    list of them all would block the event loop."""

    def __init__(self, make: Callable[[bytes, int, int], T], keys: list[bytes], main: int) -> None:
        self._make = make
        self._keys = keys
        self._main = main

    def __len__(self) -> int:
        return len(self._keys)

    def __iter__(self) -> Iterator[T]:
        return map(self._make, self._keys, repeat(self._main), count())

    def __getitem__(self, position: Any) -> Any:
        """By number; no slices."""
        return self._make(self._keys[position], self._main, position % len(self._keys))


class LongDelete:
    """One deletion. `step` until it is True, then `finish`."""

    def __init__(
        self, store: Store, first_keys: FirstKeys, *, wants_previous: bool = False
    ) -> None:
        """`wants_previous`: the response has the last records of the keys."""
        self._store = store
        self._first_keys = first_keys
        self._keys: list[bytes] = []
        """Deleted so far."""
        self._wants_previous = wants_previous
        self._main = store.revision + 1
        self.events: Sequence[Event] = _PerKey(deletion, self._keys, self._main)
        self._previous: list[bytes] = []

    def step(self) -> bool:
        """Go on for a few milliseconds. True: no key was left."""
        store, main = self._store, self._main
        keys = self._first_keys(STEP_KEYS)
        if self._wants_previous:
            self._previous.append(prev_kvs(store.newest_records(keys)))
        for sub, key in enumerate(keys, len(self._keys)):
            store.delete_from_index(key, tombstone_key(main, sub), main)
        self._keys += keys
        return not keys

    def finish(self) -> tuple[int, bytes]:
        """The deletion becomes the store's current revision. Returns that and the body of a
        DeleteRangeResponse."""
        self._store.finish_delete(
            self._main, _PerKey(tombstone_pair, self._keys, self._main), self.events
        )
        return self._main, b"\x10" + varint(len(self._keys)) + b"".join(self._previous)
