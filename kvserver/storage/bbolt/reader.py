"""Reads a bbolt database page by page, and validates every page (spec/bbolt.md §2.1).

Such a database, called an *image*, is the content of a snapshot file. It consists of *buckets*
(tables), each stored as a B+ tree. format.py describes the pages. Labels such as (F15) name the
rules in spec/bbolt.md.

A snapshot may come from an untrusted source, so every number is checked before it is used, and
every error is an `ImageError` that names the page. Pages are read with `pread` instead of `mmap`,
because the process would crash if a mapped file were truncated.

Memory use: one page per level of a tree, and one byte per page to prove that no page is used twice.
The freelist isn't read (spec/bbolt.md §1.3).
"""

from __future__ import annotations

import os
import struct
from bisect import bisect_right
from collections.abc import Callable, Iterator
from operator import itemgetter

from kvserver.limits import IMAGE_PAGE_RUN_BYTES_MAX
from kvserver.storage.backend.api import Pair
from kvserver.storage.bbolt.format import (
    BRANCH,
    BRANCH_ELEMENT,
    BUCKET,
    ELEMENT_BYTES,
    FIRST_TREE_PAGE,
    HEADER,
    HEADER_BYTES,
    IS_BUCKET,
    LEAF,
    META_END,
    PAGE_BYTES_MAX,
    PAGE_BYTES_MIN,
    ImageError,
    Meta,
    decode_meta,
)

Leaf = tuple[list[Pair], list[Pair]]
"""The elements of a leaf page: its keys with their values, and its nested buckets."""
DEPTH_MAX = 32
"""The maximum depth of a tree and of nested buckets. A billion records need four levels."""
BUCKETS_MAX = 1000
"""The maximum number of top-level buckets in a file; etcd has ten. The limit bounds the work for a
malicious file whose buckets all share the same pages."""


class PageMap:
    """Tracks which pages of a bbolt file were read, to detect a page that is used twice (F15)."""

    def __init__(self, high_water: int) -> None:
        """`high_water` is the number of pages in the database."""
        self._used = bytearray(high_water)

    def mark(self, number: int, page_count: int) -> None:
        """Mark `page_count` pages as read, from `number` on. Raises ImageError if one was read
        before."""
        if self._used.find(1, number, number + page_count) >= 0:
            raise ImageError(f"corrupt image, page {number}: the page is used twice")
        self._used[number : number + page_count] = b"\1" * page_count

    def fraction_read(self) -> float:
        """The share of all pages that has been read so far."""
        return self._used.count(1) / len(self._used)


