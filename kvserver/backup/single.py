"""Stores snapshots without changes, for scheduled backups. Functions raise `BackupError`."""

from __future__ import annotations

import threading
from dataclasses import replace
from typing import BinaryIO

from kvserver.backup import format, source
from kvserver.backup.catalog import read_catalog
from kvserver.backup.format import StoredSnapshot
from kvserver.backup.lineage import check_cluster_id, check_restored, compare
from kvserver.backup.recording import Sample
from kvserver.backup.retention import is_being_recorded
from kvserver.backup.target import Target
from kvserver.client import Client
from kvserver.client.key_ranges import FROM_NUL
from kvserver.errors import BackupError


def save_snapshot(client: Client, target: Target) -> StoredSnapshot:
    """Store one snapshot of a cluster. Also raises `CallFailed`."""
    header = client.range(FROM_NUL, count_only=True).header
    with source.download(client, "", 0, header.revision, threading.Event()) as (snapshot, file):
        return _store(target, snapshot, file, header.cluster_id, source.read_sample(client))


def adopt(client: Client, target: Target) -> StoredSnapshot:
    """Begin a history with a snapshot of a cluster that has the target's cluster ID, whatever its
    addresses and data are. Also raises `CallFailed`."""
    header = client.range(FROM_NUL, count_only=True).header
    with source.download(client, "", 0, header.revision, threading.Event()) as (snapshot, file):
        check_cluster_id(catalog := read_catalog(target), header.cluster_id)
        if is_being_recorded(catalog, source.clock.wall()):
            raise BackupError(
                f"a backup has written to {target.url} in the last minute: stop it if it still "
                "runs, and wait a minute"
            )
        number = catalog.next_number
        snapshot = replace(snapshot, series=format.new_series(number, number, header.cluster_id))
        target.write(snapshot.name, file)
        return snapshot


def store_snapshot(target: Target, file: BinaryIO, cluster_id: int, time: float) -> StoredSnapshot:
    """Store a snapshot file that was taken at the Unix time `time`."""
    return _store(target, source.describe(file, "", 0, time), file, cluster_id, None)


def _store(
    target: Target, snapshot: StoredSnapshot, file: BinaryIO, cluster_id: int, sample: Sample | None
) -> StoredSnapshot:
    """A restored cluster begins a history, so retention keeps the last snapshot of the old one.
    Another cluster is refused."""
    catalog = read_catalog(target)
    check_cluster_id(catalog, cluster_id)
    number = history = catalog.next_number
    for period in catalog.periods[-1:]:
        found = compare(snapshot, file, period, period.last_revision)
        if found.differs:
            check_restored(catalog, snapshot, file, found, sample)
        elif not (found.has_new_log or found.is_damaged):
            history = period.history
    file.seek(0)
    snapshot = replace(snapshot, series=format.new_series(number, history, cluster_id))
    target.write(snapshot.name, file)
    return snapshot
