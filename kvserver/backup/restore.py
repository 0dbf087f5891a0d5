"""Rebuilds the state of a moment: as a snapshot file, or as a list of keys.

Changes become the same records that the cluster has stored, so HashKV is the same too. Users,
roles, alarms and the compact revision are those of the snapshot. A snapshot is downloaded to a
temporary file, in `TMPDIR`. All functions raise `Damaged`, `TargetError` or `OSError`.
"""

from __future__ import annotations

import hashlib
import os
import tempfile
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from itertools import groupby
from typing import BinaryIO

from google.protobuf.message import DecodeError

from kvserver.backup import format
from kvserver.backup.catalog import PARALLEL_READS, Moment
from kvserver.backup.errors import Damaged
from kvserver.client.key_ranges import KeyRange
from kvserver.proto import kv_pb2, lease_pb2
from kvserver.storage.backend.api import Pair
from kvserver.storage.backend.tables import KEY, LEASE
from kvserver.storage.bbolt.digest import SnapshotFile
from kvserver.storage.bbolt.format import ImageError
from kvserver.storage.bbolt.reader import Image
from kvserver.storage.bbolt.writer import ImageWriter
from kvserver.storage.mvcc.revision import bound_after, is_tombstone, revision_key, tombstone_key

UNKNOWN_TTL_SECONDS = 60
"""The TTL of a restored lease whose real TTL wasn't recorded, mostly because it had ended."""


def write_snapshot(moment: Moment, file: BinaryIO) -> None:
    """Write the state of a moment in etcd's snapshot format. `file` is empty, and open for reading
    and writing. After an error its content is useless."""
    writer = ImageWriter()
    with _open(moment) as state:
        for name, slices in state.tables():
            writer.begin(name)
            for pairs in slices:
                writer.add(pairs)
                file.write(writer.take())
            writer.end()
    metas = writer.finish()
    file.write(writer.take())
    file.seek(0)
    file.write(metas)
    file.seek(0)
    digest = hashlib.sha256()
    while data := file.read(1 << 20):
        digest.update(data)
    file.write(digest.digest())
    file.flush()


@contextmanager
def snapshot_file(moment: Moment) -> Iterator[str]:
    """Yield the path of a private temporary snapshot file with the state of a moment."""
    with tempfile.TemporaryDirectory(prefix="keydeck-restore-") as directory:
        path = os.path.join(directory, "snapshot.db")
        with open(path, "w+b") as file:
            write_snapshot(moment, file)
        yield path


def read_keys(moment: Moment, keys: KeyRange) -> list[kv_pb2.KeyValue]:
    """Return the keys of a range as they were at a moment, sorted. They are held in memory."""
    found: dict[bytes, kv_pb2.KeyValue] = {}
    for position, kv in read_records(moment):
        if is_tombstone(position):
            found.pop(kv.key, None)
        elif kv.key and kv.key in keys:
            found[kv.key] = kv
    return [found[key] for key in sorted(found)]


def read_records(moment: Moment) -> Iterator[tuple[bytes, kv_pb2.KeyValue]]:
    """Yield (revision key, record) for the whole history of a moment, oldest first."""
    with _open(moment) as state:
        for pairs in state.records():
            for position, record in pairs:
                yield position, kv_pb2.KeyValue.FromString(record)


@contextmanager
def _open(moment: Moment) -> Iterator[_State]:
    snapshot = moment.snapshot
    with tempfile.TemporaryFile() as file:
        moment.target.read(snapshot.name, file)
        file.flush()
        try:
            yield _State(moment, _verified(file, snapshot.digest))
        except (ImageError, DecodeError) as error:
            where = f"{snapshot.name} in {moment.target.url}"
            raise Damaged(f"{where} is damaged: {error}") from None


def _verified(file: BinaryIO, digest: str) -> Image:
    try:
        opened = SnapshotFile("", file.fileno())
        opened.verify_digest()
    except ImageError:
        raise ImageError("its checksum is wrong") from None
    file.seek(-format.DIGEST_BYTES, os.SEEK_END)
    if not file.read().hex().startswith(digest):
        raise ImageError("it was replaced by another snapshot")
    return opened.image


class _State:
    """The tables of a snapshot, moved forwards or backwards to a moment's revision."""

    def __init__(self, moment: Moment, image: Image) -> None:
        self._moment = moment
        self._image = image
        self._lease_of: dict[bytes, int] = {}
        self._ttl_seconds: dict[int, int] = {}

    def tables(self) -> Iterator[tuple[bytes, Iterable[list[Pair]]]]:
        """Yield the buckets in the order of their names, so the keys come before the leases."""
        for name, slices in self._image.tables():
            if name == KEY.encode():
                yield name, map(self._note_leases, self.records())
            elif name == LEASE.encode():
                yield name, [self._leases(slices)]
            else:
                yield name, slices

    def records(self) -> Iterator[list[Pair]]:
        moment = self._moment
        end = bound_after(moment.revision)
        for pairs in dict(self._image.tables()).get(KEY.encode(), ()):
            yield [pair for pair in pairs if pair[0] < end]
        reached = moment.snapshot.revision
        for file, changes in zip(moment.changes, self._changes(), strict=True):
            self._ttl_seconds.update(changes.ttl_seconds)
            yield list(_records(changes.events, reached + 1, moment.revision))
            reached = file.last

    def _changes(self) -> Iterator[format.Changes]:
        """Read a few files at a time, because most are small and an object store is far away."""
        files, read = self._moment.changes, partial(format.read_changes, self._moment.target)
        with ThreadPoolExecutor(PARALLEL_READS) as pool:
            for first in range(0, len(files), PARALLEL_READS):
                yield from pool.map(read, files[first : first + PARALLEL_READS])

    def _note_leases(self, pairs: list[Pair]) -> list[Pair]:
        for _, record in pairs:
            kv = kv_pb2.KeyValue.FromString(record)
            if kv.lease:
                self._lease_of[kv.key] = kv.lease
            else:
                self._lease_of.pop(kv.key, None)
        return pairs

    def _leases(self, slices: Iterable[list[Pair]]) -> list[Pair]:
        """Add the leases that keys need. A key whose lease is missing would never expire."""
        rows = {key: value for pairs in slices for key, value in pairs}
        for lease in set(self._lease_of.values()):
            key = lease.to_bytes(8, signed=True)
            if key not in rows or lease in self._ttl_seconds:
                ttl = self._ttl_seconds.get(lease, UNKNOWN_TTL_SECONDS)
                rows[key] = lease_pb2.Lease(ID=lease, TTL=ttl).SerializeToString()
        return sorted(rows.items())


def _records(events: Iterable[kv_pb2.Event], first: int, last: int) -> Iterator[Pair]:
    """Convert the events of the revisions `first` to `last` to records (spec/kv.md X1). An event's
    position in its revision is its sub-revision (spec/watch.md V3)."""
    for main, group in groupby(events, key=lambda event: event.kv.mod_revision):
        if not first <= main <= last:
            continue
        for sub, event in enumerate(group):
            if event.type == kv_pb2.Event.DELETE:
                tombstone = kv_pb2.KeyValue(key=event.kv.key)
                yield tombstone_key(main, sub), tombstone.SerializeToString()
            else:
                yield revision_key(main, sub), event.kv.SerializeToString()
