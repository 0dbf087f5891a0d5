"""Reads snapshot files of Keydeck and etcd, without restoring them.

A snapshot is a bbolt database followed by a digest. Its key bucket has one record for each version
of each key. A record is stored under its encoded revision, the "revision key".

The functions raise `BackupError` if the file is damaged or isn't a snapshot, and `OSError` if it
can't be read."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from google.protobuf.message import DecodeError

from kvserver.errors import BackupError
from kvserver.proto import kv_pb2
from kvserver.storage.backend.tables import KEY
from kvserver.storage.bbolt.digest import open_snapshot_file
from kvserver.storage.bbolt.format import ImageError
from kvserver.storage.bbolt.reader import Bucket, Image
from kvserver.storage.bbolt.status import Status, image_status
from kvserver.storage.mvcc.revision import PUT_LENGTH, TOMBSTONE_LENGTH, is_tombstone, main_of


def backup_status(path: str) -> Status:
    """Verify a snapshot's digest and pages, and return its status. Raises `BackupError` if the file
    is invalid, and `OSError` if it can't be read."""
    with _as_backup_error(), open_snapshot_file(path) as file:
        file.verify_digest()
        return image_status(file.image)


@dataclass(frozen=True, slots=True)
class BackupRecord:
    """One version of a key, stored under `revision_key`. If the record marks a deletion (a
    tombstone), `kv` has only a key."""

    revision_key: bytes
    kv: kv_pb2.KeyValue

    @property
    def is_tombstone(self) -> bool:
        return is_tombstone(self.revision_key)

    @property
    def revision(self) -> int:
        return main_of(self.revision_key)


def backup_records(path: str) -> Iterator[list[BackupRecord]]:
    """Verify the digest, then yield all records in revision order, one page at a time. Raises
    `BackupError` if the file is invalid, and `OSError` if it can't be read."""
    with _as_backup_error(), open_snapshot_file(path) as file:
        file.verify_digest()
        for pairs in _key_bucket(file.image).items():
            yield [_record(revision_key, data) for revision_key, data in pairs]


def backup_record(path: str, revision_key: bytes) -> BackupRecord | None:
    """Return the record that the snapshot file stores under `revision_key`, or None. Raises
    `BackupError` if the file is invalid, and `OSError` if it can't be read."""
    with _as_backup_error(), open_snapshot_file(path) as file:
        data = _key_bucket(file.image).get(revision_key)
    return None if data is None else _record(revision_key, data)


@contextmanager
def _as_backup_error() -> Iterator[None]:
    try:
        yield
    except ImageError as error:
        raise BackupError(str(error)) from None


def _key_bucket(image: Image) -> Bucket:
    for bucket in image.buckets():
        if bucket.name == KEY.encode():
            return bucket
    raise BackupError("the file is not an etcd snapshot: it has no key bucket")


def _record(revision_key: bytes, data: bytes) -> BackupRecord:
    if len(revision_key) not in (PUT_LENGTH, TOMBSTONE_LENGTH):
        raise BackupError(
            f"the key bucket holds {revision_key[:32].hex()}, which is not a valid revision"
        )
    try:
        return BackupRecord(revision_key, kv_pb2.KeyValue.FromString(data))
    except DecodeError:
        raise BackupError(
            f"the record at {revision_key.hex()} is not a valid KeyValue message"
        ) from None
