"""Stores snapshots without changes, for scheduled backups. Functions raise `BackupError`."""

from __future__ import annotations

import threading
from dataclasses import replace
from typing import BinaryIO

from kvserver.backup import format, source
from kvserver.backup.catalog import read_catalog
from kvserver.backup.format import StoredSnapshot
from kvserver.backup.lineage import check_cluster_id
from kvserver.backup.target import Target
from kvserver.client import Client
from kvserver.client.key_ranges import FROM_NUL


def save_snapshot(client: Client, target: Target) -> StoredSnapshot:
    """Store one snapshot of a cluster. Also raises `CallFailed`."""
    header = client.range(FROM_NUL, count_only=True).header
    with source.download(client, "", 0, header.revision, threading.Event()) as (snapshot, file):
        return _store(target, snapshot, file, header.cluster_id)


def store_snapshot(target: Target, file: BinaryIO, cluster_id: int, time: float) -> StoredSnapshot:
    """Store a snapshot file that was taken at the Unix time `time`."""
    return _store(target, source.describe(file, "", 0, time), file, cluster_id)


def _store(
    target: Target, snapshot: StoredSnapshot, file: BinaryIO, cluster_id: int
) -> StoredSnapshot:
    """A lower revision than the newest begins a history, so retention keeps the state before it."""
    catalog = read_catalog(target)
    check_cluster_id(catalog, cluster_id)
    number = history = catalog.next_number
    if catalog.periods and snapshot.revision >= catalog.periods[-1].last_revision:
        history = catalog.periods[-1].history
    snapshot = replace(snapshot, series=format.new_series(number, history, cluster_id))
    target.write(snapshot.name, file)
    return snapshot
