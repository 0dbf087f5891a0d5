"""Checks a whole database file, before LMDB reads any of its trees."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import chain
from typing import Final, NamedTuple

from kvserver.storage.backend.checksums import (
    TOTALS,
    Totals,
    checked_table,
    damaged,
    decode_totals,
)
from kvserver.storage.backend.pages import TREE, Pages, Tree, newest_meta
from kvserver.storage.backend.tables import TABLES

PARTIAL_FLUSH: Final = b"partialFlush"
"""The key in LMDB's main table that marks an incomplete flush; its value is the flush's first
revision key. Only format 2, which split a flush into several transactions, has this marker."""


class Catalog(NamedTuple):
    """The content of LMDB's main table."""

    trees: dict[str, Tree]
    totals: Totals | None
    """None if the file has no checksums yet."""
    partial_flush: bytes | None


@contextmanager
def open_pages(path: str) -> Iterator[Pages]:
    """Open a file at its last transaction. Raises `DamagedDatabase` or `OSError`."""
    with open(path, "rb", buffering=0) as file:
        yield Pages(file.fileno(), newest_meta(file.fileno()))


def read_catalog(pages: Pages) -> Catalog:
    """Raises `DamagedDatabase`. Unknown names count as damage, so that a file whose totals have a
    damaged name isn't taken for one without checksums."""
    rows = dict(chain(*pages.leaves(pages.meta.main)))
    stored, marker = rows.pop(TOTALS, None), rows.pop(PARTIAL_FLUSH, None)
    is_new = not rows and not pages.meta.transaction
    expected = {table.encode(): TREE.size for table in TABLES}
    if not is_new and {name: len(value) for name, value in rows.items()} != expected:
        raise damaged("it doesn't have the tables of a member")
    trees = {name.decode(): Tree(*TREE.unpack(value)) for name, value in rows.items()}
    return Catalog(trees, None if stored is None else decode_totals(stored), marker)


def check_file(path: str) -> Catalog:
    """Read every page and row of a file. Raises `DamagedDatabase` or `OSError`."""
    with open_pages(path) as pages:
        catalog = read_catalog(pages)
        for table, tree in catalog.trees.items():
            pieces = pages.leaves(tree)
            for _ in checked_table(pieces, table, catalog.totals) if catalog.totals else pieces:
                pass
        pages.check_free_list()
    return catalog


def has_content(path: str) -> bool:
    """Whether the file exists and isn't empty. LMDB creates a database in an empty file."""
    return os.path.exists(path) and os.path.getsize(path) > 0
