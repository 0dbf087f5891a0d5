"""Reads the pages of an LMDB file without LMDB, and checks their structure.

LMDB doesn't validate its file, so a damaged page can crash the process. This reader uses `pread`
and checks every offset. Unlike `lmdb.verify`, it yields the rows, checks the keys of branch pages
against their children, and can continue after damage.

The layout is that of LMDB 0.9 on 64-bit machines. Its terms are:

- *Meta pages* (0 and 1) describe the last two transactions. Each names two B+ trees: the list of
  free pages, and the *main table*, which holds the roots of all other tables.
- A *node* is an entry of a page: a row in a *leaf* page, or a link to a child in a *branch* page.
- *Overflow pages* hold a value that is too large for its leaf.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from itertools import chain
from operator import lt
from struct import Struct, unpack_from
from typing import Final, NamedTuple

from kvserver.errors import DamagedDatabase
from kvserver.platform.system import BAD_SECTOR
from kvserver.storage.backend.api import Pair
from kvserver.storage.backend.checksums import damaged

MAGIC: Final = 0xBEEFC0DE
META_PAGES: Final = 2
HEADER_BYTES: Final = 16
NODE_BYTES: Final = 8
PAGE_NUMBER_BYTES: Final = 8
PAGE_SIZES: Final = (4096, 8192, 16384, 32768)
UNWRITTEN_PAGES_MAX: Final = 1 << 24
"""The maximum number of pages that may be missing at the end of a valid file. LMDB doesn't write
pages that a transaction has allocated and freed again."""
DEPTH_MAX: Final = 32
PIECE_BYTES: Final = 4 << 20
"""A leaf is read in pieces of about this size, because it can have a hundred large values."""
NO_PAGE: Final = (1 << 64) - 1
# Flags of pages.
BRANCH: Final = 1
LEAF: Final = 2
OVERFLOW: Final = 4
META: Final = 8
# Flags of nodes.
LARGE_VALUE: Final = 1
TABLE: Final = 2
# Flags of trees.
INTEGER_KEYS: Final = 8
TREE_FLAGS: Final = 0x7E

_HEADER: Final = Struct("=Q2xHHH")  # page number, flags, start and end of the free space
_OVERFLOW_HEADER: Final = Struct("=Q2xHI")  # page number, flags, pages
_NODE: Final = Struct("=IHH")  # size of the value or a child's page number, flags, size of the key
_META: Final = Struct("=Q2xH4xII16x48s48sQQ")
TREE: Final = Struct("=IHHQQQQQ")


class Tree(NamedTuple):
    """LMDB's description of a B+ tree."""

    page_bytes: int
    """The file's page size. LMDB stores it only in the tree of the free list."""
    flags: int
    depth: int
    branch_pages: int
    leaf_pages: int
    overflow_pages: int
    rows: int
    root: int


class Meta(NamedTuple):
    """The content of a meta page."""

    transaction: int
    last_page: int
    free: Tree
    main: Tree


def read_meta(descriptor: int, number: int) -> Meta | None:
    """Return meta page 0 or 1, or None if it is invalid."""
    for size in PAGE_SIZES:
        data = _read(descriptor, _META.size, number * size).ljust(_META.size, b"\0")
        page_id, flags, magic, version, free, main, last_page, transaction = _META.unpack(data)
        meta = Meta(transaction, last_page, Tree(*TREE.unpack(free)), Tree(*TREE.unpack(main)))
        has_valid_header = page_id == number and flags == META and magic == MAGIC and version == 1
        if has_valid_header and meta.free.page_bytes == size:
            pages_max = os.fstat(descriptor).st_size // size + UNWRITTEN_PAGES_MAX
            return meta if 0 < last_page < pages_max else None
    return None


def newest_meta(descriptor: int) -> Meta:
    """Return the newer of the file's two meta pages. Raises `DamagedDatabase` if either page is
    invalid."""
    even = read_meta(descriptor, 0)
    odd = read_meta(descriptor, 1)
    if even is None or odd is None:
        raise DamagedDatabase("the file is damaged or isn't a Keydeck database")
    # LMDB writes transactions with even numbers to page 0, and the others to page 1.
    are_consecutive = abs(even.transaction - odd.transaction) == 1 and not even.transaction % 2
    is_new_file = even.transaction == 0 and odd.transaction == 0
    if not are_consecutive and not is_new_file:
        raise damaged("its two meta pages don't belong together")
    return odd if odd.transaction > even.transaction else even


