"""Records of a flush that takes several LMDB transactions and has not committed the last one.

The WAL's syncs queue behind a commit, for 15 ms if it has the tombstones of 200,000 keys. Such a
flush therefore commits its records in parts. The first part stores its first revision key as a
marker. The last transaction writes all other changes and the marks, and deletes the marker.

Invariant: while the marker exists, records from that key on are not part of the database. Readers
leave them out, and opening the file for writing deletes them; the WAL still has their entries.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import takewhile
from typing import Final

import lmdb

from kvserver.storage.backend.api import Pair

MARKER: Final = b"partialFlush"
"""A key of LMDB's main database, so that it is in no table, hash or backup."""


def records_before(marker: bytes | None, records: Iterator[Pair]) -> Iterator[Pair]:
    """The ascending `records` without those of a partial flush."""
    return records if marker is None else takewhile(lambda pair: pair[0] < marker, records)


def roll_back(txn: lmdb.Transaction[bytes], records: lmdb.Cursor[bytes]) -> None:
    """Delete the marker and its records, if any. `txn` writes to the main database."""
    marker = txn.pop(MARKER)
    while marker is not None and records.last() and records.key() >= marker:
        records.delete()