class Image:
    """A bbolt database, open for reading. The caller closes the file descriptor.

    The constructor and all methods, also those of its buckets, raise `ImageError` for damage."""

    def __init__(
        self,
        descriptor: int,
        size_bytes: int,
        pread: Callable[[int, int, int], bytes] = os.pread,
    ) -> None:
        """`size_bytes` is the size of the database without the trailing SHA-256. `pread` works like
        `os.pread`; the simulator passes its own."""
        self._descriptor = descriptor
        self._pread = pread
        self.read_bytes = 0
        """How much of the file has been read, for a progress bar."""
        self.meta = self._newest_meta(size_bytes)
        self.page_bytes = self.meta.page_bytes
        self.size_bytes = self.meta.high_water * self.page_bytes
        if self.size_bytes > size_bytes:
            raise ImageError(
                f"corrupt image: its meta page gives a size of {self.size_bytes} bytes, "
                f"but the file ends after {size_bytes}"
            )
        if not FIRST_TREE_PAGE <= self.meta.root < self.meta.high_water:
            raise ImageError(f"corrupt image: the root page {self.meta.root} is out of range")
        self.root = Bucket(self, b"", self.meta.root, None)

    # -- metas (F5)

    def _newest_meta(self, size_bytes: int) -> Meta:
        """Return the newer of the two meta pages, or the valid one if the other is damaged."""
        metas: list[Meta] = []
        first_error: ImageError | None = None
        try:
            metas.append(decode_meta(self._read(0, min(META_END, size_bytes))))
        except ImageError as error:
            first_error = error
        # The offset of the second meta page is the page size. If the first meta page is damaged,
        # that size is unknown, so try all valid sizes.
        sizes = [metas[0].page_bytes] if metas else _page_sizes()
        for page_bytes in sizes:
            if page_bytes + META_END > size_bytes:
                break
            try:
                meta = decode_meta(self._read(page_bytes, META_END))
            except ImageError:
                continue
            if meta.page_bytes == page_bytes:
                metas.append(meta)
                break
        if not metas:
            raise first_error or ImageError("invalid database")
        return max(metas, key=lambda meta: meta.txid)

    # -- pages

    def _read(self, offset: int, size: int) -> bytes:
        data = self._pread(self._descriptor, size, offset)
        while len(data) < size:  # the kernel gives at most 2 GiB at a time
            more = self._pread(self._descriptor, size - len(data), offset + len(data))
            if not more:
                raise ImageError(f"corrupt image: the file ends at byte {offset + len(data)}")
            data += more
        self.read_bytes += size
        return data

    def page(self, number: int) -> tuple[bytes, int, int, int]:
        """Read a page and check its header. Return (bytes including overflow pages, flags, number
        of elements, number of pages)."""
        high_water = self.meta.high_water
        if not FIRST_TREE_PAGE <= number < high_water:
            raise ImageError(f"corrupt image, page {number}: there is no such page")
        page = self._read(number * self.page_bytes, self.page_bytes)
        page_id, flags, count, overflow = HEADER.unpack_from(page)
        if page_id != number:
            raise ImageError(f"corrupt image, page {number}: its header has the ID {page_id}")
        if flags not in (BRANCH, LEAF):
            raise ImageError(f"corrupt image, page {number}: flags {flags:#x} are invalid")
        run_bytes = (overflow + 1) * self.page_bytes
        if number + overflow >= high_water or run_bytes > IMAGE_PAGE_RUN_BYTES_MAX:
            raise ImageError(f"corrupt image, page {number}: overflow {overflow} is too large")
        if overflow:
            page += self._read((number + 1) * self.page_bytes, overflow * self.page_bytes)
        return page, flags, count, overflow + 1

    def check(self) -> None:
        """Read the whole database. Raises ImageError if a page is invalid or used twice (F15)."""
        used = PageMap(self.meta.high_water)
        for bucket in self.buckets(used):
            bucket.check(used)

    def tables(self, used: PageMap | None = None) -> Iterator[tuple[bytes, Iterator[list[Pair]]]]:
        """Yield each bucket's name and its key-value pairs, one list per leaf page."""
        used = used or PageMap(self.meta.high_water)
        for bucket in self.buckets(used):
            yield bucket.name, bucket.items(used)

    def buckets(self, used: PageMap | None = None) -> list[Bucket]:
        """Return the top-level buckets, sorted by name. `used` records the pages that are read."""
        if any(self.root.items()):
            raise ImageError("corrupt image: its root must contain only buckets")
        top_level = self.root.buckets(used)
        if len(top_level) > BUCKETS_MAX:
            raise ImageError(
                f"corrupt image: it has {len(top_level)} buckets; the limit is {BUCKETS_MAX}"
            )
        return top_level


def _page_sizes() -> Iterator[int]:
    size = PAGE_BYTES_MIN
    while size <= PAGE_BYTES_MAX:
        yield size
        size *= 2


