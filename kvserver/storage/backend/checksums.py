"""The checksums of the database, which reveal changed, lost and outdated rows.

LMDB has no checksums, so a flipped bit would reach clients as a valid value. To prevent this, every
value in every table is stored with a trailer:

    value | number (6 bytes) | CRC-32C (4 bytes), both little-endian

The CRC covers the table's name, the key, the value and the number. The records of the key table are
numbered in the order in which they were appended; other rows have the number 0.

A CRC per row isn't enough: if the disk loses a write, the page keeps older rows whose CRCs are
correct. Two more checks reveal this:

- A read of a whole table compares the rows with the `Totals`, which every transaction stores: each
  table's number of rows and the sum of their CRCs.
- A read of a part of the key table checks that no record number is missing.

Tables are read in *pieces*, which are lists of consecutive rows.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from operator import itemgetter
from typing import Final

from google_crc32c import extend as extend_crc

from kvserver.errors import DamagedDatabase
from kvserver.storage.backend.api import Pair
from kvserver.storage.backend.tables import KEY, TABLES

TOTALS: Final = b"totals"
"""The key of the `Totals` in LMDB's main table."""
NUMBER_BYTES: Final = 6
CRC_BYTES: Final = 4
TRAILER_BYTES: Final = NUMBER_BYTES + CRC_BYTES
JOINED_BYTES_MAX: Final = 2000
"""Rows up to this size are verified together: copying them costs less than a call for each."""
_WITHOUT_TRAILER: Final = itemgetter(slice(-TRAILER_BYTES))


def damaged(reason: str) -> DamagedDatabase:
    return DamagedDatabase(f"the database is damaged: {reason}")


class Checksum:
    """Adds checksums to the rows of one table, and verifies them.

    The CRC starts from a special seed: after an intact row (key, value and trailer), the CRC equals
    the seed again. So one CRC call can verify any number of concatenated rows."""

    def __init__(self, table: str) -> None:
        self._table = table
        self._mask: int = extend_crc(0, table.encode())
        self._seed: int = extend_crc(0, self._mask.to_bytes(CRC_BYTES, "little"))

    def seal(self, key: bytes, value: bytes, number: int = 0) -> bytes:
        """Return `value` followed by its trailer, which holds the record number and the CRC."""
        digits = number.to_bytes(NUMBER_BYTES, "little")
        crc: int = extend_crc(extend_crc(extend_crc(self._seed, key), value), digits)
        return value + (digits + (crc ^ self._mask).to_bytes(CRC_BYTES, "little"))

    def is_intact(self, key: bytes, stored: bytes) -> bool:
        crc: int = extend_crc(extend_crc(self._seed, key), stored)
        return crc == self._seed

    def value(self, key: bytes, stored: bytes) -> bytes:
        """Verify a stored value's checksum, and return the value without its trailer. Raises
        `DamagedDatabase` if the checksum is wrong."""
        if extend_crc(extend_crc(self._seed, key), stored) != self._seed:  # hot: every get
            raise damaged(f"row {key[:32].hex()} of table {self._table} has a wrong checksum")
        return stored[:-TRAILER_BYTES]

    def values(self, keys: Sequence[bytes], stored: list[bytes]) -> list[bytes]:
        """Verify the checksums of stored values, and return the values without their trailers.
        Raises `DamagedDatabase` if a checksum is wrong."""
        if stored and len(stored[0]) <= JOINED_BYTES_MAX:
            parts = stored * 2  # becomes [key, value, key, value, ...]
            parts[::2] = keys
            parts[1::2] = stored
            if extend_crc(self._seed, b"".join(parts)) == self._seed:
                return list(map(_WITHOUT_TRAILER, stored))
        return [self.value(keys[at], row) for at, row in enumerate(stored)]

    def pairs(self, stored: list[Pair], after: bytes) -> list[Pair]:
        """Return stored rows without their trailers. Raises `DamagedDatabase` if a checksum is
        wrong, or if the keys aren't ascending and above the key `after`."""
        # Hot path: every scan and hash. The rows are verified as one flat list.
        parts: list[bytes] = []
        pairs: list[Pair] = []
        is_ordered = True
        for key, row in stored:
            is_ordered = is_ordered and key > after
            after = key
            parts.append(key)
            parts.append(row)
            pairs.append((key, row[:-TRAILER_BYTES]))
        is_small = bool(stored) and len(parts[1]) <= JOINED_BYTES_MAX
        if not is_small or extend_crc(self._seed, b"".join(parts)) != self._seed:
            for key, row in stored:
                if not self.is_intact(key, row):
                    self.value(key, row)  # raises the error
        if not is_ordered:
            raise damaged(f"the rows of table {self._table} are out of order")
        return pairs


