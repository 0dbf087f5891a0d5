"""An interval tree of key ranges [start, end), to find all watched ranges that contain a key.

The tree is a treap (a search tree that is balanced by random priorities), ordered by (start, end).
Each node stores the greatest end in its subtree. A node's priority is Python's hash of its range,
which clients can't predict. Otherwise a client could choose ranges that make the tree unbalanced
and slow. The tree's shape doesn't influence the results or their order.

An end is a key, or None for a range without end. Expected cost: insert and remove O(log n), look-up
O(log n + number of results).
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Generic, TypeVar

Value = TypeVar("Value")


class _Node(Generic[Value]):
    __slots__ = ("end", "left", "max_end", "order", "priority", "right", "start", "value")

    def __init__(self, start: bytes, end: bytes | None, value: Value) -> None:
        self.start = start
        self.end = end
        self.order = _order(start, end)
        self.priority = hash(self.order)
        self.value = value
        self.left: _Node[Value] | None = None
        self.right: _Node[Value] | None = None
        self.max_end = end

    def refresh(self) -> None:
        """Recompute `max_end` after a child has changed."""
        max_end = self.end
        for child in (self.left, self.right):
            if child is not None and max_end is not None:
                max_end = None if child.max_end is None else max(max_end, child.max_end)
        self.max_end = max_end


def _order(start: bytes, end: bytes | None) -> tuple[bytes, bool, bytes]:
    return start, end is None, end or b""


class IntervalTree(Generic[Value]):
    """Maps distinct key ranges to values."""

    __slots__ = ("_root", "size")

    def __init__(self) -> None:
        self._root: _Node[Value] | None = None
        self.size = 0

    def insert(self, start: bytes, end: bytes | None, value: Value) -> None:
        """Add a range. The range must not be in the tree yet."""
        self._root = _insert(self._root, _Node(start, end, value))
        self.size += 1

    def remove(self, start: bytes, end: bytes | None) -> None:
        """Remove a range. The range must be in the tree."""
        self._root = _remove(self._root, _order(start, end))
        self.size -= 1

    def containing(self, key: bytes) -> Iterator[Value]:
        """Yield the values of all ranges with start <= key < end, by ascending (start, end)."""
        pending: list[_Node[Value]] = []
        node = self._root
        while True:
            while node is not None and (node.max_end is None or node.max_end > key):
                if node.start <= key:
                    pending.append(node)  # visited after its left subtree
                node = node.left
            if not pending:
                return
            node = pending.pop()
            if node.end is None or node.end > key:
                yield node.value
            node = node.right


def _insert(root: _Node[Value] | None, new: _Node[Value]) -> _Node[Value]:
    if root is None:
        return new
    assert root.order != new.order, "the range is already in the tree"
    if new.priority > root.priority:
        new.left, new.right = _split(root, new.order)
        new.refresh()
        return new
    if new.order < root.order:
        root.left = _insert(root.left, new)
    else:
        root.right = _insert(root.right, new)
    root.refresh()
    return root


def _split(
    root: _Node[Value] | None, order: tuple[bytes, bool, bytes]
) -> tuple[_Node[Value] | None, _Node[Value] | None]:
    """Split a tree into two: the nodes that sort before `order`, and the nodes after it."""
    if root is None:
        return None, None
    if root.order < order:
        root.right, after = _split(root.right, order)
        root.refresh()
        return root, after
    before, root.left = _split(root.left, order)
    root.refresh()
    return before, root


def _remove(root: _Node[Value] | None, order: tuple[bytes, bool, bytes]) -> _Node[Value] | None:
    assert root is not None, "the range to remove is not in the tree"
    if root.order == order:
        return _merge(root.left, root.right)
    if order < root.order:
        root.left = _remove(root.left, order)
    else:
        root.right = _remove(root.right, order)
    root.refresh()
    return root


def _merge(before: _Node[Value] | None, after: _Node[Value] | None) -> _Node[Value] | None:
    if before is None or after is None:
        return before or after
    if before.priority > after.priority:
        before.right = _merge(before.right, after)
        before.refresh()
        return before
    after.left = _merge(before, after.left)
    after.refresh()
    return after
