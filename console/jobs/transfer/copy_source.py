"""Prepares a copy of keys by writing them to a file, which is then imported like an upload. The
keys can come from another prefix, cluster, revision or backup."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import replace

from console.cluster_api import Reader, backups
from console.domain.records import Key, read_parts
from console.jobs.transfer.import_file import ENTRIES_MAX, Source, keep
from kvserver.client.key_files import KeyFileError, encode_entry
from kvserver.client.key_ranges import prefix_range

PAGE = 200


def keys_under(reader: Reader, prefix: bytes, revision: int) -> Iterator[Key]:
    """Yield the keys and values under `prefix` at `revision` (0: newest). Raises `ClusterError`."""
    keys = prefix_range(prefix)
    revision = revision or reader.newest_revision(keys)
    for part in read_parts(lambda rest: reader.part(rest, PAGE, revision, has_values=True), keys):
        yield from part


def keys_in_backup(path: str, prefix: bytes) -> Iterator[Key]:
    """Yield the live keys under `prefix` in the backup file `path`. Raises `BackupError` or
    OSError."""
    found: dict[bytes, Key] = {}
    for page in backups.read(path):
        for record in page:
            if not record.key.startswith(prefix):
                continue
            if record.kv is None:
                found.pop(record.key, None)
            else:
                found[record.key] = record.kv
    yield from (found[key] for key in sorted(found))


def source_of(keys: Iterable[Key], prefix: bytes, target: bytes, name: str) -> Source:
    """Write the keys to an import file, with `prefix` replaced by `target`. Raises
    `KeyFileError`."""

    def lines() -> Iterator[bytes]:
        count = 0
        for count, key in enumerate(keys, 1):
            if count > ENTRIES_MAX:
                raise KeyFileError(
                    f"there are more than {ENTRIES_MAX} keys: choose a longer prefix"
                )
            yield encode_entry(replace(key, key=target + key.key[len(prefix) :]), "ndjson")
        if not count:
            raise KeyFileError("there are no keys under this prefix")

    return replace(keep(lines(), "ndjson", name), is_copy=True)
