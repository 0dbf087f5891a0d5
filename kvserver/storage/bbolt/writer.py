"""Writes a bbolt database from sorted key-value pairs in one pass (spec/bbolt.md §2.2).

The result, called an *image*, is the content of a snapshot file. Use `ImageWriter` like this:

1. For each bucket (table), call `begin`, then `add` with its pairs, then `end`.
2. Call `finish`, which returns the two meta pages.
3. Call `take` at any time, and once after `finish`. Append the pages that it returns to the file.
4. Write the meta pages over the zeroes at the start of the file.

Each bucket's B+ tree is built from the leaves up, so the writer keeps only one leaf in memory, and
one branch page per level. Labels such as (B4) name the rules in spec/bbolt.md.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import chain
from struct import pack

from kvserver.storage.backend.api import Pair
from kvserver.storage.bbolt.format import (
    BRANCH,
    BRANCH_ELEMENT,
    BUCKET,
    ELEMENT_BYTES,
    ELEMENTS_MAX,
    FIRST_TREE_PAGE,
    HEADER,
    HEADER_BYTES,
    IS_BUCKET,
    KEY_BYTES_MAX,
    LEAF,
    PAGE_BYTES,
    SNAPSHOT_TXIDS,
    Meta,
    encode_meta_page,
)

Child = tuple[bytes, int]
"""A reference from a branch page to a child page: the child's first key and its page number."""

LEAF_PAGES_MAX = 8
"""The maximum number of pages in a bbolt leaf node. Leaves of several pages waste less space when
values are large (B4)."""
WASTE_PARTS = 8
"""A page wastes space if more than 1/WASTE_PARTS of it is unused."""
WRITTEN_PAGE_BYTES_MAX = 65536
assert LEAF_PAGES_MAX * WRITTEN_PAGE_BYTES_MAX // (ELEMENT_BYTES + 1) <= ELEMENTS_MAX
CHILDREN_MIN = 3
"""The number of children that must be collected before a branch page is written. The last child is
kept for the next page, so that no page has a single child (B5, F14)."""


def _pages_for(size_bytes: int, page_bytes: int) -> int:
    """Return the number of pages that `size_bytes` need."""
    return (size_bytes + page_bytes - 1) // page_bytes


class Pages:
    """Assigns page numbers, and buffers the finished pages until `take` is called."""

    def __init__(self, page_bytes: int) -> None:
        self.page_bytes = page_bytes
        self.next = FIRST_TREE_PAGE
        self.waiting_bytes = 0
        self._waiting: list[bytes] = []

    def write(self, flags: int, count: int, body: list[bytes]) -> int:
        """Append a page with `count` elements, and return its number. A large `body` continues in
        the following pages."""
        used = HEADER_BYTES + sum(map(len, body))
        page_count = _pages_for(used, self.page_bytes)
        number = self.next
        self.next += page_count
        padding = bytes(page_count * self.page_bytes - used)
        self._waiting += (HEADER.pack(number, flags, count, page_count - 1), *body, padding)
        self.waiting_bytes += page_count * self.page_bytes
        return number

    def write_empty(self, count: int) -> None:
        """Append zeroed pages as placeholders for the meta pages."""
        self._waiting.append(bytes(count * self.page_bytes))
        self.waiting_bytes += count * self.page_bytes

    def take(self) -> bytes:
        """Return the pages that were written since the last call."""
        waiting = self._waiting
        self._waiting = []
        self.waiting_bytes = 0
        return b"".join(waiting)


class BranchLevel:
    """Writes the branch pages of one level of a tree."""

    def __init__(self, pages: Pages) -> None:
        self.has_written = False
        self.pending: list[Child] = []
        self._pages = pages
        self._bytes = HEADER_BYTES

    def add(self, child: Child) -> Child | None:
        """Add a child. If that completes a branch page, write the page and return it."""
        key, _ = child
        element_bytes = ELEMENT_BYTES + len(key)
        written = None
        if (
            self._bytes + element_bytes > self._pages.page_bytes
            and len(self.pending) >= CHILDREN_MIN
        ):
            last = self.pending.pop()
            written = self.write()
            self.pending = [last]
            last_key, _ = last
            self._bytes = HEADER_BYTES + ELEMENT_BYTES + len(last_key)
        self.pending.append(child)
        self._bytes += element_bytes
        return written

    def write(self) -> Child:
        """Write the pending children as one branch page."""
        self.has_written = True
        count = len(self.pending)
        head = []
        # `position` is the distance in bytes from an element to its key.
        position = ELEMENT_BYTES * count
        for key, number in self.pending:
            head.append(BRANCH_ELEMENT.pack(position, len(key), number))
            position += len(key) - ELEMENT_BYTES
        keys = [key for key, _ in self.pending]
        number = self._pages.write(BRANCH, count, head + keys)
        return keys[0], number