class Bucket:
    """A bucket with key-value pairs and nested buckets. In etcd, only the root has nested
    buckets."""

    def __init__(
        self, image: Image, name: bytes, root: int, inline: bytes | None, depth: int = 0
    ) -> None:
        self.name = name
        self._image = image
        self.root_page = root
        self.inline = inline
        """The leaf page of a small bucket that is stored inside its parent's page (F10)."""
        self._depth = depth

    def items(self, used: PageMap | None = None) -> Iterator[list[Pair]]:
        """Yield the bucket's key-value pairs in ascending order, one list per leaf page."""
        for pairs, _ in self._leaves(used):
            yield pairs

    def descending(self) -> Iterator[Pair]:
        """Yield the bucket's key-value pairs in descending key order."""
        for pairs, _ in self._leaves(backwards=True):
            yield from reversed(pairs)

    def buckets(self, used: PageMap | None = None) -> list[Bucket]:
        """Return the nested buckets, sorted by name."""
        return [
            self._child_bucket(name, value)
            for _, buckets in self._leaves(used)
            for name, value in buckets
        ]

    def _child_bucket(self, name: bytes, value: bytes) -> Bucket:
        if len(value) < BUCKET.size or self._depth == DEPTH_MAX:
            raise ImageError(f"corrupt image: bucket {name[:64]!r} is cut off or nested too deep")
        root, _ = BUCKET.unpack_from(value)
        inline = None if root else value[BUCKET.size :]
        return Bucket(self._image, name, root, inline, self._depth + 1)

    def check(self, used: PageMap) -> None:
        for bucket in self.buckets(used):
            bucket.check(used)

    def pages(self) -> Iterator[tuple[int, int, int]]:
        """Yield (flags, length in pages, depth) for each node of the bucket's B+ tree."""
        if self.inline is None:
            for leaf, page_count, depth in self._walk(None, backwards=False):
                yield BRANCH if leaf is None else LEAF, page_count, depth + 1

    def get(self, key: bytes) -> bytes | None:
        """Return the value of `key`, or None if the bucket doesn't contain the key."""
        pairs, _ = self._leaf_of(key)
        return dict(pairs).get(key)

    def _leaf_of(self, key: bytes) -> Leaf:
        if self.inline is not None:
            return _inline_elements(self.name, self.inline)
        number = self.root_page
        low = b""
        high = None
        for _ in range(DEPTH_MAX + 1):
            page, flags, count, _page_count = self._image.page(number)
            where = f"page {number}"
            if flags == LEAF:
                return leaf_elements(page, count, where, low, high)
            children = branch_elements(page, count, where, low, high)
            position = bisect_right(children, key, key=itemgetter(0)) - 1
            if position < 0:
                return [], []
            if position + 1 < len(children):
                high = children[position + 1][0]
            low, number = children[position]
        raise ImageError(f"corrupt image, page {number}: the tree is too deep")

    # -- the tree

    def _leaves(self, used: PageMap | None = None, *, backwards: bool = False) -> Iterator[Leaf]:
        """Yield the elements of each leaf in key order. `backwards` starts with the last leaf."""
        if self.inline is not None:
            yield _inline_elements(self.name, self.inline)
            return
        for leaf, _, _ in self._walk(used, backwards):
            if leaf is not None:
                yield leaf

    def _walk(
        self, used: PageMap | None, backwards: bool
    ) -> Iterator[tuple[Leaf | None, int, int]]:
        """Yield (elements, length in pages, depth) for each node of the bucket's B+ tree. A branch
        has None as elements. `used` detects cycles by rejecting a page that is read twice."""
        image = self._image
        used = used or PageMap(image.meta.high_water)
        # Each item is (page number, low, high, depth). The page's keys must be in [low, high).
        waiting: list[tuple[int, bytes, bytes | None, int]] = [(self.root_page, b"", None, 0)]
        while waiting:
            number, low, high, depth = waiting.pop()
            page, flags, count, page_count = image.page(number)
            used.mark(number, page_count)
            where = f"page {number}"
            if flags == LEAF:
                yield leaf_elements(page, count, where, low, high), page_count, depth
                continue
            yield None, page_count, depth
            if depth == DEPTH_MAX:
                raise ImageError(f"corrupt image, {where}: the tree is too deep")
            children = branch_elements(page, count, where, low, high)
            bounds = [key for key, _ in children[1:]] + [high]
            child_items = [
                (child, key, bound, depth + 1)
                for (key, child), bound in zip(children, bounds, strict=True)
            ]
            waiting += child_items if backwards else reversed(child_items)


