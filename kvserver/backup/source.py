"""Reads from the cluster everything that a backup needs:

- Snapshots, which are checked after the download.
- Changes, from a watch of all keys.
- The authors of the changes, from every member.
- *Samples*: readings of the cluster's revision, Raft position and auth revision. The backup uses
  them to timestamp the changes, and to notice that the cluster was restored.
"""

from __future__ import annotations

import asyncio
import math
import os
import threading
from bisect import bisect_left
from collections.abc import Callable, Generator, Iterator
from contextlib import closing, suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import BinaryIO, NamedTuple

from kvserver.admin.fan_out import fan_out
from kvserver.admin.history.changes_service import AuthorInquiry, read_authors
from kvserver.backup import format, users
from kvserver.backup.errors import Damaged
from kvserver.backup.format import StoredSnapshot
from kvserver.backup.index import Authors
from kvserver.backup.recording import Recording, Sample
from kvserver.backup.threads import in_thread
from kvserver.client import CallFailed, Client, Compacted
from kvserver.client.config import Endpoint
from kvserver.client.key_ranges import FROM_NUL
from kvserver.client.member_urls import cluster_endpoints
from kvserver.client.snapshot_download import SnapshotDownload
from kvserver.client.watch_stream import (
    FIRST_CHOSEN_ID,
    WatchStream,
    cancellation_error,
    refuse_proxy,
)
from kvserver.errors import BackupError
from kvserver.platform.clock import Clock, SystemClock
from kvserver.proto import kv_pb2, rpc_pb2
from kvserver.storage.backend.tables import KEY, META, SCHEDULED_COMPACT_REVISION
from kvserver.storage.bbolt.digest import SnapshotFile
from kvserver.storage.bbolt.format import ImageError
from kvserver.storage.mvcc.revision import main_of

WATCH_BYTES_MAX = 64 * 1024 * 1024
DOWNLOAD_SECONDS = 86400.0
STALL_SECONDS = 300.0
"""The longest wait for a chunk of a snapshot. Keepalive pings aren't enough, because a member whose
disk hangs still answers them."""
PREPARED_BYTES_PER_SECOND_MIN = 1_000_000
"""The slowest expected rate at which a member prepares a snapshot. It extends the timeout of the
first chunk, because Keydeck first reads its whole database."""
HASH_SECONDS = 120.0
STATUS_SECONDS = 2.0
AUTHORS_SECONDS = 10.0


class _Responder(NamedTuple):
    endpoint: Endpoint
    revision: int


