"""The bbolt file format, version 2: definitions that the reader and the writer share
(spec/bbolt.md §1). Labels such as (F4) name the rules in that document.

All integers are little-endian. Page n starts at byte n * page size. Each page has a header (id,
flags, count, overflow). `overflow` is the number of following pages that belong to this page.
Pages 0 and 1 are meta pages. A reader uses the valid meta page with the higher transaction ID.

A *bucket* is bbolt's name for a table, and is stored as a B+ tree. A tree consists of branch pages
and leaf pages. A branch element holds a child's first key and page number. A leaf element holds
flags, a key and a value. If the bucket flag is set, the value is a bucket's header. A small bucket
is *inline*: its only leaf page follows that header.
"""

from __future__ import annotations

from struct import Struct
from typing import Final, NamedTuple

from kvserver.errors import KeydeckError

PAGE_BYTES: Final = 4096
"""The page size of the bbolt files that Keydeck writes. etcd may use larger pages (F1)."""
PAGE_BYTES_MIN: Final = 1024
PAGE_BYTES_MAX: Final = 16 * 1024 * 1024

BRANCH: Final = 0x01
LEAF: Final = 0x02
META: Final = 0x04

HEADER: Final = Struct("<QHHI")
"""A page header: id, flags, count, overflow (F2)."""
BRANCH_ELEMENT: Final = Struct("<IIQ")
"""The layout of an element of a bbolt branch page: key offset, key size, child page (F8)."""
LEAF_ELEMENT: Final = Struct("<IIII")
"""The layout of an element of a bbolt leaf page: flags, the key's offset from the element, key
size, value size (F9)."""
BUCKET: Final = Struct("<QQ")
"""The layout of a bbolt bucket header: root page number and sequence. If the root is 0, the
bucket's only page follows the header (F10)."""
META_BODY: Final = Struct("<IIIIQQQQQ")
"""The body of a meta page: magic, version, page size, flags, root, sequence, freelist, high water,
txid (F4)."""
CHECKSUM: Final = Struct("<Q")

HEADER_BYTES: Final = HEADER.size
ELEMENT_BYTES: Final = LEAF_ELEMENT.size
assert HEADER_BYTES == 16 and ELEMENT_BYTES == BRANCH_ELEMENT.size == BUCKET.size == 16
META_END: Final = HEADER_BYTES + META_BODY.size + CHECKSUM.size

IS_BUCKET: Final = 0x01
MAGIC: Final = 0xED0CDAED
MAGIC_BIG_ENDIAN: Final = 0xEDDA0CED
VERSION: Final = 2
NO_FREELIST: Final = 0xFFFF_FFFF_FFFF_FFFF
FIRST_TREE_PAGE: Final = 2
ELEMENTS_MAX: Final = 0xFFFE
KEY_BYTES_MAX: Final = 32768
SNAPSHOT_TXIDS: Final = (2, 1)
"""The transaction IDs that are written into a snapshot's two meta pages. Page 0 gets the higher ID
(F6)."""


class ImageError(KeydeckError):
    """A bbolt database or snapshot file is invalid. The message names the invalid part."""


class Meta(NamedTuple):
    """The content of a bbolt meta page. A bbolt file starts with two such pages."""

    page_bytes: int
    root: int
    high_water: int
    """The number of pages in the database. The file may be longer."""
    txid: int
    freelist: int = NO_FREELIST


def fnv1a(data: bytes) -> int:
    """Return the 64-bit FNV-1a hash."""
    value = 0xCBF29CE484222325
    for byte in data:
        value = ((value ^ byte) * 0x100000001B3) & 0xFFFF_FFFF_FFFF_FFFF
    return value


def encode_meta_page(number: int, meta: Meta) -> bytes:
    body = META_BODY.pack(
        MAGIC,
        VERSION,
        meta.page_bytes,
        0,
        meta.root,
        0,
        meta.freelist,
        meta.high_water,
        meta.txid,
    )
    head = HEADER.pack(number, META, 0, 0)
    return (head + body + CHECKSUM.pack(fnv1a(body))).ljust(meta.page_bytes, b"\0")


def decode_meta(page: bytes) -> Meta:
    """Decode a bbolt meta page. Raises ImageError with bbolt's message if it is invalid (F5)."""
    if len(page) < META_END:
        raise ImageError("invalid database: too short")
    body = page[HEADER_BYTES : HEADER_BYTES + META_BODY.size]
    magic, version, page_bytes, _, root, _, freelist, high_water, txid = META_BODY.unpack(body)
    if magic == MAGIC_BIG_ENDIAN:
        raise ImageError("invalid database: written by a big-endian machine")
    if magic != MAGIC:
        raise ImageError("invalid database")
    if version != VERSION:
        raise ImageError(f"version mismatch: {version}")
    if CHECKSUM.unpack_from(page, META_END - CHECKSUM.size)[0] != fnv1a(body):
        raise ImageError("checksum error")
    is_power_of_two = (page_bytes & (page_bytes - 1)) == 0
    if not is_power_of_two or not PAGE_BYTES_MIN <= page_bytes <= PAGE_BYTES_MAX:
        raise ImageError(f"invalid database: unsupported page size {page_bytes}")
    return Meta(page_bytes, root, high_water, txid, freelist)
