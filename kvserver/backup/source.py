"""Reads snapshots, changes and leases from a cluster. All functions raise `CallFailed`."""

from __future__ import annotations

import math
import os
import tempfile
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from typing import BinaryIO

from kvserver.backup import format
from kvserver.backup.errors import Damaged, ForeignBackup
from kvserver.backup.format import StoredSnapshot
from kvserver.backup.recording import Recording, Sample
from kvserver.backup.target import Target
from kvserver.client import CallFailed, Client
from kvserver.client.key_ranges import FROM_NUL
from kvserver.client.snapshot_download import SnapshotDownload
from kvserver.client.watch_stream import (
    FIRST_CHOSEN_ID,
    WatchStream,
    cancellation_error,
    refuse_proxy,
)
from kvserver.errors import BackupError
from kvserver.platform.clock import SystemClock
from kvserver.proto import kv_pb2, rpc_pb2
from kvserver.storage.backend.tables import KEY, META, SCHEDULED_COMPACT_REVISION
from kvserver.storage.bbolt.digest import SnapshotFile
from kvserver.storage.bbolt.format import ImageError
from kvserver.storage.mvcc.revision import main_of

DOWNLOAD_SECONDS = 3600.0
LEASES_SECONDS = 1.0
"""The time for reading the TTLs of one batch. Changes must not wait longer for them."""

clock = SystemClock()


def read_sample(client: Client) -> Sample:
    asked = clock.wall()
    header = client.range(FROM_NUL, count_only=True).header
    return Sample(header.cluster_id, header.raft_term, header.revision, asked, clock.wall())


def read_ttls(client: Client, leases: Iterable[int]) -> dict[int, int]:
    """Return the granted TTL in seconds of the leases that exist, as far as the time allows."""
    found, deadline = {}, clock.monotonic() + LEASES_SECONDS
    with suppress(CallFailed):
        for lease in leases:
            if (left := deadline - clock.monotonic()) <= 0:
                break
            response = client.with_options(timeout_seconds=left, is_series=True).get_lease(lease)
            if response.grantedTTL > 0:
                found[lease] = response.grantedTTL
    return found


def check_watch(client: Client) -> None:
    """Fail if the changes would come through etcd's gRPC proxy, whose keys may differ from those in
    a snapshot."""
    refuse_proxy(client.transport, next(client.transport.reachable_endpoints()), FROM_NUL, FROM_NUL)


def open_watch(client: Client, start_revision: int) -> WatchStream:
    endpoint = next(client.transport.reachable_endpoints())
    stream = WatchStream(client.transport, endpoint, needs_leader=True, probes_idle=True)
    stream.create(
        rpc_pb2.WatchCreateRequest(
            key=FROM_NUL,
            range_end=FROM_NUL,
            start_revision=start_revision,
            watch_id=FIRST_CHOSEN_ID,
        )
    )
    return stream


def follow(stream: WatchStream, recording: Recording, on_created: Callable[[], None]) -> None:
    """Pass whole revisions from a watch to `recording`, until one of the two ends."""
    events: list[kv_pb2.Event] = []
    for response in stream:
        now = clock.wall()
        if response.compact_revision:
            recording.end(f"the changes before revision {response.compact_revision} were compacted")
        elif response.canceled:
            raise cancellation_error(response, stream.endpoint)
        elif response.created:
            on_created()
        for event in response.events:
            if events and events[0].kv.mod_revision != event.kv.mod_revision:
                recording.add_revision(events, now)
                events = []
            events.append(event)
        if events and response.events and not response.fragment:
            recording.add_revision(events, now)
            events = []
        if recording.ended.is_set():
            return


def check_cluster(target: Target, cluster_id: int) -> None:
    """Raise `ForeignBackup` if the target has snapshots of another cluster, or `TargetError`."""
    for snapshot in format.list_snapshots(target):
        if (other := format.cluster_of(snapshot.series)) != cluster_id:
            raise ForeignBackup(
                f"{target.url} has backups of the cluster {other:x}, but this is the cluster "
                f"{cluster_id:x}: use another URL"
            )


def save_snapshot(client: Client, target: Target) -> StoredSnapshot:
    """Store one snapshot of a cluster, without changes. Also raises `BackupError` or `OSError`."""
    sample = read_sample(client)
    check_cluster(target, sample.cluster_id)
    series = format.new_series(sample.cluster_id, sample.asked)
    with download(client, series, sample.revision, threading.Event()) as (snapshot, file):
        target.write(snapshot.name, file)
    return snapshot


def store_snapshot(target: Target, file: BinaryIO, cluster_id: int, time: float) -> StoredSnapshot:
    """Store a snapshot file that was taken at the Unix time `time`. Raises `BackupError`."""
    check_cluster(target, cluster_id)
    snapshot = _describe(file, format.new_series(cluster_id, time), time)
    target.write(snapshot.name, file)
    return snapshot


@contextmanager
def download(
    client: Client, series: str, revision_min: int, cancelled: threading.Event
) -> Iterator[tuple[StoredSnapshot, BinaryIO]]:
    """Download a snapshot to a temporary file, and check it. Also raises `BackupError`."""
    endpoint = next(client.transport.reachable_endpoints())
    with tempfile.TemporaryFile() as file:
        chunks = SnapshotDownload(client.transport, endpoint, DOWNLOAD_SECONDS)
        time = clock.wall()
        try:
            for chunk in chunks:
                if cancelled.is_set():
                    raise BackupError("the snapshot was cancelled")
                file.write(chunk)
        finally:
            chunks.cancel()
        snapshot = _describe(file, series, time)
        if snapshot.revision < revision_min:
            raise BackupError(f"the snapshot of {endpoint} is behind the cluster")
        yield snapshot, file


def _describe(file: BinaryIO, series: str, time: float) -> StoredSnapshot:
    """Check a snapshot's digest and pages, read its revisions, and rewind the file."""
    file.flush()
    try:
        opened = SnapshotFile("", file.fileno())
        opened.verify_digest()
        opened.image.check()
        buckets = {bucket.name: bucket for bucket in opened.image.buckets()}
        compacted = main_of(buckets[META.encode()].get(SCHEDULED_COMPACT_REVISION) or b"")
        last, _ = next(buckets[KEY.encode()].descending(), (b"", b""))
    except (ImageError, KeyError) as error:
        raise Damaged(f"the snapshot is invalid: {error}") from None
    size = file.seek(-format.DIGEST_BYTES, os.SEEK_END) + format.DIGEST_BYTES
    digest = file.read(format.NAME_DIGEST_BYTES).hex()
    file.seek(0)
    revision = max(main_of(last), compacted, 1)
    return StoredSnapshot(series, math.ceil(time), compacted, revision, digest, size)
