"""The disk space that the console leaves free.

The console's database, and by default a member, use the same disk as the console's large files:
snapshots and their indexes, uploads, previews and the continuous backup. A member stops if its disk
is full, so all these files are written with the same reserve."""

from __future__ import annotations

from pathlib import Path

from kvserver.storage.temporary import Room

FREE_BYTES_MIN = 64 * 2**20
BUFFERED_BYTES_MAX = 3 * 2**20
"""The data that SQLite may have accepted, but not yet written to its file."""
RESERVE_BYTES = FREE_BYTES_MIN + BUFFERED_BYTES_MAX


def room_in(directory: Path) -> Room:
    """Return the space that the console may use in `directory`, which need not exist yet."""
    while not directory.exists():
        directory = directory.parent
    return Room(str(directory), RESERVE_BYTES)
