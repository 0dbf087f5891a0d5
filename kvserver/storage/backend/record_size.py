"""Estimates how much of the database file a record takes. That can be twice the record's size,
because LMDB doesn't split a record between leaves, and gives a large record whole pages."""

from __future__ import annotations

import math
from mmap import PAGESIZE

from kvserver.storage.backend.checksums import TRAILER_BYTES
from kvserver.storage.backend.pages import HEADER_BYTES, NODE_BYTES, PAGE_NUMBER_BYTES, PAGE_SIZES

PAGE_BYTES = min(PAGESIZE, max(PAGE_SIZES))
ROW_BYTES = NODE_BYTES + 20
"""The size of a row without its value: the node, its offset and the revision key."""


def stored_bytes(record_bytes: int) -> int:
    """Return the share of the file that a record of this size takes, among records of its size."""
    value_bytes = record_bytes + TRAILER_BYTES
    rows_per_page = (PAGE_BYTES - HEADER_BYTES) // (ROW_BYTES + value_bytes)
    if rows_per_page >= 2:
        return math.ceil(PAGE_BYTES / rows_per_page)
    overflow_pages = math.ceil((HEADER_BYTES + value_bytes) / PAGE_BYTES)
    return ROW_BYTES + PAGE_NUMBER_BYTES + overflow_pages * PAGE_BYTES
