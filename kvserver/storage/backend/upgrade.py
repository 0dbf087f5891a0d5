"""Adds checksums to a database of format 1 or 2.

The rows are copied into a new file, which is then renamed over the old one. A crash before that
leaves the old file, and a copy that the next start deletes."""

from __future__ import annotations

from contextlib import closing

from kvserver.errors import DamagedDatabase, FatalError
from kvserver.limits import FLUSH_BYTES_MAX
from kvserver.storage.backend.api import NO_PAUSE
from kvserver.storage.backend.check import open_pages, read_catalog
from kvserver.storage.backend.environment import Environment, discard, rename_over, temporary_path
from kvserver.storage.backend.flush import FlushJob
from kvserver.storage.backend.tables import KEY
from kvserver.storage.backend.write_buffer import WriteBuffer


def upgrade(path: str, map_size_bytes: int) -> None:
    """Raises `FatalError`; the file is then unchanged."""
    temporary = temporary_path(path, 0)
    discard(temporary)
    try:
        with closing(Environment(temporary, map_size_bytes)) as copy:
            _copy_rows(path, copy)
        rename_over(temporary, path)
    except DamagedDatabase:
        raise
    except (FatalError, OSError) as error:
        raise FatalError(
            f"cannot add checksums to {path}, which needs free space for a copy of it: {error}"
        ) from error
    finally:
        discard(temporary)


def _copy_rows(path: str, copy: Environment) -> None:
    """Copy all rows but those of an incomplete flush, whose entries are still in the WAL."""
    buffer = WriteBuffer()
    with open_pages(path) as pages:
        catalog = read_catalog(pages)
        end = catalog.partial_flush
        for table, tree in catalog.trees.items():
            for rows in pages.leaves(tree):
                if table != KEY:
                    buffer.tables[table].update(rows)
                    continue
                buffer.records.update(row for row in rows if end is None or row[0] < end)
                buffer.record_bytes += sum(len(record) for _, record in rows)
                if buffer.record_bytes >= FLUSH_BYTES_MAX:
                    _flush(copy, buffer)
                    buffer = WriteBuffer()
    _flush(copy, buffer)


def _flush(copy: Environment, buffer: WriteBuffer) -> None:
    job = FlushJob(copy, buffer)
    job.run(NO_PAUSE)
    copy.totals = job.totals
