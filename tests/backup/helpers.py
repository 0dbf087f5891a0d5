"""Runs backups in the test's process, and writes small ones without a cluster."""

from __future__ import annotations

import contextlib
import hashlib
import io
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, BinaryIO

from kvserver.backup import (
    Moment,
    Policy,
    Retention,
    Runner,
    Source,
    Target,
    TargetError,
    format,
    init_backup,
    read_catalog,
    snapshot_file,
)
from kvserver.backup.format import Changes, Head, Origin, Point, StoredSnapshot
from kvserver.backup.target import Directory
from kvserver.backup.users import AuthVersion, Users, users_in
from kvserver.client import Client
from kvserver.errors import BackupError
from kvserver.proto import auth_pb2, kv_pb2, lease_pb2, rpc_pb2
from kvserver.storage.bbolt.digest import open_snapshot_file
from kvserver.storage.bbolt.tables import BUCKETS
from kvserver.storage.bbolt.writer import ImageWriter
from kvserver.storage.mvcc.revision import revision_key
from tests.support.members.servers import ServerProcess, wait_until

SECONDS_MAX = 120.0
QUICK = Policy(
    retention=Retention(),
    upload_seconds=0.1,
    unobserved_seconds_max=SECONDS_MAX,
    stop_seconds=SECONDS_MAX,
)
"""A policy with which a slow machine causes no gap."""


def client_of(*servers: ServerProcess, **options: Any) -> Client:
    """Return a client that, like that of `kvctl backup run`, also uses a rewound cluster."""
    with Client([server.client_url for server in servers], timeout_seconds=30, **options) as client:
        return Client(replace(client.config, follows_any_cluster=True))


@contextlib.contextmanager
def backing_up(source: Client | Source, target: Target, **changes: Any) -> Iterator[Runner]:
    """Run a backup until the block ends. The block begins when the present can be restored."""
    if isinstance(source, Client):
        source = UnreliableSource(source)
    init_backup(target)
    runner = Runner(source, target, replace(QUICK, **changes))
    runner.start()
    try:
        wait_until(lambda: runner.progress.has_begun, SECONDS_MAX, "the first snapshot")
        wait_restorable(runner)
        wait_until(lambda: has_users(target), SECONDS_MAX, "the passwords")
        wait_restorable(runner)
        yield runner
    finally:
        runner.stop()


def has_users(target: Target) -> bool:
    """Whether the newest series has a copy of the users in their newest state."""
    series = max(origin.series for origin in format.list_origins(target))
    files = format.list_users(target, series)
    newest = max((file.state for file in files), default=None)
    return any(file.is_copy and file.state == newest for file in files)


def run_briefly(runner: Runner) -> None:
    """Run a backup that is expected to fail, and stop it if it doesn't."""
    init_backup(runner.target)
    timer = threading.Timer(SECONDS_MAX, runner.stop)
    timer.start()
    try:
        runner.run()
    finally:
        timer.cancel()


def wait_restorable(runner: Runner) -> float:
    """Wait until all earlier writes can be restored; return a time that has exactly these."""

    def wait_for_now() -> float:
        now = max(time.time(), runner.progress.snapshot_time)
        what = f"the backup has reached {now}"
        wait_until(lambda: runner.progress.restorable_until >= now, SECONDS_MAX, what)
        return now

    wait_for_now()  # the backup may see the last write only after the test did
    return wait_for_now()


class Unreliable(Directory):
    """A directory that fails while `is_down` is set. While `is_full` is set, writes fail."""

    is_down = is_full = False

    def list(self, folder: str, after: str = "") -> Iterator[tuple[str, int]]:
        self._check(self.is_down)
        return super().list(folder, after)

    def write(self, name: str, file: BinaryIO) -> None:
        self._check(self.is_down)
        if self.is_full:
            raise TargetError("the target is full")
        super().write(name, file)

    def _check(self, fails: bool) -> None:
        if fails:
            raise TargetError("the target is down")


class UnreliableSource(Source):
    """A real cluster whose snapshots and leases fail on request. It records some calls."""

    fails_snapshots = fails_leases = False
    finds_leases = True
    unanswered_lease = 0

    def __init__(self, client: Client, **limits: Any) -> None:
        super().__init__(client, **limits)
        self.downloads = 0
        self.fragments: list[bool] = []

    def download(self, *arguments: Any) -> StoredSnapshot:
        if self.fails_snapshots:
            raise BackupError("the snapshot has failed")
        self.downloads += 1
        return super().download(*arguments)

    def get_lease(self, lease: int) -> rpc_pb2.LeaseTimeToLiveResponse:
        if self.fails_leases:
            raise BackupError("the lease can't be read")
        if lease == self.unanswered_lease:
            return rpc_pb2.LeaseTimeToLiveResponse()  # as from a member that lags
        return super().get_lease(lease if self.finds_leases else 404)

    def watch(self, start_revision: int, *, fragments: bool) -> Any:
        self.fragments.append(fragments)
        return super().watch(start_revision, fragments=fragments)