CHECKSUMS: Final = {table: Checksum(table) for table in TABLES}
_TOTALS_CHECKSUM: Final = Checksum("")


def number_of(stored: bytes) -> int:
    """Return the record number in the trailer of a stored value."""
    return int.from_bytes(stored[-TRAILER_BYTES:-CRC_BYTES], "little")


def crc_of(stored: bytes) -> int:
    """Return the CRC in the trailer of a stored value."""
    return stored[-4] | stored[-3] << 8 | stored[-2] << 16 | stored[-1] << 24


@dataclass
class Tally:
    """A number of rows, and the sum of their CRCs (`digest`)."""

    rows: int = 0
    digest: int = 0

    def add(self, rows: int, digest: int) -> None:
        self.rows += rows
        self.digest += digest

    def add_rows(self, stored: list[Pair]) -> None:
        digest = 0
        for _, row in stored:
            digest += crc_of(row)
        self.add(len(stored), digest)

    def expect(self, written: Tally, table: str) -> None:
        """Raise `DamagedDatabase` if this tally differs from the tally of the `written` rows."""
        if self.rows != written.rows:
            raise damaged(f"table {table} has {self.rows} rows instead of {written.rows}")
        if self.digest != written.digest:
            raise damaged(
                f"table {table} has outdated rows: their checksums don't add up to the stored total"
            )


@dataclass
class Totals:
    """A summary of the rows that a database must contain. Threads share this object, so a flush
    changes a copy."""

    tables: dict[str, Tally]
    appended: int = 0
    """The number of the last record that was appended to the key table."""
    removed: int = 0
    """The highest number of a record that a compaction has removed. All records with a higher
    number must still exist."""

    def copy(self) -> Totals:
        tables = {name: Tally(tally.rows, tally.digest) for name, tally in self.tables.items()}
        return Totals(tables, self.appended, self.removed)

    def encode(self) -> bytes:
        tables = {name: (tally.rows, tally.digest) for name, tally in self.tables.items()}
        text = json.dumps([tables, self.appended, self.removed], separators=(",", ":"))
        return _TOTALS_CHECKSUM.seal(TOTALS, text.encode())


def empty_totals() -> Totals:
    return Totals({table: Tally() for table in TABLES})


def decode_totals(stored: bytes) -> Totals:
    """Decode the result of `Totals.encode`. Raises `DamagedDatabase` if its checksum is wrong."""
    if not _TOTALS_CHECKSUM.is_intact(TOTALS, stored):
        raise damaged("the record with the tables' row counts has a wrong checksum")
    tables, appended, removed = json.loads(stored[:-TRAILER_BYTES])
    return Totals({name: Tally(*tally) for name, tally in tables.items()}, appended, removed)


def checked_table(pieces: Iterable[list[Pair]], table: str, totals: Totals) -> Iterator[list[Pair]]:
    """Verify all stored rows of a table, and yield them without their trailers. Raises
    `DamagedDatabase` if a row is damaged, lost or outdated. Lost and outdated rows are detected
    only after the last piece."""
    tally = Tally()
    after = b""
    for piece in pieces:
        rows = CHECKSUMS[table].pairs(piece, after)
        tally.add_rows(piece)
        after = piece[-1][0]
        yield rows
    tally.expect(totals.tables[table], table)


def checked_records(
    pieces: Iterable[list[Pair]], before: Pair | None, totals: Totals
) -> Iterator[list[Pair]]:
    """Verify the stored records that follow the record `before` (None: all records), and yield them
    without their trailers. Raises `DamagedDatabase` if a record is damaged, or if a record that is
    newer than the last compaction is missing."""
    after = b""
    number = totals.removed
    if before is not None:
        after, stored_before = before
        CHECKSUMS[KEY].value(after, stored_before)  # raises if the record is damaged
        number = max(number, number_of(stored_before))
    for piece in pieces:
        records = CHECKSUMS[KEY].pairs(piece, after)
        last_key, last_stored = piece[-1]
        last_number = number_of(last_stored)
        if last_number > number:
            if not _has_numbers(piece, number + 1, last_number):
                raise damaged(f"records after {after.hex()} are missing")
            number = last_number
        after = last_key
        yield records
    if number != totals.appended:
        raise damaged(f"the records after {after.hex()} are missing")


def _has_numbers(piece: list[Pair], first_number: int, last_number: int) -> bool:
    """Whether `piece`, which ends with `last_number`, has every record from `first_number` on."""
    count = last_number - first_number + 1
    if count > len(piece):
        return False
    _, stored = piece[-count]
    return number_of(stored) == first_number
