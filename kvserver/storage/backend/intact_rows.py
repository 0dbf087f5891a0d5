"""Reads the rows with a valid checksum from a damaged database file, and describes the rest."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from itertools import chain
from typing import Final

from kvserver.errors import DamagedDatabase
from kvserver.storage.backend.api import Pair
from kvserver.storage.backend.check import open_pages, read_catalog
from kvserver.storage.backend.checksums import (
    CHECKSUMS,
    TRAILER_BYTES,
    Tally,
    Totals,
    number_of,
)
from kvserver.storage.backend.file_lock import read_lock
from kvserver.storage.backend.pages import Pages, Tree, read_meta
from kvserver.storage.backend.tables import KEY, TABLES

ANYWHERE: Final[Pair] = (b"", b"")


class IntactRows:
    """The intact rows of one transaction, in memory."""

    def __init__(self, pages: Pages, trees: dict[str, Tree], totals: Totals) -> None:
        self.totals = totals
        self.unreadable: list[tuple[str, bytes, bytes]] = []
        """The rows with a wrong checksum, as (table, key, value). Any part of them may be wrong."""
        self._stored: dict[str, dict[bytes, bytes]] = {table: {} for table in TABLES}
        for table, tree in trees.items():
            for key, stored in chain.from_iterable(pages.leaves(tree)):
                if not self._add(table, key, stored):
                    self.unreadable.append((table, key, stored[:-TRAILER_BYTES]))
        if incomplete := self.incomplete_tables():
            self._add_orphans(pages, incomplete)

    def _add(self, table: str, key: bytes, stored: bytes) -> bool:
        is_intact = CHECKSUMS[table].is_intact(key, stored)
        if is_intact and number_of(stored) <= self.totals.appended:
            self._stored[table].setdefault(key, stored)
        return is_intact

    def _add_orphans(self, pages: Pages, tables: list[str]) -> None:
        """Add the rows below damaged branches. Without an intact free list, such a page may be
        outdated; only records that no compaction has reached are then certain."""
        problems = len(pages.problems)
        pages.check_free_list()
        is_current = len(pages.problems) == problems
        for key, stored in chain.from_iterable(pages.orphans()):
            if is_current or number_of(stored) > self.totals.removed:
                for table in tables:
                    self._add(table, key, stored)

    def count(self, table: str) -> int:
        return len(self._stored[table])

    def items(self, table: str) -> Iterator[Pair]:
        """Yield a table's intact rows in ascending order."""
        for key, stored in sorted(self._stored[table].items()):
            yield key, stored[:-TRAILER_BYTES]

    def incomplete_tables(self) -> list[str]:
        """Return the tables that lack rows or have outdated ones."""
        found = {table: Tally() for table in TABLES}
        for table, rows in self._stored.items():
            found[table].add_rows(list(rows.items()))
        return [table for table in TABLES if found[table] != self.totals.tables[table]]

    def gaps(self) -> Iterator[tuple[bytes, bytes, int]]:
        """Yield the runs of lost records that no compaction has reached, as (the revision key
        before, the one after, their number). At the ends of the table, a key is empty."""
        before, number = b"", self.totals.removed
        records = [(key, number_of(stored)) for key, stored in sorted(self._stored[KEY].items())]
        for key, found in [*records, (b"", self.totals.appended + 1)]:
            if found > number + 1:
                yield before, key, found - number - 1
            before, number = key, max(number, found)


def scan_table(path: str, table: str) -> Iterator[Pair | None]:
    """Yield the intact rows of a table in order, and None where rows may be damaged or missing.
    `ANYWHERE` says that this may also concern earlier rows: a compaction leaves gaps in their
    numbers. Needs little memory. Raises `OSError` if the file may be intact, but can't be read."""
    with suppress(DamagedDatabase, FileNotFoundError), open_pages(path, skips_damage=True) as pages:
        trees, totals = read_catalog(pages)
        found, number, is_located = Tally(), totals.removed, False
        old_rows = totals.tables[table].rows - (totals.appended - totals.removed)
        for leaf in pages.leaves(trees[table]) if trees else ():
            found.add_rows([row for row in leaf if len(row[1]) >= TRAILER_BYTES])
            for key, stored in leaf:
                is_intact = CHECKSUMS[table].is_intact(key, stored)
                if not is_intact or pages.problems or number_of(stored) > number + 1:
                    is_located = True
                    yield None
                if is_intact:
                    old_rows -= number_of(stored) <= totals.removed
                    number = max(number, number_of(stored))
                    yield key, stored[:-TRAILER_BYTES]
        if found == totals.tables[table]:
            return
        if table == KEY and not is_located and (old_rows or number == totals.appended):
            yield ANYWHERE
    yield None


def read_intact_rows(path: str) -> IntactRows | None:
    """Read the newer of the file's two transactions whose totals are intact. Return None if there
    is none. Raises `OSError` if the file can't be opened, and `FatalError` if it is in use."""
    with read_lock(path) as file:
        metas = [meta for number in (0, 1) if (meta := read_meta(file.fileno(), number))]
        for meta in sorted(metas, reverse=True):
            pages = Pages(file.fileno(), meta, skips_damage=True)
            with suppress(DamagedDatabase):
                catalog = read_catalog(pages)
                if catalog.trees:
                    return IntactRows(pages, catalog.trees, catalog.totals)
    return None