def newest_in(target: Target) -> Moment:
    """Return the last state of the newest timeline."""
    catalog = read_catalog(target)
    return catalog.of_timeline(catalog.newest().timeline).find()


def restored_ttls(moment: Moment) -> tuple[dict[int, int], str]:
    with snapshot_file(moment) as (path, restored), open_snapshot_file(path) as file:
        rows = [row for pairs in dict(file.image.tables())[b"lease"] for _, row in pairs]
    leases = map(lease_pb2.Lease.FromString, rows)
    return {lease.ID: lease.TTL for lease in leases}, " ".join(restored.notes)


def restored_users(moment: Moment) -> tuple[bool, dict[str, auth_pb2.User], str]:
    with snapshot_file(moment) as (path, restored), open_snapshot_file(path) as file:
        found = users_in(file.image)
    users = {n.decode(): auth_pb2.User.FromString(u) for n, u in found.tables["authUsers"].items()}
    return found.version.is_enabled, users, " ".join(restored.notes)


def files_in(directory: Path) -> dict[str, bytes]:
    found = (path for path in directory.rglob("*") if path.is_file())
    return {str(path.relative_to(directory)): path.read_bytes() for path in found}


def put(revision: int, value: str = "v") -> kv_pb2.Event:
    """Return the event of a cluster in which every revision writes the key `k`."""
    kv = kv_pb2.KeyValue(key=b"k", value=f"{value}{revision}".encode(), mod_revision=revision)
    kv.create_revision, kv.version = 2, revision - 1
    return kv_pb2.Event(kv=kv)


def write_series(
    target: Target,
    start: int,
    revisions: range,
    snapshots: Sequence[int],
    value: str = "v",
    *,
    timeline: int = 1,
    continues: bool = False,
    lease: lease_pb2.Lease | None = None,
) -> str:
    """Write a series that begins at the time `start` with the first of `revisions`, and has a
    revision every 10 s, two in each file. The snapshots are compacted. It ends 5 s after the last
    revision. If it `continues` the newest series, its first revision may be a new one."""
    catalog = read_catalog(target)
    origin = Origin(
        format.new_series(catalog.next_number, timeline, 1), Point.at(revisions[0], start)
    )
    series, stored = origin.series, revisions[0]
    if continues:
        parent = catalog.newest().series[-1]
        origin, stored = (
            replace(origin, parent=parent.name, parent_end=parent.end),
            parent.end.revision,
        )
    times = {number: start + 10 * index for index, number in enumerate(revisions)}
    for index, number in enumerate(snapshots):
        data = _image(number, value, lease)
        size, digest = len(data), data[-32:-24].hex()
        snapshot = StoredSnapshot(series, index, times[number], number, number, size, digest)
        target.write(snapshot.name, io.BytesIO(data))
    for first in range(stored + 1, revisions[-1] + 1, 2):
        numbers = [n for n in (first, first + 1) if n in times]
        body = rpc_pb2.WatchResponse(events=[put(n, value) for n in numbers]).SerializeToString()
        changes = Changes(body, [times[n] * 1000 for n in numbers], {})
        format.write_changes(target, series, first, 0, changes)
    format.write_head(target, origin, Head(revisions[-1], times[revisions[-1]] + 5, revisions[-1]))
    return series


def write_users_files(target: Target, series: str, events: str) -> None:
    """Write the users files of a series. In `events`, "3@100" is a change to the version 3 at the
    Unix time 100, and "3" is a copy of that version."""
    for index, event in enumerate(events.split()):
        revision, _, time = event.partition("@")
        state = format.UsersState(series, 0, AuthVersion(int(revision), True))
        point = Point.at(0, int(time or 0))
        file = format.UsersFile(index, state, point, point, is_copy=not time)
        format.write_users(target, file, Users.of(state.version, [], []))


def _image(revision: int, value: str, lease: lease_pb2.Lease | None) -> bytes:
    tables = {"key": {revision_key(revision, 0): put(revision, value).kv.SerializeToString()}}
    if lease:
        tables["lease"] = {lease.ID.to_bytes(8): lease.SerializeToString()}
    return image_of(tables)


def image_of(tables: Mapping[str, Mapping[bytes, bytes]]) -> bytes:
    """Return a snapshot file with these rows."""
    writer = ImageWriter()
    for bucket in BUCKETS:
        writer.begin(bucket.encode())
        if tables.get(bucket):
            writer.add(sorted(tables[bucket].items()))
        writer.end()
    metas = writer.finish()
    data = metas + writer.take()[len(metas) :]
    return data + hashlib.sha256(data).digest()
