"""Reads the intact rows of a damaged database file, and reports where rows were lost.

A row is intact if its checksum is valid. `read_intact_rows` recovers as many rows as possible into
memory, for `kvutl salvage`. `scan_table` streams one table, for a member that repairs itself.
`UndamagedRows` streams a file that has no damage.

The records of the key table are numbered in the order in which they were written (checksums.py), so
a gap can reveal a loss. `Totals.removed` is the highest number that a compaction has removed. It
divides the records into two kinds:

- *Recent* records have a number above `Totals.removed`. No compaction has removed any of them, so a
  gap is a loss: if record 10 follows record 7, two records were lost between them.
- *Old* records have a number up to `Totals.removed`. Compactions leave gaps among them, so counting
  them shows that a record was lost, but not where.
"""

from __future__ import annotations

from collections.abc import Generator, Iterator
from contextlib import suppress
from itertools import chain
from typing import Final

from kvserver.errors import DamagedDatabase
from kvserver.storage.backend.api import Pair
from kvserver.storage.backend.check import check_pages, open_pages, read_catalog
from kvserver.storage.backend.checksums import (
    CHECKSUMS,
    TRAILER_BYTES,
    Tally,
    Totals,
    checked_table,
    number_of,
)
from kvserver.storage.backend.pages import Meta, Pages, Tree, newest_meta, read_meta
from kvserver.storage.backend.tables import KEY, TABLES

ANYWHERE: Final[Pair] = (b"", b"")
"""The marker that `scan_table` yields for damage at an unknown position. Even the records that were
already yielded may be incomplete."""


class UndamagedRows:
    """The rows of an open database file without damage. They are read when they are needed."""

    def __init__(self, descriptor: int) -> None:
        """Check the whole file. Raises `DamagedDatabase` if it has damage or no tables."""
        self._descriptor = descriptor
        self._meta = newest_meta(descriptor)
        self._catalog = check_pages(Pages(descriptor, self._meta))
        if not self._catalog.trees:
            raise DamagedDatabase("the database has no tables")
        self.size_bytes = _in_use_bytes(self._meta, self._catalog.trees)

    def items(self, table: str) -> Iterator[Pair]:
        """Yield a table's rows in ascending order. Raises `DamagedDatabase` if they changed."""
        leaves = Pages(self._descriptor, self._meta).leaves(self._catalog.trees[table])
        return chain.from_iterable(checked_table(leaves, table, self._catalog.totals))


def _in_use_bytes(meta: Meta, trees: dict[str, Tree]) -> int:
    counts = [tree.branch_pages + tree.leaf_pages + tree.overflow_pages for tree in trees.values()]
    return min(sum(counts), meta.last_page) * meta.free.page_bytes


