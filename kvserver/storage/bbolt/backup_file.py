"""Opens a backup for a restore: a snapshot, or the database of an etcd or Keydeck member."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, nullcontext

from kvserver.storage.backend.file_reader import FileReader, is_lmdb_file, open_file
from kvserver.storage.bbolt.digest import NO_DIGEST, open_snapshot_file
from kvserver.storage.bbolt.format import ImageError
from kvserver.storage.bbolt.tables import BUCKETS, Contents, Tables, bucket_slices, storage_version


class _MemberDatabase:
    """Lets a restore read a member's LMDB file as if it were a snapshot file."""

    def __init__(self, reader: FileReader) -> None:
        self.size_bytes = reader.size_bytes
        self._reader = reader

    def tables(self) -> Tables:
        return bucket_slices(self._reader, storage_version(self._reader))


@contextmanager
def open_backup(path: str, *, needs_digest: bool) -> Iterator[Contents]:
    """Open a snapshot file or a member's database. Raises `ImageError` or `FatalError` if the file
    is damaged.

    With `needs_digest`, the file must end with its SHA-256. A thread verifies this digest during
    the `with` block, so don't trust the contents until the block has ended."""
    if not is_lmdb_file(path):
        with (
            open_snapshot_file(path) as file,
            file.verifying_digest() if needs_digest else nullcontext(),
        ):
            yield file.image
        return
    if needs_digest:
        raise ImageError(NO_DIGEST)
    with open_file(path) as reader:
        if tuple(reader.tables) != BUCKETS:
            raise ImageError(f"{path!r} isn't a member's database: some tables are missing")
        yield _MemberDatabase(reader)
