"""Provides the content of etcd's ten bbolt buckets from the backend, for writing a snapshot file
(spec/bbolt.md §3.1).

A *bucket* is bbolt's name for a table. The backend's tables already have etcd's names, keys and
values, so they are copied unchanged. Only the row `storageVersion` is added, because etcd 3.6
requires it. Its value is the cluster version (spec/cluster.md §6.3).
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Protocol

from kvserver.storage.backend.api import Pair
from kvserver.storage.backend.tables import CLUSTER, META, STORAGE_VERSION, TABLES

Tables = Iterable[tuple[bytes, Iterator[list[Pair]]]]
"""The name of each bucket, with an iterator over lists of its key-value pairs."""

BUCKETS = tuple(sorted(TABLES))
"""The names of etcd's buckets, sorted as in a bbolt file."""
CLUSTER_VERSION_KEY = b"clusterVersion"
STORAGE_VERSION_FIRST = (3, 6)
"""The first etcd version whose database contains a `storageVersion`."""


class View(Protocol):
    """A read-only view of the backend: `backend.api.BackendSnapshot`."""

    def items(self, table: str) -> Iterator[list[Pair]]: ...


class Contents(Protocol):
    """The tables of a backup, which is either a bbolt database or a member's LMDB file."""

    @property
    def size_bytes(self) -> int: ...

    def tables(self) -> Tables: ...


def storage_version(view: View) -> str:
    """Return the `storageVersion` to write into a snapshot, or "" if the cluster has none."""
    for rows in view.items(CLUSTER):
        for key, value in rows:
            if key == CLUSTER_VERSION_KEY:
                return _storage_version(value.decode(errors="replace"))
    return ""


def _storage_version(cluster_version: str) -> str:
    parts = cluster_version.split(".")[:2]
    if not all(part.isdecimal() for part in parts):
        return ""
    return cluster_version if tuple(map(int, parts)) >= STORAGE_VERSION_FIRST else ""


def bucket_slices(view: View, version: str) -> Iterator[tuple[bytes, Iterator[list[Pair]]]]:
    """Yield each bucket's name and rows. `version` is stored as the `storageVersion`."""
    for table in BUCKETS:
        slices = view.items(table)
        if table == META:
            slices = _with_version(slices, version)
        yield table.encode(), slices


def _with_version(slices: Iterable[list[Pair]], version: str) -> Iterator[list[Pair]]:
    """Yield the rows of the `meta` table, with `storageVersion` set to `version`."""
    rows = {key: value for pairs in slices for key, value in pairs}
    rows.pop(STORAGE_VERSION, None)
    if version:
        rows[STORAGE_VERSION] = version.encode()
    yield sorted(rows.items())