class TreeWriter:
    """Writes the tree of one bucket."""

    def __init__(self, pages: Pages, element_flags: int = 0) -> None:
        self._pages = pages
        self._flags = element_flags
        self._levels: list[BranchLevel] = []
        self._leaf: list[Pair] = []
        self._leaf_bytes = HEADER_BYTES
        self._capacity_bytes = pages.page_bytes
        self._last_key = b""

    def add(self, pairs: Iterable[Pair]) -> None:
        # Hot path: 1 us for each record of the database. Local variables save a quarter of that.
        used = self._leaf_bytes
        capacity = self._capacity_bytes
        last = self._last_key
        for pair in pairs:
            key, value = pair
            if key <= last or len(key) > KEY_BYTES_MAX:
                # Fail here, because etcd would accept the file but not find such keys (F12).
                raise ValueError(f"key {key[:32].hex()} is out of order or too long for an image")
            last = key
            used += ELEMENT_BYTES + len(key) + len(value)
            if used > capacity:
                used, capacity = self._make_room(used, pair)
            self._leaf.append(pair)
        self._leaf_bytes = used
        self._capacity_bytes = capacity
        self._last_key = last

    def _make_room(self, used: int, pair: Pair) -> tuple[int, int]:
        """Make room for `pair` by adding pages to the current leaf or by starting a new leaf.
        `used` is the leaf's size in bytes including the pair. Return (size, capacity) of the leaf
        that gets the pair."""
        page = self._pages.page_bytes
        key, value = pair
        element_bytes = ELEMENT_BYTES + len(key) + len(value)
        if self._leaf and not self._may_grow(used, used - element_bytes):
            self._add_to_parent(self._write_leaf())
            used = HEADER_BYTES + element_bytes
        return used, _pages_for(used, page) * page

    def _may_grow(self, used: int, used_before: int) -> bool:
        """Whether the current leaf should get more pages for the next pair. That is the case if
        ending the leaf now would waste space, and if the leaf stays within `LEAF_PAGES_MAX`. `used`
        and `used_before` are the leaf's size in bytes with and without the pair."""
        page = self._pages.page_bytes
        unused_bytes = _pages_for(used_before, page) * page - used_before
        return unused_bytes > page // WASTE_PARTS and used <= LEAF_PAGES_MAX * page

    def _write_leaf(self) -> Child:
        leaf = self._leaf
        number = self._pages.write(LEAF, len(leaf), self._leaf_body())
        self._leaf = []
        if not leaf:
            return b"", number
        first_key, _ = leaf[0]
        return first_key, number

    def _leaf_body(self) -> list[bytes]:
        """Encode the leaf: the element array, then keys and values in the same order (F9)."""
        leaf = self._leaf
        flags = self._flags
        numbers: list[int] = []
        # `position` is the distance in bytes from an element to its key.
        position = ELEMENT_BYTES * len(leaf)
        for key, value in leaf:
            key_bytes = len(key)
            value_bytes = len(value)
            numbers += (flags, position, key_bytes, value_bytes)
            position += key_bytes + value_bytes - ELEMENT_BYTES
        return [pack(f"<{len(numbers)}I", *numbers), *chain.from_iterable(leaf)]

    def _add_to_parent(self, child: Child, height: int = 0) -> None:
        """Add a written page to the level above. If that level writes a page too, it is added to
        the next level, and so on."""
        written: Child | None = child
        while written is not None:
            if height == len(self._levels):
                self._levels.append(BranchLevel(self._pages))
            written = self._levels[height].add(written)
            height += 1

    def inline_value(self) -> bytes | None:
        """Return the bucket encoded as a value in its parent's page, as bbolt stores small buckets.
        Return None if the bucket is too large for that (B6, F10)."""
        if self._levels or self._leaf_bytes > self._pages.page_bytes // 4:
            return None
        head = BUCKET.pack(0, 0) + HEADER.pack(0, LEAF, len(self._leaf), 0)
        return b"".join((head, *self._leaf_body()))

    def finish(self) -> int:
        """Write the remaining pages, and return the number of the root page."""
        leaf = self._write_leaf()
        if not self._levels:
            _, root_page = leaf
            return root_page
        self._add_to_parent(leaf)
        height = 0
        while True:
            level = self._levels[height]
            if len(level.pending) == 1 and not level.has_written:
                _, root_page = level.pending[0]
                return root_page
            self._add_to_parent(level.write(), height + 1)
            height += 1


class ImageWriter:
    """Writes a bbolt database. Buckets must be added in the order of their names."""

    def __init__(self, page_bytes: int = PAGE_BYTES) -> None:
        assert page_bytes <= WRITTEN_PAGE_BYTES_MAX
        self._pages = Pages(page_bytes)
        self._pages.write_empty(FIRST_TREE_PAGE)
        self._root = TreeWriter(self._pages, IS_BUCKET)
        self._name = b""
        self._tree: TreeWriter | None = None
        self.size_bytes = 0
        """The size of the bbolt database. Only valid after `finish`."""

    def begin(self, name: bytes) -> None:
        assert self._tree is None, "call end() for the previous bucket first"
        self._name = name
        self._tree = TreeWriter(self._pages)

    def add(self, pairs: Iterable[Pair]) -> None:
        """Add ascending pairs to the current bucket. Raises ValueError for a key that is out of
        order or too long."""
        assert self._tree is not None, "call begin() first"
        self._tree.add(pairs)

    def end(self) -> None:
        tree = self._tree
        self._tree = None
        assert tree is not None, "call begin() first"
        value = tree.inline_value()
        if value is None:
            value = BUCKET.pack(tree.finish(), 0)
        self._root.add([(self._name, value)])

    def finish(self) -> bytes:
        """Finish the bbolt database. Return its meta pages, which the caller writes at the start of
        the file."""
        root = self._root.finish()
        pages = self._pages
        self.size_bytes = pages.next * pages.page_bytes
        return b"".join(
            encode_meta_page(number, Meta(pages.page_bytes, root, pages.next, txid))
            for number, txid in enumerate(SNAPSHOT_TXIDS)
        )

    @property
    def waiting_bytes(self) -> int:
        return self._pages.waiting_bytes

    def take(self) -> bytes:
        """Return the bbolt pages that were finished since the last call."""
        return self._pages.take()