class Source:
    """The cluster that is backed up, and the clock that timestamps its changes. The client's
    user needs the root role. Methods raise `CallFailed`, and any thread may call them."""

    def __init__(
        self,
        client: Client,
        clock: Clock | None = None,
        *,
        watch_bytes_max: int = WATCH_BYTES_MAX,
        stall_seconds: float = STALL_SECONDS,
    ) -> None:
        self.clock = clock or SystemClock()
        self._client = client
        self._watch_bytes_max = watch_bytes_max
        self._stall_seconds = stall_seconds
        self._stalled: Endpoint | None = None

    def revision(self) -> int:
        return self._client.revision()

    def member_ids(self) -> set[int]:
        return {member.ID for member in self._client.list_members().members}

    def authors(self, revisions: range) -> Authors:
        """Ask all members who wrote `revisions`. Only the member that received a write knows the
        client's address. A member that hasn't applied all of them yet counts as unanswered."""
        voters, responding = self._responding_members()
        names = {member.endpoint: name for name, member in responding.items()}
        inquiry = AuthorInquiry(self._client, names, AUTHORS_SECONDS)
        found = {}
        with suppress(CallFailed):  # `inquiry` has noted the reason
            found = read_authors(inquiry.ask, revisions)
        applied = {name: member.revision for name, member in responding.items()}
        lagging = {name for name in applied if applied[name] < revisions[-1]} - inquiry.etcd_members
        answered = frozenset(applied.keys() - lagging - inquiry.unanswered)
        return Authors(found, answered, voters - answered, inquiry.etcd_members, applied)

    def _responding_members(self) -> tuple[frozenset[str], dict[str, _Responder]]:
        """Return the names of the voters, and the endpoint and revision of each that responds."""
        client = self._client
        listed = client.list_members(serializable=True)
        names = {
            member.ID: member.name or f"{member.ID:x}"
            for member in listed.members
            if not member.isLearner
        }
        results = fan_out(
            client,
            cluster_endpoints(client.config.endpoints, listed.members),
            lambda stubs: stubs.maintenance.Status,
            rpc_pb2.StatusRequest(),
            STATUS_SECONDS,
        )
        headers = {one.endpoint: one.response.header for one in results if one.response}
        # Advertised URLs come last and win, because a configured endpoint may be a load balancer.
        return frozenset(names.values()), {
            names[header.member_id]: _Responder(endpoint, header.revision)
            for endpoint, header in headers.items()
            if header.cluster_id == listed.header.cluster_id and header.member_id in names
        }

    def get_lease(self, lease: int) -> rpc_pb2.LeaseTimeToLiveResponse:
        return self._client.get_lease(lease)

    def hash_kv(self, revision: int) -> rpc_pb2.HashKVResponse:
        return self._client.with_options(timeout_seconds=HASH_SECONDS).hash_kv(revision)

    def check_access(self, sample: Sample) -> None:
        """Raise `CallFailed` if the user lacks the root role, or if the endpoint is etcd's gRPC
        proxy. The proxy is refused because its keys may differ from the keys in a snapshot."""
        refuse_proxy(self._client.transport, FROM_NUL, FROM_NUL)
        if sample.auth.is_enabled:
            self._client.get_user("root")

    def sample(self, compacted: int = 0) -> Sample:
        """Read the cluster's current position. `compacted` is the compact revision of the previous
        sample. Raises `BackupError` during a CORRUPT alarm, so that nothing is stored."""
        try:
            return self._sample(compacted)
        except CallFailed:
            # Sign in again next time. A restored etcd doesn't answer a call with an old token,
            # because it waits for the Raft index in that token.
            self._client.transport.forget_token()
            raise

    def _sample(self, compacted: int) -> Sample:
        client = self._client
        asked = self.clock.wall()
        clock_offset = asked - self.clock.monotonic()
        header = client.range(FROM_NUL, count_only=True).header
        answered = self.clock.wall()
        oldest = min(max(compacted, 1), header.revision)
        if not self._is_readable(oldest):
            # Search for the first readable revision, which is the compact revision.
            compacted = bisect_left(range(header.revision), True, lo=oldest, key=self._is_readable)
        auth = users.read_version(client)
        # A load balancer may send this call to a member that hasn't reached `header.revision`.
        # So `surplus_max` uses the lower of the two revisions.
        status = client.status()
        if any("CORRUPT" in text for text in status.errors):
            raise BackupError(
                "can't back up: the cluster has a CORRUPT alarm, so a member may send wrong data"
            )
        return Sample(
            cluster_id=header.cluster_id,
            term=header.raft_term,
            revision=header.revision,
            asked=asked,
            answered=answered,
            clock_offset=clock_offset,
            compact_revision=compacted,
            auth=auth,
            # The surplus is the Raft index minus the revision. Each revision needs a Raft entry, so
            # a falling surplus indicates a restore. Writes continue between the calls, so only the
            # bounds of the surplus are known.
            surplus_min=status.raftIndex - client.revision(),
            surplus_max=status.raftIndex - min(header.revision, status.header.revision),
        )

    def _is_readable(self, revision: int) -> bool:
        try:
            self._client.range(FROM_NUL, revision=revision, count_only=True)
        except Compacted:
            return False
        return True

    def watch(self, start_revision: int, *, fragments: bool) -> Watch:
        """Return a watch that isn't open yet. Without `fragments`, a response above
        `watch_bytes_max` ends it."""
        config = replace(self._client.config, receive_bytes_max=self._watch_bytes_max)
        return Watch(Client(config), self.clock, start_revision, fragments)

    def download(
        self, file: BinaryIO, revision_min: int, on_data: Callable[[], None] = lambda: None
    ) -> StoredSnapshot:
        """Write a snapshot to `file`, and check it. `on_data` is called for each chunk, and can
        cancel the download by raising an error.

        Raises `BackupError` if the snapshot is invalid, stalls, or has a revision below
        `revision_min`."""
        endpoint = self._snapshot_endpoint()
        time = 0.0
        with closing(self._chunks(endpoint)) as chunks:
            for chunk in chunks:
                if not time:
                    time = self.clock.wall()  # all changes in the snapshot are older than this
                on_data()
                file.write(chunk)
        snapshot = describe(file, time)
        if snapshot.revision < revision_min:
            raise BackupError(
                f"can't use the snapshot of {endpoint}, because that member is behind the cluster: "
                f"the snapshot has revision {snapshot.revision}, expected at least {revision_min}"
            )
        return snapshot

    def _snapshot_endpoint(self) -> Endpoint:
        """Choose the member from which to download a snapshot. This is the client's current member,
        but if a download from that member has stalled, the other members are preferred."""
        endpoint = self._client.transport.reachable()
        other_endpoints = tuple(
            other for other in self._client.config.endpoints if other != endpoint
        )
        if endpoint != self._stalled:
            return endpoint
        with Client(replace(self._client.config, endpoints=(*other_endpoints, endpoint))) as client:
            return client.transport.reachable()

    def _chunks(self, endpoint: Endpoint) -> Generator[bytes, None, None]:
        """Yield the chunks of a member's snapshot. The download uses a separate connection, so that
        it doesn't delay the samples on a slow link."""
        preparation_seconds = self._client.status().dbSize / PREPARED_BYTES_PER_SECOND_MIN
        # `due` is the time at which the next chunk is expected.
        due = self.clock.monotonic() + preparation_seconds
        has_ended = threading.Event()
        has_stalled = threading.Event()

        def close_if_stalled() -> None:
            while not has_ended.wait(self._stall_seconds / 10):
                if self.clock.monotonic() - due > self._stall_seconds:
                    has_stalled.set()
                    own_client.close()
                    return

        with Client(self._client.config) as own_client:
            threading.Thread(target=close_if_stalled, name="backup_stall", daemon=True).start()
            try:
                for chunk in SnapshotDownload(own_client.transport, endpoint, DOWNLOAD_SECONDS):
                    due = self.clock.monotonic()
                    yield chunk
            except CallFailed:
                if not has_stalled.is_set():
                    raise
                self._stalled = endpoint
                raise BackupError(
                    f"the download of the snapshot of {endpoint} has stalled: "
                    f"no data arrived for {self._stall_seconds:g} s"
                ) from None
            finally:
                has_ended.set()