def _inline_elements(name: bytes, page: bytes) -> Leaf:
    where = f"inline bucket {name[:64]!r}"
    if len(page) < HEADER_BYTES:
        raise ImageError(f"corrupt image, {where}: its header is cut off")
    _, flags, count, overflow = HEADER.unpack_from(page)
    if flags != LEAF or overflow:
        raise ImageError(f"corrupt image, {where}: it must be a single leaf page")
    return leaf_elements(page, count, where, b"", None)


def leaf_elements(page: bytes, count: int, where: str, low: bytes, high: bytes | None) -> Leaf:
    """Parse the `count` elements of a leaf page, whose keys must be in [low, high). Raises
    `ImageError` for an invalid or misplaced element. `where` names the page in that error."""
    data_at = HEADER_BYTES + count * ELEMENT_BYTES
    if data_at > len(page):
        raise ImageError(f"corrupt image, {where}: invalid element count {count}")
    # For speed, unpack all elements in one call. Each element consists of four numbers.
    numbers: tuple[int, ...] = struct.unpack_from(f"<{4 * count}I", page, HEADER_BYTES)
    keys: list[bytes] = []
    pairs: list[Pair] = []
    buckets: list[Pair] = []
    for number in range(count):
        at = 4 * number
        flags = numbers[at]
        key_offset = numbers[at + 1]
        key_bytes = numbers[at + 2]
        value_bytes = numbers[at + 3]
        start = HEADER_BYTES + number * ELEMENT_BYTES + key_offset
        key_end = start + key_bytes
        value_end = key_end + value_bytes
        if start < data_at or value_end > len(page):
            raise ImageError(f"corrupt image, {where}: a key or value is out of bounds of its page")
        key = page[start:key_end]
        keys.append(key)
        elements = buckets if flags & IS_BUCKET else pairs
        elements.append((key, page[key_end:value_end]))
        # Elements must not overlap. Otherwise thousands of them could each return a copy of one
        # very long value, and fill the memory.
        data_at = value_end
    _check_order(keys, where, low, high)
    return pairs, buckets


def branch_elements(
    page: bytes, count: int, where: str, low: bytes, high: bytes | None
) -> list[tuple[bytes, int]]:
    """Parse a branch page into (key, child page) pairs. The keys must be in [low, high). Raises
    `ImageError` for an invalid or misplaced element. `where` names the page in that error."""
    data_at = HEADER_BYTES + count * ELEMENT_BYTES
    if not count or data_at > len(page):
        raise ImageError(f"corrupt image, {where}: invalid element count {count}")
    elements = BRANCH_ELEMENT.iter_unpack(page[HEADER_BYTES:data_at])
    children: list[tuple[bytes, int]] = []
    at = HEADER_BYTES
    for position, key_bytes, child in elements:
        start = at + position
        if start < data_at or start + key_bytes > len(page):
            raise ImageError(f"corrupt image, {where}: a key or value is out of bounds of its page")
        children.append((page[start : start + key_bytes], child))
        data_at = start + key_bytes
        at += ELEMENT_BYTES
    _check_order([key for key, _ in children], where, low, high)
    return children


def _check_order(keys: list[bytes], where: str, low: bytes, high: bytes | None) -> None:
    """Check that keys are not empty, ascend strictly and are within the bounds of the parent page
    (F12, F13)."""
    if not keys:
        return
    last = keys[0]
    is_ordered = bool(last) and last >= low
    for key in keys[1:]:
        is_ordered = is_ordered and key > last
        last = key
    if not is_ordered or (high is not None and last >= high):
        raise ImageError(f"corrupt image, {where}: its keys are out of order")
