"""Converts the plans of earlier releases. No other module knows their layouts.

- Format 1 has the keys and the values in the table `rows`.
- Format 2 has separate tables for them, and adds `source` to the facts.
- Format 3 adds `objection` and the facts about lists, whose defaults suit older plans.

Keydeck 0.1.0 wrote the first two formats without their number. Their tables tell them apart.

A conversion spells out the layout that it produces, because the current one may change again."""

from __future__ import annotations

import json
import sqlite3
from pathlib import Path

from console.domain.disk_space import room_in
from console.domain.transfer.differences import BadPlan

FORMAT = 3
"""The format of new plans. SQLite's `user_version` stores it."""

NEWER = "a newer version of Keydeck has prepared this change. Upgrade the console to continue"
NO_SPACE = (
    "an earlier version of Keydeck has prepared this change, and the console's disk has too little "
    "free space to convert it. Free up disk space, and try again"
)

SPLIT_ROWS = (
    "ALTER TABLE rows RENAME TO old_rows",
    """CREATE TABLE rows (
        number INTEGER PRIMARY KEY, kind TEXT, cautions INT, is_selected INT,
        before INT DEFAULT 0, is_written INT DEFAULT 0
    )""",
    """CREATE TABLE row_keys (
        number INTEGER PRIMARY KEY, name TEXT, origin BLOB, origin_base INT, origin_lease INT,
        key BLOB, base INT, lease INT, keeps_lease INT
    )""",
    "CREATE TABLE row_values (number INTEGER PRIMARY KEY, origin_value BLOB, value BLOB)",
    "INSERT INTO rows SELECT number, kind, cautions, is_selected, before, is_written FROM old_rows",
    """INSERT INTO row_keys
        SELECT number, name, origin, origin_base, origin_lease, key, base, lease, keeps_lease
        FROM old_rows""",
    "INSERT INTO row_values SELECT number, origin_value, value FROM old_rows",
    "DROP TABLE old_rows",
)


def upgrade(database: sqlite3.Connection, path: Path) -> None:
    """Convert the plan in the file `path` to the current format, in one transaction.

    Raises `BadPlan` if the plan has a newer format, or if the disk is too full."""
    if _stored_format(database) == FORMAT:
        return
    with database:
        database.execute("BEGIN IMMEDIATE")  # another request may be converting the same plan
        if _stored_format(database) > FORMAT:
            raise BadPlan(NEWER)
        if not database.execute("PRAGMA table_info(row_keys)").fetchall():
            _convert_format_1(database, path)
        database.execute(f"PRAGMA user_version = {FORMAT}")


def _stored_format(database: sqlite3.Connection) -> int:
    [(number,)] = database.execute("PRAGMA user_version").fetchall()
    return number


def _convert_format_1(database: sqlite3.Connection, path: Path) -> None:
    if not room_in(path.parent).fits(2 * path.stat().st_size):  # the new tables and the journal
        raise BadPlan(NO_SPACE)
    for statement in SPLIT_ROWS:
        database.execute(statement)
    [(text,)] = database.execute("SELECT facts FROM plan").fetchall()
    facts = json.loads(text)
    if facts["comparison"] in ("move_prefix", "delete_range"):
        facts["source"] = facts["arguments"]["prefix"]
        database.execute("UPDATE plan SET facts = ?", [json.dumps(facts)])
