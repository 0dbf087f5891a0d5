"""Reproduces etcd's permission check for an inverted range (spec/auth.md §4).

A range is inverted if its end isn't after its first key, for example ["b", "a"). It contains no
keys. The check still matters, because a denied range makes its whole transaction fail, and Keydeck
and etcd members of one cluster must agree on that.

etcd stores a user's permissions in a red-black tree, and searches the tree for a permission that
contains the range's first key. The search skips some subtrees, so its result depends on the tree's
shape. This module therefore builds the same tree.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final

from kvserver.auth.intervals import OPEN_END

Bound = tuple[bool, bytes]
"""An interval's bound as (is_infinite, key). An open end and an empty key sort after all keys."""
INFINITE: Final[Bound] = (True, b"")
LEFT: Final = 0
RIGHT: Final = 1


@dataclass(slots=True)
class _Node:
    first: Bound
    end: Bound
    is_red: bool = True
    children: list[_Node | None] = field(default_factory=lambda: [None, None])


class GrantTree:
    """An immutable red-black tree of permitted key ranges, with the same shape as etcd's."""

    def __init__(self, grants: Iterable[tuple[bytes, bytes]], *, orders_by_end: bool) -> None:
        """Build the tree from the (key, range_end) pairs of a user's permissions, listed in the
        order of the user's roles. With `orders_by_end`, ranges with the same key are sorted by
        their end, as in etcd 3.7. Otherwise they keep their order."""
        self._orders_by_end = orders_by_end
        self._root: _Node | None = None
        for key, range_end in grants:
            first = (False, key) if key else INFINITE
            end = INFINITE if range_end == OPEN_END else (False, range_end or key + b"\0")
            self._root = self._insert(self._root, _Node(first, end))
            self._root.is_red = False

    def allows(self, key: bytes, range_end: bytes) -> bool:
        """Whether etcd's search finds a permission for the inverted range [key, range_end)."""
        first = (False, key)
        end = (False, range_end)
        pending = [self._root]
        while pending:
            node = pending.pop()
            if node is None:
                continue
            if first < node.first:
                pending.append(node.children[LEFT])
            elif first < node.end:
                return True
            elif node.first < end:
                pending += node.children
        return False

    def _insert(self, node: _Node | None, new: _Node) -> _Node:
        """Insert `new` into the subtree at `node` and return the subtree's new root."""
        if node is None:
            return new
        if self._orders_by_end and new.first == node.first:
            is_before = new.end < node.end
        else:
            is_before = new.first < node.first
        side = LEFT if is_before else RIGHT
        other_side = 1 - side
        child = node.children[side] = self._insert(node.children[side], new)
        if not child.is_red or not any(map(_is_red, child.children)):
            return node
        # A red node has a red child. Fix that by recolouring, or else by rotating.
        node.is_red = True
        sibling = node.children[other_side]
        if sibling is not None and sibling.is_red:
            child.is_red = sibling.is_red = False
            return node
        if _is_red(child.children[other_side]):
            node.children[side] = _rotate_up(child, other_side)
        top = _rotate_up(node, side)
        top.is_red = False
        return top


def _is_red(node: _Node | None) -> bool:
    return node is not None and node.is_red


def _rotate_up(node: _Node, side: int) -> _Node:
    """Rotate the child on `side` into the node's position and return it."""
    child = node.children[side]
    assert child is not None
    node.children[side] = child.children[1 - side]
    child.children[1 - side] = node
    return child