def _read(descriptor: int, size: int, offset: int) -> bytes:
    """Read from the file. An unreadable sector gives no bytes, like the end of the file."""
    try:
        return os.pread(descriptor, size, offset)
    except OSError as error:
        if error.errno not in BAD_SECTOR:
            raise
        return b""


class Pages:
    """Reads the B+ trees of one LMDB transaction. Read each tree only once, because a page that is
    visited twice counts as damage.

    Damage raises `DamagedDatabase`. With `skips_damage`, the damage is described in `problems`
    instead, and reading continues."""

    def __init__(self, descriptor: int, meta: Meta, *, skips_damage: bool = False) -> None:
        self.meta = meta
        self.problems: list[str] = []
        self._descriptor = descriptor
        self._skips_damage = skips_damage
        self._page_bytes = meta.free.page_bytes
        self._is_seen = bytearray(meta.last_page + 1)
        for number in range(META_PAGES):
            self._is_seen[number] = 1
        self._seen_count = 0
        self._tree = meta.main

    def leaves(self, tree: Tree) -> Iterator[list[Pair]]:
        """Yield the rows of a tree, at most a page at a time."""
        self._tree = tree
        seen_before = self._seen_count
        rows = 0
        if tree is self.meta.free:
            has_valid_flags = (tree.flags & TREE_FLAGS) == INTEGER_KEYS
        else:
            has_valid_flags = tree.flags == 0
        if not has_valid_flags or tree.depth > DEPTH_MAX:
            self._report("a tree has invalid flags or is too deep")
        if tree.root != NO_PAGE or tree.depth:
            for leaf in self._walk(tree.root, min(tree.depth, DEPTH_MAX), b"", None):
                rows += len(leaf)
                yield leaf
        pages = tree.branch_pages + tree.leaf_pages + tree.overflow_pages
        if rows != tree.rows or self._seen_count - seen_before != pages:
            self._report(f"the tree at page {tree.root} has the wrong number of rows or pages")

    def check_free_list(self) -> None:
        """Check that no page is both free and in use. Call this after reading all other trees."""
        for _, value in list(chain(*self.leaves(self.meta.free))):
            # Each value is a count, followed by that many page numbers in descending order.
            words = unpack_from(f"={len(value) // 8}Q", value)
            pages = words[1:]
            has_valid_length = len(value) % 8 == 0 and len(words) > 0 and words[0] == len(pages)
            is_descending = all(map(lt, pages[1:], pages))
            if not has_valid_length or not is_descending:
                self._report("the free list is invalid")
            for page in pages:
                self._mark_seen(page, 1)
        if not self._is_seen[-1]:
            self._report("the last page is neither used nor free")

    def orphans(self) -> Iterator[list[Pair]]:
        """Yield the rows of leaves that are in use, but weren't reached because a branch above
        them is damaged. Requires `skips_damage`; call this after `check_free_list`."""
        for number in range(META_PAGES, self.meta.last_page + 1):
            if not self._is_seen[number]:
                yield from self._walk(number, 1, b"", None)

    def _report(self, problem: str) -> None:
        if not self._skips_damage:
            raise damaged(problem)
        self.problems.append(problem)

    def _mark_seen(self, first: int, count: int) -> bool:
        """Mark pages as seen. Return False if they don't exist or were seen before."""
        if first + count > len(self._is_seen) or any(self._is_seen[first : first + count]):
            self._report(f"page {first} is used twice or doesn't exist")
            return False
        self._is_seen[first : first + count] = b"\1" * count
        self._seen_count += count
        return True

    def _walk(
        self, number: int, depth: int, low: bytes, high: bytes | None
    ) -> Iterator[list[Pair]]:
        """Yield the leaves of the subtree at page `number`. Their keys must be in [low, high)."""
        large: dict[int, int] = {}
        nodes = self._read_nodes(number, BRANCH if depth > 1 else LEAF, large)
        keys = [key for key, _ in nodes]
        if self._tree is self.meta.free and sys.byteorder == "little":
            keys = [key[::-1] for key in keys]  # so that integer keys sort as bytes
        if not keys:
            return
        if depth > 1:
            keys[0] = low  # LMDB ignores the first key of a branch
        is_inside = low <= keys[0] and (high is None or keys[-1] < high)
        if not is_inside or not all(map(lt, keys, keys[1:])):
            self._report(f"the keys of page {number} are out of order")
        if depth <= 1:
            if large:
                yield from self._with_large_values(nodes, large)
            else:
                yield nodes
            return
        for at, node in enumerate(nodes):
            _, child_page = node
            end = keys[at + 1] if at + 1 < len(keys) else high
            yield from self._walk(int.from_bytes(child_page), depth - 1, keys[at], end)

    def _with_large_values(self, nodes: list[Pair], large: dict[int, int]) -> Iterator[list[Pair]]:
        """Yield the rows of a leaf in pieces, with the values of its overflow pages."""
        piece: list[Pair] = []
        piece_bytes = 0
        for at, node in enumerate(nodes):
            if piece_bytes >= PIECE_BYTES:
                yield piece
                piece = []
                piece_bytes = 0
            key, value = node
            if at in large:
                value = self._read_large_value(value, large[at])
            piece.append((key, value))
            piece_bytes += len(value)
        yield piece

    def _read_nodes(self, number: int, kind: int, large: dict[int, int]) -> list[Pair]:
        """Return the keys and values of a leaf, or the keys and page numbers of a branch. A large
        value is returned as its page number, and `large` maps its position to its size."""
        size = self._page_bytes
        page = b""
        if number < len(self._is_seen):
            page = _read(self._descriptor, size, number * size)
        page_id, flags, free_start, free_end = _HEADER.unpack_from(page.ljust(HEADER_BYTES, b"\0"))
        has_valid_bounds = HEADER_BYTES < free_start <= free_end <= size and free_start % 2 == 0
        if len(page) != size or not has_valid_bounds or page_id != number or flags != kind:
            self._report(f"page {number} is missing or invalid")
            return []
        if not self._mark_seen(number, 1):
            return []
        offsets = unpack_from(f"={(free_start - HEADER_BYTES) // 2}H", page, HEADER_BYTES)
        nodes: list[Pair] = []
        used_bytes = 0
        for offset in offsets:
            used_bytes += self._add_node(page, offset, kind, nodes, large)
        if len(nodes) != len(offsets) or used_bytes != size - free_end or min(offsets) != free_end:
            self._report(f"page {number} has invalid rows")
        return nodes

    def _add_node(
        self, page: bytes, offset: int, kind: int, nodes: list[Pair], large: dict[int, int]
    ) -> int:
        """Add the node at `offset` to `nodes` if it is valid. Return its size in the page."""
        start = offset + NODE_BYTES
        if start > len(page):
            return 0
        fields: tuple[int, int, int] = _NODE.unpack_from(page, offset)
        size, flags, key_bytes = fields
        key_end = start + key_bytes
        if kind == BRANCH:
            end = key_end
        elif flags == LARGE_VALUE:
            end = key_end + PAGE_NUMBER_BYTES
        else:
            end = key_end + size
        if end > len(page):
            return 0
        key = page[start:key_end]
        if kind == BRANCH:
            # In a branch node, these two fields hold the high and low bits of the child's page
            # number.
            child_page = flags << 32 | size
            nodes.append((key, child_page.to_bytes(PAGE_NUMBER_BYTES, "big")))
        elif flags == LARGE_VALUE:
            large[len(nodes)] = size
            nodes.append((key, page[key_end:end]))
        else:
            is_table = self._tree is self.meta.main and size == TREE.size
            expected_flags = TABLE if is_table else 0
            if flags == expected_flags:
                nodes.append((key, page[key_end:end]))
        node_bytes = end - offset
        return node_bytes + node_bytes % 2  # nodes are padded to an even size

    def _read_large_value(self, reference: bytes, size: int) -> bytes:
        number = int.from_bytes(reference, sys.byteorder)
        page_bytes = self._page_bytes
        data = b""
        if number * page_bytes + size < len(self._is_seen) * page_bytes:
            data = _read(self._descriptor, HEADER_BYTES + size, number * page_bytes)
        page_id, flags, count = _OVERFLOW_HEADER.unpack_from(data.ljust(HEADER_BYTES, b"\0"))
        is_whole = HEADER_BYTES + size == len(data) <= count * page_bytes
        if is_whole and page_id == number and flags == OVERFLOW:
            self._mark_seen(number, count)
        else:
            self._report(f"page {number} is missing or invalid")
        return data[HEADER_BYTES:]
