"""The ordered map of the key index. It maps each key to its newest revision and its history.

The map is a two-level B+ tree: a list of *leaves*, each with a sorted list of keys.

A dictionary plus a sorted list would need 50 % more memory, and would block the event loop whenever
it is resized. A change to the tree touches only one or two leaves.

Intervals are [key, end). An end of None means no upper bound."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from struct import Struct
from typing import Final, final

from kvserver.storage.mvcc.key_history import KeyHistory
from kvserver.storage.mvcc.revision import PUT_LENGTH, RevisionKey

_read_revision: Final = Struct(f"{PUT_LENGTH}s").unpack_from
_write_revision: Final = Struct(f"{PUT_LENGTH}s").pack_into


@final
class _Leaf:
    """A leaf of the key tree, with its keys, their revision keys and their histories. The revision
    keys are concatenated to save memory."""

    __slots__ = ("histories", "keys", "revisions")

    def __init__(
        self, keys: list[bytes], revisions: bytearray, histories: list[KeyHistory | None]
    ) -> None:
        self.keys = keys
        self.revisions = revisions
        self.histories = histories

    def part(self, first: int, last: int) -> _Leaf:
        revisions = self.revisions[first * PUT_LENGTH : last * PUT_LENGTH]
        return _Leaf(self.keys[first:last], revisions, self.histories[first:last])


@final
class KeyTree:
    """An ordered map from keys to their newest revision and history. Used only on the event loop.

    To read or change one key, first move the tree's cursor to it with `seek`. Inserting or removing
    a key invalidates the cursor."""

    __slots__ = (
        "_leaf",
        "_leaf_keys_max",
        "_leaf_number",
        "_leaves",
        "_position",
        "_separators",
        "_sizes",
        "size",
    )

    def __init__(self, leaf_keys_max: int) -> None:
        self.size = 0
        self._leaf_keys_max = leaf_keys_max
        # The cursor: a leaf, its number, and a position in it.
        self._leaf = _Leaf([], bytearray(), [])
        self._leaf_number = 0
        self._position = 0
        self._leaves = [self._leaf]
        self._separators: list[bytes] = []
        """The boundary keys between leaves: keys of leaf n < separator n <= keys of leaf n + 1."""
        self._sizes = [0]
        """The number of keys in each leaf, for counting without reading the leaves."""

    # One key

    def seek(self, key: bytes) -> bool:
        """Move the cursor to the key, or to where it would be inserted; True if it exists."""
        # Try the current and the next position before searching. A transaction usually changes the
        # key that it has just compared, and deletions and imports often go in ascending order.
        if self._is_at(key):
            return True
        if self._is_just_before(key):
            self._position += 1
        else:
            self._leaf_number, self._position = self._locate(key)
            self._leaf = self._leaves[self._leaf_number]
        return self._is_at(key)

    def revision(self) -> RevisionKey:
        revision: bytes = _read_revision(self._leaf.revisions, self._position * PUT_LENGTH)[0]
        return revision

    def history(self) -> KeyHistory | None:
        return self._leaf.histories[self._position]

    def replace(self, revision: RevisionKey, history: KeyHistory | None) -> None:
        _write_revision(self._leaf.revisions, self._position * PUT_LENGTH, revision)
        self._leaf.histories[self._position] = history

    def insert(self, key: bytes, revision: RevisionKey, history: KeyHistory | None) -> None:
        """Insert a key at the cursor, after `seek` didn't find it. `revision` must have the length
        of a put's revision key."""
        leaf = self._leaf
        position = self._position
        leaf.keys.insert(position, key)
        leaf.histories.insert(position, history)
        leaf.revisions[position * PUT_LENGTH : position * PUT_LENGTH] = revision
        self._sizes[self._leaf_number] += 1
        self.size += 1
        if len(leaf.keys) > self._leaf_keys_max:
            self._replace_leaves(self._leaf_number, 1, leaf)

    def remove(self) -> None:
        """Remove the key at the cursor. A leaf that becomes small is merged with a neighbor."""
        leaf = self._leaf
        position = self._position
        del leaf.keys[position]
        del leaf.histories[position]
        del leaf.revisions[position * PUT_LENGTH : (position + 1) * PUT_LENGTH]
        self._sizes[self._leaf_number] -= 1
        self.size -= 1
        if len(leaf.keys) <= self._leaf_keys_max // 4 and self._separators:
            number = max(self._leaf_number - 1, 0)
            left, right = self._leaves[number : number + 2]
            left.keys += right.keys
            left.revisions += right.revisions
            left.histories += right.histories
            self._replace_leaves(number, 2, left)

    def _is_at(self, key: bytes) -> bool:
        keys = self._leaf.keys
        return self._position < len(keys) and keys[self._position] == key

    def _is_just_before(self, key: bytes) -> bool:
        """Whether `key` belongs at the position after the cursor, in the same leaf."""
        keys = self._leaf.keys
        position = self._position
        if position >= len(keys) or key < keys[position]:
            return False
        if position + 1 < len(keys):
            return key <= keys[position + 1]
        return (
            self._leaf_number == len(self._separators) or key < self._separators[self._leaf_number]
        )

    def _locate(self, key: bytes) -> tuple[int, int]:
        """Return (leaf number, position in the leaf) where `key` is, or would be inserted."""
        number = bisect_right(self._separators, key)
        return number, bisect_left(self._leaves[number].keys, key)

    def _replace_leaves(self, number: int, count: int, leaf: _Leaf) -> None:
        """Replace `count` leaves, starting at position `number`, with `leaf`. Split `leaf` if it
        has too many keys."""
        size = len(leaf.keys)
        leaves = [leaf]
        if size > self._leaf_keys_max:
            leaves = [leaf.part(0, size // 2), leaf.part(size // 2, size)]
        self._leaves[number : number + count] = leaves
        self._sizes[number : number + count] = [len(new_leaf.keys) for new_leaf in leaves]
        self._separators[number : number + count - 1] = [
            new_leaf.keys[0] for new_leaf in leaves[1:]
        ]
        self._leaf_number = number
        self._leaf = leaves[0]

    # Intervals

    def count(self, key: bytes, end: bytes | None) -> int:
        """Return the number of keys in [key, end). Counting a million keys takes about 50 µs."""
        first_leaf, start_position = self._locate(key)
        if end is None:
            return sum(self._sizes[first_leaf:]) - start_position
        last_leaf, end_position = self._locate(max(key, end))
        return sum(self._sizes[first_leaf:last_leaf]) - start_position + end_position

    def skip(self, key: bytes, end: bytes | None, count: int) -> bytes | None:
        """Return the key that follows the first `count` keys in [key, end), or `end` if there is no
        such key."""
        first, position = self._locate(key)
        position += count
        for number in range(first, len(self._sizes)):
            if position < self._sizes[number]:
                next_key = self._leaves[number].keys[position]
                return next_key if end is None or next_key < end else end
            position -= self._sizes[number]
        return end

    def keys(self, key: bytes, end: bytes | None) -> list[bytes]:
        keys: list[bytes] = []
        for leaf, first, last in self._leaf_ranges(key, end):
            keys += leaf.keys[first:last]
        return keys

    def revisions(self, key: bytes, end: bytes | None) -> list[RevisionKey]:
        revisions: list[RevisionKey] = []
        for leaf, first, last in self._leaf_ranges(key, end):
            joined = bytes(leaf.revisions[first * PUT_LENGTH : last * PUT_LENGTH])
            revisions += [
                joined[n * PUT_LENGTH : (n + 1) * PUT_LENGTH] for n in range(last - first)
            ]
        return revisions

    def histories(self, key: bytes, end: bytes | None) -> list[KeyHistory | None]:
        histories: list[KeyHistory | None] = []
        for leaf, first, last in self._leaf_ranges(key, end):
            histories += leaf.histories[first:last]
        return histories

    def _leaf_ranges(self, key: bytes, end: bytes | None) -> list[tuple[_Leaf, int, int]]:
        """Return (leaf, start position, end position) for each leaf with keys in [key, end)."""
        number, first = self._locate(key)
        keys_left = self.count(key, end)
        leaf_ranges = []
        while keys_left:
            last = min(self._sizes[number], first + keys_left)
            leaf_ranges.append((self._leaves[number], first, last))
            keys_left -= last - first
            number += 1
            first = 0
        return leaf_ranges

    def discard_some(self, count: int) -> None:
        """Remove whole leaves from the end until `count` keys are gone, or the tree is empty."""
        remaining = max(self.size - count, 0)
        while self.size > remaining:
            self.size -= self._sizes[-1]
            if self._separators:
                self._replace_leaves(len(self._leaves) - 2, 2, self._leaves[-2])
            else:
                self._replace_leaves(0, 1, _Leaf([], bytearray(), []))
