"""Reads samples, changes and snapshots from a cluster. All functions raise `CallFailed`."""

from __future__ import annotations

import math
import os
import threading
from bisect import bisect_left
from collections.abc import Callable, Generator, Iterator
from contextlib import closing, contextmanager
from dataclasses import replace
from typing import BinaryIO

from kvserver.backup import format, users
from kvserver.backup.errors import Damaged
from kvserver.backup.format import StoredSnapshot
from kvserver.backup.recording import Recording, Sample
from kvserver.backup.target import temporary_file
from kvserver.client import CallFailed, Client, Compacted
from kvserver.client.config import Endpoint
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

WATCH_BYTES_MAX = 64 * 1024 * 1024
DOWNLOAD_SECONDS = 86400.0
STALL_SECONDS = 300.0
"""The longest wait for a chunk of a snapshot. A member whose disk hangs still answers pings."""
PREPARED_BYTES_PER_SECOND_MIN = 1_000_000
"""Keydeck reads its whole database before the first chunk, which therefore gets more time."""

clock = SystemClock()


def read_sample(client: Client, compacted: int = 0) -> Sample:
    """`compacted` is the compact revision of the previous sample. Raises `BackupError` during a
    CORRUPT alarm, so that nothing is stored."""
    asked, offset = clock.wall(), clock.wall() - clock.monotonic()
    header = client.range(FROM_NUL, count_only=True).header
    answered, revision = clock.wall(), header.revision

    def is_readable(number: int) -> bool:
        try:
            return bool(client.range(FROM_NUL, revision=number, count_only=True))
        except Compacted:
            return False

    if not is_readable(min(max(compacted, 1), revision)):
        compacted = bisect_left(
            range(revision), True, min(max(compacted, 1), revision), key=is_readable
        )
    auth = users.read_version(client)
    status = client.status()  # behind a load balancer, it may be that of a member that is behind
    if any("CORRUPT" in text for text in status.errors):
        raise BackupError("the cluster has a CORRUPT alarm, so a member may send wrong data")
    index = status.raftIndex
    surplus = index - client.revision(), index - min(revision, status.header.revision)
    times = asked, answered, offset
    return Sample(header.cluster_id, header.raft_term, revision, *times, compacted, auth, *surplus)


def check_watch(client: Client) -> None:
    """Fail if the changes would come through etcd's gRPC proxy, whose keys may differ from those in
    a snapshot."""
    refuse_proxy(client.transport, next(client.transport.reachable_endpoints()), FROM_NUL, FROM_NUL)


@contextmanager
def open_watch(client: Client, start_revision: int, *, fragments: bool) -> Iterator[WatchStream]:
    """Watch all keys, on a separate connection: on a slow link, samples would wait behind them.

    Without `fragments`, a response above `WATCH_BYTES_MAX` ends the stream."""
    endpoint = next(client.transport.reachable_endpoints())
    request = rpc_pb2.WatchCreateRequest(
        key=FROM_NUL, range_end=FROM_NUL, start_revision=start_revision, watch_id=FIRST_CHOSEN_ID
    )
    with (
        Client(replace(client.config, receive_bytes_max=WATCH_BYTES_MAX)) as own,
        closing(
            WatchStream(
                own.transport, endpoint, needs_leader=True, probes_idle=True, fragments=fragments
            )
        ) as stream,
    ):
        stream.create(request)
        yield stream


def _revisions(
    stream: WatchStream, on_created: Callable[[], None], on_data: Callable[[float], None]
) -> Iterator[list[kv_pb2.Event]]:
    """Yield the events of each whole revision, and an empty list if the next one is compacted."""
    events: list[kv_pb2.Event] = []
    for response in stream:
        if response.compact_revision:
            yield []
        elif response.canceled:
            raise cancellation_error(response, stream.endpoint)
        elif response.created:
            on_created()
        on_data(clock.wall())
        for event in response.events:
            if events and events[0].kv.mod_revision != event.kv.mod_revision:
                yield events
                events = []
            events.append(event)
        if events and response.events and not response.fragment:
            yield events
            events = []


def follow(
    stream: WatchStream,
    recording: Recording,
    on_created: Callable[[], None],
    last: float = math.inf,
) -> None:
    """Pass whole revisions from a watch to `recording`, until one of the two ends or the revision
    `last` is reached."""
    for events in _revisions(stream, on_created, recording.note_data):
        if events:
            recording.add_revision(events, clock.wall())
        else:
            recording.end(f"the changes after revision {recording.received} are compacted")
        if recording.ended.is_set() or recording.received >= last:
            return


@contextmanager
def download(
    client: Client,
    series: str,
    index: int,
    revision_min: int,
    cancelled: threading.Event,
    on_data: Callable[[float], None] = lambda _: None,
) -> Iterator[tuple[StoredSnapshot, BinaryIO]]:
    """Download a snapshot to a temporary file, and check it. Also raises `BackupError`.

    It has its own connection: on a slow link, samples would wait behind its data. `on_data` gets
    the Unix time of each chunk."""
    endpoint = next(client.transport.reachable_endpoints())
    with temporary_file() as file:
        time = 0.0
        with closing(_chunks(client, endpoint)) as chunks:
            for chunk in chunks:
                time = time or clock.wall()  # the snapshot has no later change
                if cancelled.is_set():
                    raise BackupError("the snapshot was cancelled")
                on_data(clock.wall())
                file.write(chunk)
        snapshot = describe(file, series, index, time)
        if snapshot.revision < revision_min:
            raise BackupError(f"the snapshot of {endpoint} is behind the cluster")
        yield snapshot, file


def _chunks(client: Client, endpoint: Endpoint) -> Generator[bytes, None, None]:
    """Yield a member's snapshot. After a stall, `client` prefers another member."""
    due = client.status().dbSize / PREPARED_BYTES_PER_SECOND_MIN + clock.monotonic()
    has_ended, has_stalled = threading.Event(), threading.Event()

    def close_if_stalled() -> None:
        while not has_ended.wait(STALL_SECONDS / 10):
            if clock.monotonic() - due > STALL_SECONDS:
                has_stalled.set()
                return own.close()

    with Client(client.config) as own:
        threading.Thread(target=close_if_stalled, name="backup_stall", daemon=True).start()
        try:
            for chunk in SnapshotDownload(own.transport, endpoint, DOWNLOAD_SECONDS):
                due = clock.monotonic()
                yield chunk
        except CallFailed:
            if not has_stalled.is_set():
                raise
            client.transport.stream_failed(endpoint)
            raise BackupError(f"the snapshot of {endpoint} has stalled") from None
        finally:
            has_ended.set()


def describe(file: BinaryIO, series: str, index: int, time: float) -> StoredSnapshot:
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
    return StoredSnapshot(series, index, math.ceil(time), compacted, revision, size, digest)