class IntactRows:
    """The intact rows of all tables, as of one LMDB transaction. They are held in memory."""

    def __init__(self, pages: Pages, trees: dict[str, Tree], totals: Totals) -> None:
        self.totals = totals
        self.size_bytes = _in_use_bytes(pages.meta, trees)
        self.unreadable: list[tuple[str, bytes, bytes]] = []
        """The rows with a wrong checksum, as (table, key, value). Any part of them may be wrong."""
        self._stored: dict[str, dict[bytes, bytes]] = {table: {} for table in TABLES}
        for table, tree in trees.items():
            for key, stored in chain.from_iterable(pages.leaves(tree)):
                if CHECKSUMS[table].is_intact(key, stored):
                    self._add(table, key, stored)
                else:
                    self.unreadable.append((table, key, stored[:-TRAILER_BYTES]))
        incomplete_tables = self.incomplete_tables()
        if incomplete_tables:
            self._add_orphans(pages, incomplete_tables)

    def _add(self, table: str, key: bytes, stored: bytes) -> None:
        """Keep an intact row, unless a later transaction appended it."""
        if number_of(stored) <= self.totals.appended:
            self._stored[table].setdefault(key, stored)

    def _add_orphans(self, pages: Pages, tables: list[str]) -> None:
        """Add the rows of orphans: leaf pages that are unreachable because a branch is damaged.

        If the free list is damaged too, a freed page looks like an orphan, and its rows could bring
        back a deleted key or an old password. Then only recent records are added, because they have
        never been changed or removed."""
        problems_before = len(pages.problems)
        pages.check_free_list()
        is_free_list_intact = len(pages.problems) == problems_before
        for key, stored in chain.from_iterable(pages.orphans()):
            is_recent = number_of(stored) > self.totals.removed
            if is_free_list_intact or is_recent:
                # A page doesn't name its table, but a checksum is valid only for the right table.
                for table in tables:
                    if CHECKSUMS[table].is_intact(key, stored):
                        self._add(table, key, stored)

    def count(self, table: str) -> int:
        return len(self._stored[table])

    def items(self, table: str) -> Iterator[Pair]:
        """Yield a table's intact rows in ascending order."""
        for key, stored in sorted(self._stored[table].items()):
            yield key, stored[:-TRAILER_BYTES]

    def incomplete_tables(self) -> list[str]:
        """Return the tables that lack rows or have outdated ones."""
        incomplete = []
        for table, rows in self._stored.items():
            tally = Tally()
            tally.add_rows(list(rows.items()))
            if tally != self.totals.tables[table]:
                incomplete.append(table)
        return incomplete

    def gaps(self) -> Iterator[tuple[bytes, bytes, int]]:
        """Yield each gap in the recent records, as (revision key before the gap, revision key after
        it, number of lost records). At the start or end of the table, the missing key is b""."""
        previous_key = b""
        highest_number = self.totals.removed
        for key, stored in sorted(self._stored[KEY].items()):
            number = number_of(stored)
            lost = number - highest_number - 1
            if lost > 0:
                yield previous_key, key, lost
            previous_key = key
            highest_number = max(highest_number, number)
        lost_at_end = self.totals.appended - highest_number
        if lost_at_end > 0:
            yield previous_key, b"", lost_at_end


def scan_table(path: str, table: str) -> Iterator[Pair | None]:
    """Yield the intact rows of a table in order, using little memory.

    Two markers report damage. None means that rows may be damaged or missing at this position.
    `ANYWHERE` means that the key table is damaged at an unknown position.

    Raises `OSError` if reading fails for another reason than damage, such as missing permission."""
    try:
        with open_pages(path, skips_damage=True) as pages:
            is_complete = yield from _scan_pages(pages, table)
    except (DamagedDatabase, FileNotFoundError):
        is_complete = False
    if not is_complete:
        yield None


def _scan_pages(pages: Pages, table: str) -> Generator[Pair | None, None, bool]:
    """Yield rows and markers for `scan_table`. Return whether the rows match the table's totals."""
    trees, totals = read_catalog(pages)
    if not trees:
        return True  # nothing was ever written to this file
    tally = Tally()
    highest_number = totals.removed
    old_records = 0
    has_marked_damage = False
    for leaf in pages.leaves(trees[table]):
        tally.add_rows([(key, stored) for key, stored in leaf if len(stored) >= TRAILER_BYTES])
        for key, stored in leaf:
            is_intact = CHECKSUMS[table].is_intact(key, stored)
            number = number_of(stored)
            follows_gap = number > highest_number + 1
            if not is_intact or follows_gap or pages.problems:
                has_marked_damage = True
                yield None
            if is_intact:
                if number <= totals.removed:
                    old_records += 1
                highest_number = max(highest_number, number)
                yield key, stored[:-TRAILER_BYTES]
    if tally == totals.tables[table]:
        return True
    if table == KEY and not has_marked_damage:
        recent_records = totals.appended - totals.removed
        has_all_old_records = old_records == totals.tables[KEY].rows - recent_records
        lacks_only_the_end = has_all_old_records and highest_number != totals.appended
        if not lacks_only_the_end:
            yield ANYWHERE
    return False


def read_intact_rows(descriptor: int) -> IntactRows | None:
    """Read the intact rows of an open database file.

    LMDB keeps its last two transactions. The older one is read if the totals of the newer one are
    unreadable. Return None if neither can be read."""
    metas = [read_meta(descriptor, number) for number in (0, 1)]
    valid_metas = [meta for meta in metas if meta is not None]
    for meta in sorted(valid_metas, reverse=True):  # the newer transaction first
        pages = Pages(descriptor, meta, skips_damage=True)
        with suppress(DamagedDatabase):
            catalog = read_catalog(pages)
            if catalog.trees:
                return IntactRows(pages, catalog.trees, catalog.totals)
    return None
