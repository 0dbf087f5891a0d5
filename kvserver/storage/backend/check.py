"""Checks a whole database file for damage before LMDB reads it, because damage can crash LMDB.

The check reads each table's B+ tree without LMDB (pages.py), and verifies the checksum of every
row. It also compares the rows with the stored *totals*: each table's number of rows and the sum of
their checksums.

The functions raise `DamagedDatabase` if they find damage, including a bad sector. They raise
`OSError` if the file can't be read for another reason."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import chain
from typing import NamedTuple

from kvserver.platform.system import BAD_SECTOR
from kvserver.storage.backend.checksums import (
    TOTALS,
    Totals,
    checked_table,
    damaged,
    decode_totals,
    empty_totals,
)
from kvserver.storage.backend.pages import TREE, Pages, Tree, newest_meta
from kvserver.storage.backend.tables import TABLES
from kvserver.storage.filesystem import RealFileSystem


class Catalog(NamedTuple):
    """The content of LMDB's main table, which lists the other tables and holds their totals."""

    trees: dict[str, Tree]
    totals: Totals


@contextmanager
def open_pages(path: str, *, skips_damage: bool = False) -> Iterator[Pages]:
    """Open an LMDB file to read the pages of its last transaction. With `skips_damage`, later reads
    skip damaged pages instead of failing."""
    try:
        file = open(path, "rb", buffering=0)  # noqa: SIM115  # the `with` below closes it
    except OSError as error:
        if error.errno in BAD_SECTOR:
            raise damaged(str(error)) from None
        raise
    with file:
        yield Pages(file.fileno(), newest_meta(file.fileno()), skips_damage=skips_damage)


def read_catalog(pages: Pages) -> Catalog:
    """Read the tables' trees and totals. A file has no trees before its first transaction. Raises
    `DamagedDatabase` if a table or the totals are missing or damaged."""
    rows = dict(chain(*pages.leaves(pages.meta.main)))
    if not rows and not pages.meta.transaction:
        return Catalog({}, empty_totals())
    stored_totals = rows.pop(TOTALS, None)
    expected_sizes = {table.encode(): TREE.size for table in TABLES}
    if {name: len(value) for name, value in rows.items()} != expected_sizes:
        raise damaged("it doesn't have the tables of a member")
    if stored_totals is None:
        raise damaged("it has no checksums")
    trees = {name.decode(): Tree(*TREE.unpack(value)) for name, value in rows.items()}
    return Catalog(trees, decode_totals(stored_totals))


def check_file(path: str) -> Catalog:
    """Verify every page and row of a file. Raises `DamagedDatabase` at the first damage."""
    with open_pages(path) as pages:
        return check_pages(pages)


def check_pages(pages: Pages) -> Catalog:
    """Verify every page and row of an open file. Raises `DamagedDatabase` at the first damage."""
    catalog = read_catalog(pages)
    for table, tree in catalog.trees.items():
        for _ in checked_table(pages.leaves(tree), table, catalog.totals):
            pass
    pages.check_free_list()
    return catalog


def has_content(path: str) -> bool:
    """Whether the file exists and isn't empty. LMDB creates a database in an empty file."""
    return RealFileSystem().exists(path) and os.path.getsize(path) > 0
