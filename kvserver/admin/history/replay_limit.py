"""Decides how far back the history can be replayed without delaying the cluster's writes.

To serve a watch from a past revision, etcd reads all later revisions of all keys. Writes wait
meanwhile, about a second for 400,000 versions. So only recent revisions are replayed, unless the
user asks for more. Keydeck needs no such limit, because it reads old revisions in small batches.

"Recent" is limited both in revisions and in bytes. etcd doesn't report the size of a revision, so
this module measures it, going backwards in steps. Each step watches all keys from a slightly older
revision, and adds up the sizes of the events. A step that reaches very large revisions delays
writes too. To make that rare, measured sizes are cached, and steps are short in large databases."""

from __future__ import annotations

import math
import threading
from contextlib import closing, suppress

from kvserver.client import CallFailed, Client
from kvserver.client.key_ranges import FROM_NUL
from kvserver.client.waiting import monotonic
from kvserver.client.watch_stream import WatchStream
from kvserver.errors import Code
from kvserver.proto import changes_pb2, rpc_pb2

RECENT_REVISIONS = 5_000
RECENT_BYTES_MAX = 16 * 1024 * 1024
EVENT_BYTES = 1000
"""Added to the size of each event, because many small events are slow to read too."""
SMALL_DATABASE_BYTES = 2 * 1024 * 1024
"""A database up to this size needs no measuring."""
FIRST_STEP_REVISIONS = 8
STEP_REVISIONS_MAX = 250
SHORT_STEP_REVISIONS = 32
LARGE_DATABASE_BYTES = 48 * 1024 * 1024
"""A larger database is measured in short steps. This is the size of SHORT_STEP_REVISIONS revisions
that each reach etcd's default request limit, 1.5 MiB."""
LARGE_DATABASE_REVISIONS = 1_000
"""The maximum number of revisions to replay in a large database. It is lower than RECENT_REVISIONS,
because each of the short steps takes etcd 100 ms."""
STEP_SECONDS = 20.0
SIZES_KEPT_SECONDS = 60.0
"""How long measured sizes are cached. A restored cluster reuses revisions for other changes."""
UNMEASURED_REVISIONS = 500
"""The maximum number of revisions to replay if their sizes can't be measured, because the user may
not read all keys."""
REVISION_LIMITS = (RECENT_REVISIONS, LARGE_DATABASE_REVISIONS, UNMEASURED_REVISIONS)


def replay_delays_writes(client: Client) -> bool:
    """Whether a replay may delay writes, as it does on etcd. The member is assumed to run etcd
    unless it serves Keydeck's Changes service."""
    try:
        client.read(lambda stubs: stubs.changes.Authors, changes_pb2.AuthorsRequest())
    except CallFailed as error:
        # A member that denies access to the service has the service, so it runs Keydeck.
        return error.code is not Code.PERMISSION_DENIED
    return False


class ReplayLimit:
    """The measured sizes of one cluster's recent revisions. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._sizes: dict[int, int] = {}
        self._cleared_at = monotonic()

    def recent_start(self, client: Client, newest: int, compacted: int, until: int = 0) -> int:
        """Return the oldest revision from which a replay doesn't delay writes, or 1 if the whole
        history can be replayed. Raises `CallFailed` if a call fails.

        `newest` is the current revision, and `compacted` the compact revision. `until`, unless it
        is 0, is the last revision that the caller wants. If even that revision is too old to
        replay, nothing is measured, and the result is greater than `until`."""
        if not replay_delays_writes(client):
            return 1
        oldest = max(compacted, 1) + 1
        start = max(oldest, newest - RECENT_REVISIONS + 1)
        step_max = STEP_REVISIONS_MAX
        database_bytes = _database_bytes(client)
        if database_bytes > LARGE_DATABASE_BYTES:
            start = max(start, newest - LARGE_DATABASE_REVISIONS + 1)
            step_max = SHORT_STEP_REVISIONS
        if 0 < until < start:
            return start
        if database_bytes > SMALL_DATABASE_BYTES:
            try:
                start = _after_large_changes(client, start, newest)
            except CallFailed as error:
                if error.code not in (Code.PERMISSION_DENIED, Code.OUT_OF_RANGE):
                    raise
                start = max(start, newest - UNMEASURED_REVISIONS + 1)
            else:
                with self._lock:
                    start = self._measured_start(client, start, newest, step_max)
        return 1 if start == oldest else start

    def _measured_start(self, client: Client, first: int, newest: int, step_max: int) -> int:
        """Return the oldest revision, not below `first`, from which a replay up to `newest` reads
        at most RECENT_BYTES_MAX. Each step measures up to `step_max` revisions."""
        if monotonic() - self._cleared_at > SIZES_KEPT_SECONDS:
            self._sizes = {}
            self._cleared_at = monotonic()
        sizes = {at: size for at, size in self._sizes.items() if first <= at <= newest}
        self._sizes = sizes
        left_bytes = RECENT_BYTES_MAX
        for revision in range(newest, first - 1, -1):
            if revision not in sizes:
                # Assume that the next older revisions are as large as the last measured revision.
                expected_bytes = max(sizes.get(revision + 1, 0), EVENT_BYTES)
                fitting_revisions = left_bytes // expected_bytes
                # A step covers about as many revisions as all earlier steps together.
                doubled_step = newest - revision + FIRST_STEP_REVISIONS
                step = min(fitting_revisions + 1, doubled_step, step_max)
                last_measured = max((at for at in sizes if at < revision), default=first - 1)
                step_start = max(last_measured, revision - step) + 1
                sizes.update(_measure(client, step_start, revision))
            if revision not in sizes or sizes[revision] > left_bytes:
                return revision + 1
            left_bytes -= sizes[revision]
        return first


def _database_bytes(client: Client) -> float:
    """The size in use; infinite if it is unknown."""
    with suppress(CallFailed):  # some releases give the status only to root
        return client.status().dbSizeInUse
    return math.inf


def _after_large_changes(client: Client, start: int, newest: int) -> int:
    """Return `start`, or a later revision if very many keys were added or deleted since then.

    This compares key counts instead of using a watch, because a single revision can delete a
    million keys."""

    def keys_at(revision: int) -> int:
        return client.range(FROM_NUL, FROM_NUL, revision=revision, count_only=True).count

    keys_now = keys_at(newest)
    span = newest - start + 1
    while span > 0 and abs(keys_now - keys_at(newest - span)) * EVENT_BYTES > RECENT_BYTES_MAX:
        span //= 2
    return newest - span + 1


def _measure(client: Client, first: int, last: int) -> dict[int, int]:
    """Return the size in bytes of each revision from `first` to `last`, or nothing if they were
    compacted meanwhile. If they don't fit in a response, each counts as too large."""
    sizes = dict.fromkeys(range(first, last + 1), 0)
    request = rpc_pb2.WatchCreateRequest(key=FROM_NUL, range_end=FROM_NUL, start_revision=first)
    transport = client.transport
    try:
        with closing(WatchStream(transport, transport.reachable(), seconds=STEP_SECONDS)) as stream:
            stream.create(request)
            for response in stream:
                if response.canceled:
                    break
                for event in response.events:
                    if event.kv.mod_revision > last:
                        return sizes
                    sizes[event.kv.mod_revision] += EVENT_BYTES + event.ByteSize()
                if sizes[last]:
                    return sizes
    except CallFailed as error:
        if error.code is not Code.RESOURCE_EXHAUSTED:
            raise
        return dict.fromkeys(sizes, RECENT_BYTES_MAX + 1)
    return {}