@dataclass
class Watch:
    """A watch of all keys. `own_client` gives it a separate connection, and is closed with it.
    Methods raise `CallFailed` if the watch fails."""

    own_client: Client
    clock: Clock
    start_revision: int
    fragments: bool
    _stream: WatchStream | None = None

    def open(self) -> None:
        self._stream = WatchStream(self.own_client.transport, fragment_attempt=self.fragments)
        request = rpc_pb2.WatchCreateRequest(
            key=FROM_NUL,
            range_end=FROM_NUL,
            start_revision=self.start_revision,
            watch_id=FIRST_CHOSEN_ID,
        )
        self._stream.create(request)

    async def follow(
        self, recording: Recording, on_created: Callable[[], None], last: float
    ) -> None:
        """Pass this watch's revisions to `recording` in a thread, until the watch or the recording
        ends, or the revision `last` is reached. `on_created` is called on the event loop when the
        member has confirmed the watch."""
        assert self._stream is not None
        notify = partial(asyncio.get_running_loop().call_soon_threadsafe, on_created)
        await in_thread(follow, self._stream, recording, self.clock, notify, last)

    def needs_fragments(self, error: CallFailed) -> bool:
        return self._stream is not None and self._stream.needs_fragments(error)

    def close(self) -> None:
        """End the watch, also while another thread opens or follows it."""
        if self._stream is not None:
            self._stream.close()
        self.own_client.close()


def _revisions(
    stream: WatchStream, on_created: Callable[[], object], on_data: Callable[[], None]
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
        on_data()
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
    clock: Clock,
    on_created: Callable[[], object],
    last: float = math.inf,
) -> None:
    """Pass whole revisions from a watch to `recording`, until one of the two ends or the revision
    `last` is reached."""
    for events in _revisions(stream, on_created, lambda: recording.note_data(clock.wall())):
        if events:
            recording.add_revision(events, clock.wall())
        else:
            recording.end(f"the changes after revision {recording.received} are compacted")
        if recording.ended.is_set() or recording.received >= last:
            return


def describe(file: BinaryIO, time: float) -> StoredSnapshot:
    """Check a snapshot file that was taken at the Unix time `time`, rewind it, and return its
    description. The result's `series` is still empty. Raises `Damaged` if the digest or a page is
    wrong."""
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
    return StoredSnapshot("", 0, math.ceil(time), compacted, revision, size, digest)
