"""Reads keys from snapshot files and converts them to the console's `Key` records."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from console.cluster_api import conversion
from console.domain.records import Key
from kvserver.client.backup import BackupError, BackupRecord, backup_record, backup_records

__all__ = ["BackupEntry", "BackupError", "key_at", "read"]


@dataclass(frozen=True, slots=True)
class BackupEntry:
    """One record of a snapshot file: a version of a key, or its deletion (`kv` is None)."""

    revision_key: bytes
    key: bytes
    revision: int
    kv: Key | None


def read(path: str) -> Iterator[list[BackupEntry]]:
    """Yield the records of a snapshot file in pages, oldest first. Raises BackupError and
    OSError."""
    for page in backup_records(path):
        yield [_entry_of(record) for record in page]


def key_at(path: str, revision_key: bytes) -> Key | None:
    """Read the version of a key that a snapshot file stores under the database key
    `revision_key`."""
    record = backup_record(path, revision_key)
    return conversion.key(record.kv, has_value=True) if record else None


def _entry_of(record: BackupRecord) -> BackupEntry:
    kv = None if record.is_tombstone else conversion.key(record.kv, has_value=True)
    return BackupEntry(record.revision_key, record.kv.key, record.revision, kv)
