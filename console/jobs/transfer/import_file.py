"""Stores an uploaded file of keys, and computes the changes that importing it would make.

Keys that are copied from another prefix, cluster, revision or backup go through such a file too.
Only the console can read the stored file. It is deleted within an hour, but a job that has already
opened it can finish reading."""

from __future__ import annotations

import secrets
import time
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from functools import cache
from hashlib import blake2b
from pathlib import Path

from django.conf import settings

from console.cluster_api import Reader, snapshots
from console.domain.byte_text import parse
from console.domain.records import Key, read_parts
from console.domain.transfer.rewind import walk
from kvserver.admin.batches import Change, Leased
from kvserver.admin.key_files import KeyFileEntry, KeyFileError, encode_entry, read_entries
from kvserver.client.key_ranges import prefix_range

ENTRIES_MAX = 100_000
KEPT_SECONDS = 3600
LOOKED_UP_AT_ONCE = 100
COPY_PAGE_KEYS = 200


@dataclass(frozen=True, slots=True)
class Source:
    """An uploaded file of keys, and the options for importing it."""

    token: str
    kind: str
    name: str
    only_new: bool = False
    leased: str = Leased.SKIP
    deletes_under: str | None = None
    """The prefix under which keys that aren't in the file are deleted, as byte text."""
    is_copy: bool = False
    """Whether the keys come from a cluster or a backup, and the user selects among them."""
    warning: str = ""
    """Why the keys may not be those that the user asked for."""

    @property
    def path(self) -> Path:
        return _directory() / self.token

    @property
    def differences_path(self) -> Path:
        return self.path.with_suffix(".differences")

    def forget(self) -> None:
        self.differences_path.unlink(missing_ok=True)
        self.path.unlink(missing_ok=True)


def keep(chunks: Iterable[bytes], kind: str, name: str) -> Source:
    """Store an uploaded import file on disk, and delete expired uploads."""
    spool()
    source = Source(secrets.token_urlsafe(24), kind, name)
    source.path.touch(mode=0o600)
    with source.path.open("wb") as file:
        for chunk in chunks:
            file.write(chunk)
    return source


def spool() -> Path:
    """Return the directory of uploads, after deleting expired ones."""
    directory = _directory()
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    for path in directory.iterdir():
        if path.stat().st_mtime < time.time() - KEPT_SECONDS:
            path.unlink(missing_ok=True)
    return directory


def _directory() -> Path:
    return Path(settings.CONSOLE_DIR) / "imports"


def first_key(source: Source) -> bytes:
    """Return a key that the import reads. Raises `KeyFileError` if there is nothing to compare."""
    with source.path.open("rb") as file:
        for entry in read_entries(file, source.kind):
            return entry.key
    if source.deletes_under is None:
        raise KeyFileError(
            "there are no keys under this prefix" if source.is_copy else "the file has no entries"
        )
    return prefix_range(parse(source.deletes_under)).start


def lines(source: Source) -> int:
    """Return the number of entries in an import file, or 0 if they can't be counted without
    parsing."""
    if source.kind != "ndjson":
        return 0
    with source.path.open("rb") as file:
        return sum(block.count(b"\n") for block in iter(lambda: file.read(1024 * 1024), b""))


def compared(
    reader: Reader, source: Source, base: int
) -> Iterator[tuple[KeyFileEntry, Key | None, Change | None]]:
    """Compare an import file with the cluster at revision `base`. Yield (file entry, existing key
    or None, needed change or None). Raises `KeyFileError`."""
    exists = cache(lambda lease: not reader.lease_time(lease).is_gone)
    seen: set[bytes] = set()
    with source.path.open("rb") as file:
        for block in _blocks(read_entries(file, source.kind), seen):
            current = reader.keys_at([entry.key for entry in block], base)
            for entry, now in zip(block, current, strict=True):
                revision = now.mod_revision if now else 0
                change = Leased(source.leased).change(
                    entry.key, entry.value, entry.lease, revision, exists
                )
                yield entry, now, _needed(change, now, source.only_new) if change else None
    if source.deletes_under is not None:
        for key in walk(reader.part, prefix_range(parse(source.deletes_under)), base):
            if _key_digest(key.key) not in seen:
                yield KeyFileEntry(key.key, b"", 0, 0), key, Change(key.key, key.mod_revision, None)


def _needed(change: Change, now: Key | None, only_new: bool) -> Change | None:
    if now is None:
        return change
    if only_new or (now.value == change.value and change.lease in (0, now.lease)):
        return None
    return replace(change, keeps_lease=change.keeps_lease and bool(now.lease))


def _key_digest(key: bytes) -> bytes:
    return blake2b(key, digest_size=16).digest()


def _blocks(entries: Iterator[KeyFileEntry], seen: set[bytes]) -> Iterator[list[KeyFileEntry]]:
    """Group entries into blocks of limited count and size, and add each key's digest to `seen`.
    Raises `KeyFileError` for a duplicate key or too many entries."""
    block: list[KeyFileEntry] = []
    size = 0
    for entry in entries:
        digest = _key_digest(entry.key)
        if digest in seen:
            raise KeyFileError(f"line {entry.line}: duplicate key")
        if len(seen) == ENTRIES_MAX:
            raise KeyFileError(f"more than {ENTRIES_MAX} entries: split the file")
        seen.add(digest)
        block.append(entry)
        size += len(entry.value)
        if len(block) == LOOKED_UP_AT_ONCE or size > 4 * 1024 * 1024:
            yield block
            block, size = [], 0
    if block:
        yield block


def keys_under(reader: Reader, prefix: bytes, revision: int) -> Iterator[Key]:
    """Yield the keys and values under `prefix` at `revision` (0: newest). Raises `ClusterError`."""
    keys = prefix_range(prefix)
    revision = revision or reader.newest_revision(keys)
    for part in read_parts(
        lambda rest: reader.part(rest, COPY_PAGE_KEYS, revision, has_values=True), keys
    ):
        yield from part


def keys_in_backup(path: str, prefix: bytes) -> Iterator[Key]:
    """Yield the live keys under `prefix` in the backup file `path`. Raises `BackupError` or
    OSError."""
    found: dict[bytes, Key] = {}
    for page in snapshots.read(path):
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
        for count, key in enumerate(keys, 1):
            if count > ENTRIES_MAX:
                raise KeyFileError(
                    f"there are more than {ENTRIES_MAX} keys: choose a longer prefix"
                )
            yield encode_entry(replace(key, key=target + key.key[len(prefix) :]), "ndjson")

    return replace(keep(lines(), "ndjson", name), is_copy=True)
