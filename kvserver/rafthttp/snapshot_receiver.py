"""Receives a database from the leader, stores it as a backend file and passes the snapshot to raft
(spec/peer.md §4.2, §4.3).

The leader sends its whole database if this member lags too far behind. The steps are:

1. Read the database's rows. A Keydeck leader sends the rows directly. etcd sends an image (a bbolt
   file), which is first written to a temporary file.
2. Write the rows to `<index>.snap.db`, an LMDB file whose applied index is the snapshot's index.
   Build the in-memory key index at the same time, so that step 4 is fast.
3. Pass the leader's SNAPSHOT message to raft.
4. Once the WAL has recorded the snapshot, `SnapshotInstaller` switches to the new file.

A crash leaves either a `tmp*` file, which the next start removes, or a complete `.snap.db`. The
next start uses the complete file if the WAL has a record of its snapshot.

Call this module only from the event loop. A worker thread does the file I/O, and the flush thread
writes to LMDB in short steps (member/disk/flush_thread.py)."""

from __future__ import annotations

import asyncio
import math
import os
import re
from collections.abc import AsyncIterator, Callable
from concurrent.futures import Executor, ThreadPoolExecutor
from functools import partial
from typing import Any, Protocol, TypeVar

from kvserver.errors import FatalError, KeydeckError
from kvserver.limits import FLUSH_BYTES_MAX, SNAPSHOT_DISK_RESERVE_BYTES, SNAPSHOT_READ_BYTES
from kvserver.membership.codec import encode_conf_state
from kvserver.membership.ids import format_id
from kvserver.membership.legacy_image import decode_legacy_image, store_legacy_membership
from kvserver.observability.histogram import Histogram, exponential
from kvserver.observability.logs import Logger
from kvserver.platform.scheduler import Scheduler
from kvserver.raft.types import Snapshot
from kvserver.rafthttp import row_frames
from kvserver.rafthttp.admission.identity import PeerRequestRejected
from kvserver.rafthttp.network import PeerNetwork
from kvserver.rafthttp.received_files import OpenBackend, ReceivedBackend, SpooledImage
from kvserver.rafthttp.stats import PeerStats
from kvserver.rafthttp.transfer import (
    ROWS_PATH,
    SIZE_HEADER,
    BodyReader,
    ProgressLog,
    RunningTransfers,
    TransferLimits,
    read_envelope,
    submit_cleanup,
)
from kvserver.storage.backend.api import FileBackend, Job, Pair, Pause
from kvserver.storage.backend.lmdb import LmdbBackend
from kvserver.storage.backend.tables import KEY
from kvserver.storage.bbolt.importer import Importer
from kvserver.storage.bbolt.reader import Image
from kvserver.storage.datadir import DISK_FULL, DataDir, make_room
from kvserver.storage.filesystem import FileSystem, require_space
from kvserver.storage.mvcc.index_builder import IndexBuilder, ReceivedIndex
from kvserver.transport import HttpRequest, HttpResponse

T = TypeVar("T")
Rows = AsyncIterator[tuple[bytes, list[Pair]]]
"""A database in small parts, each with the name of a table and some of its rows."""
INDEX_KEPT_SECONDS = 120.0
"""How long the key index of a received database is kept if the database isn't installed."""
RETRY_SECONDS = 3.0
"""How long the error response is delayed if the database can't be stored. Without the delay, etcd
would send the database again at once."""
FREE_AFTER_BYTES = 4 * 1024 * 1024
"""How much of a received image is read before its disk space is freed."""
LEAF_PAGES_PER_TURN = 16
"""How many leaf pages of a received database are copied before other work may run. Copying them
takes less than 1 ms."""


class Flusher(Protocol):
    """The interface of the flush thread."""

    def submit(self, job: Job, done: Callable[[Job], None]) -> None: ...


class _NonFatalFlush:
    """Runs a flush of the received database, and stores its error instead of raising it. So a
    failed flush ends the transfer, but doesn't stop the member."""

    def __init__(self, job: Job) -> None:
        self.job = job
        self.error: FatalError | None = None

    def run(self, pause: Pause) -> None:
        try:
            self.job.run(pause)
        except FatalError as error:
            self.error = error


class _Flushes:
    """Flushes a received database while its next rows arrive, one flush at a time."""

    def __init__(self, backend: FileBackend, flusher: Flusher, seconds: Histogram) -> None:
        self._backend = backend
        self._flusher = flusher
        self._seconds = seconds
        self._running: asyncio.Future[_NonFatalFlush] | None = None

    def start(self) -> None:
        """Start to write the buffered rows. The previous flush must be finished."""
        job = self._backend.begin_flush()
        assert job is not None
        loop = asyncio.get_running_loop()
        running: asyncio.Future[_NonFatalFlush] = loop.create_future()
        self._running = running
        attempt = _NonFatalFlush(job)
        began = loop.time()

        def done(_: Job) -> None:
            self._seconds.observe(loop.time() - began)
            running.set_result(attempt)

        self._flusher.submit(attempt, done)

    async def finish(self) -> None:
        """Wait for the running flush, if any. Raises `FatalError` if it has failed."""
        if self._running is not None:
            attempt = await asyncio.shield(self._running)
            self._running = None
            if attempt.error is not None:
                raise attempt.error
            self._backend.finish_flush(attempt.job)

    def when_idle(self, callback: Callable[[], None]) -> None:
        """Call `callback` as soon as the flush thread doesn't use the file."""
        if self._running is None or self._running.done():
            callback()
        else:
            self._running.add_done_callback(lambda _: callback())


class SnapshotReceiver:
    """Handles the leader's snapshot requests. It stores one database at a time."""

    def __init__(
        self,
        *,
        scheduler: Scheduler,
        network: PeerNetwork,
        flusher: Flusher,
        fs: FileSystem,
        directory: str,
        index: ReceivedIndex,
        map_bytes: Callable[[int], int],
        log: Logger,
        open_backend: OpenBackend = LmdbBackend,
        limits: TransferLimits = TransferLimits(),
        thread: Executor | None = None,
    ) -> None:
        """`directory` is where received databases are stored. `index` keeps the key index of a
        received database until the database is installed. `thread` runs the file operations, and
        must be an executor with one thread. The simulator passes its own `thread` and
        `open_backend`."""
        self._loop = scheduler.loop
        self._queue = scheduler.maintenance
        self._network = network
        self._flusher = flusher
        self._fs = fs
        self._directory = directory
        self._index = index
        self._map_bytes = map_bytes
        """Returns the size of LMDB's memory map for a database of the given size."""
        self._log = log
        self._open_backend = open_backend
        self._limits = limits
        self._thread = thread or ThreadPoolExecutor(1, thread_name_prefix="peer-receive")
        self._running = RunningTransfers()
        self._lock = asyncio.Lock()
        self._transfer_number = 0
        self._lacking_index = 0
        """The raft index of the last snapshot if the disk was too small for it, and otherwise 0."""
        self._lacking_bytes = 0
        self.has_lacked_space: asyncio.Future[None] = self._loop.create_future()
        self.discarded_bytes = 0
        """The bytes that failed transfers have added to the peers' statistics."""
        self.flush_seconds = Histogram(exponential(0.001, 2, 14))
        """The time to write and sync each part of a received database."""

    def stop(self) -> None:
        self._thread.shutdown(wait=False)

    def shortage(self, applied_index: int) -> str:
        """Return how much disk space this member needs to catch up, or "" if it lacks none."""
        if applied_index >= self._lacking_index:
            return ""
        megabytes = math.ceil((self._lacking_bytes + SNAPSHOT_DISK_RESERVE_BYTES) / 1e6)
        return (
            f"too little space for the leader's database: {megabytes:,} MB must be free in "
            f"{self._directory}; enlarge the disk or delete other files, and the member continues"
        )

    async def receive(self, request: HttpRequest) -> HttpResponse:
        """Receive and store a database snapshot from the leader, then pass its message to raft.
        Raises `PeerRequestRejected` for an invalid request; other errors become status 500. After a
        failure, the leader sends a new snapshot."""
        assert request.chunks is not None
        body = BodyReader(request.chunks, self._limits.stall_seconds)
        message = await read_envelope(body)
        network = self._network
        network.check_sender(message.from_)
        if message.to and message.to != network.identity.member_id:
            raise PeerRequestRejected(500, "failed to process raft message")
        snapshot = message.snapshot
        assert snapshot is not None
        peer = network.stats_of(message.from_)
        bytes_before = peer.received_bytes
        stats = peer.received
        started = self._loop.time()
        stats.begin()
        is_received = False
        try:
            async with self._running.run(message.term), self._lock:
                await self._store(request, body, message.from_, snapshot)
            is_received = True
        except (OSError, FatalError) as error:
            root = os.path.dirname(os.path.dirname(self._directory))
            has_made_room = make_room(self._fs, DataDir.at(root), error, self._log)
            size_bytes = peer.received_bytes - bytes_before
            # Discard the rest of the body: the sender may read the response only after sending it.
            while data := await body.read(SNAPSHOT_READ_BYTES):
                size_bytes += len(data)
            reason = str(error)
            if DISK_FULL.search(reason) and not has_made_room:
                # etcd announces no size, and its database can double when it is converted.
                is_announced = request.path == ROWS_PATH
                self._lacking_bytes = _announced_bytes(request) if is_announced else 2 * size_bytes
                self._lacking_index = snapshot.index
                reason = self.shortage(0)
                if not self.has_lacked_space.done():
                    self.has_lacked_space.set_result(None)
            self._log.error(
                "cannot store the leader's database; the leader will send it again", error=reason
            )
            await asyncio.sleep(RETRY_SECONDS)
            raise KeydeckError(reason) from None
        except (KeydeckError, asyncio.CancelledError) as error:
            self._log.warn(
                "failed to receive a database snapshot",
                sender=format_id(message.from_),
                error=str(error) or "the connection was closed",
            )
            raise
        finally:
            stats.end(is_received, self._loop.time() - started)
            if not is_received:
                self.discarded_bytes += peer.received_bytes - bytes_before
        network.check_sender(message.from_)  # the sender may have been removed meanwhile
        network.receive(message)
        cluster = format_id(network.identity.cluster_id)
        return HttpResponse(204, {"X-Etcd-Cluster-ID": cluster})

    async def _store(
        self, request: HttpRequest, body: BodyReader, sender: int, snapshot: Snapshot
    ) -> None:
        # Don't fill the disk again. A first attempt isn't checked, because the copy can be smaller.
        if self._lacking_index:
            await self._in_thread(require_space, self._fs, self._directory, self._lacking_bytes)
            self._lacking_index = 0
        self._transfer_number += 1
        started = self._loop.time()
        stats = self._network.stats_of(sender)
        fields = {"sender": format_id(sender), "snapshot_index": snapshot.index}
        self._log.info("receiving a database snapshot", **fields)
        if request.path == ROWS_PATH:
            rows = self._rows_of_frames(body, stats)
            size = await self._write_backend(rows, _announced_bytes(request), snapshot)
        else:
            file = SpooledImage(self._fs, self._directory, self._transfer_number)
            try:
                await self._write_image(file, body, stats)
                rows = self._rows_of_image(file)
                size = await self._write_backend(rows, file.size_bytes, snapshot)
            finally:
                submit_cleanup(self._thread, file.remove)
        took = round(self._loop.time() - started, 3)
        self._log.info("received a database snapshot", **fields, size=size, took=took)

    # -- the two formats

    async def _rows_of_frames(self, body: BodyReader, stats: PeerStats) -> Rows:
        head_bytes = row_frames.FRAME_HEAD.size
        while True:
            head = await body.read_exactly(head_bytes)
            if head == row_frames.LAST_FRAME:
                break
            frame = await body.read_exactly(row_frames.body_size(head))
            stats.received_bytes += head_bytes + len(frame)
            yield row_frames.decode_frame(head, frame)
            await self._queue.next_turn()
        if await body.read(1):
            raise KeydeckError("the received snapshot is corrupt: it has data after its last frame")

    async def _write_image(self, file: SpooledImage, body: BodyReader, stats: PeerStats) -> None:
        progress = self._progress_log("still receiving the database snapshot")
        while data := await body.read(SNAPSHOT_READ_BYTES):
            stats.received_bytes += len(data)
            await self._in_thread(file.write, data)
            progress.update(file.size_bytes)

    async def _rows_of_image(self, file: SpooledImage) -> Rows:
        for table, leaves in Image(file.handle, file.size_bytes, file.read).tables():
            for number, rows in enumerate(leaves):
                yield table, rows
                if file.freeable_bytes >= FREE_AFTER_BYTES:
                    await self._in_thread(file.free_read_pages)
                elif number % LEAF_PAGES_PER_TURN == 0:
                    await self._queue.next_turn()

    # -- into a backend file

    async def _write_backend(self, rows: Rows, expected_bytes: int, snapshot: Snapshot) -> int:
        """Write `rows` to the file `<raft index>.snap.db`, and build their in-memory key index.
        Return the file's size in bytes."""
        received = ReceivedBackend(
            self._fs, self._directory, snapshot.index, self._transfer_number, self._open_backend
        )
        flushes = None
        try:
            backend = await self._in_thread(received.open, self._map_bytes(expected_bytes))
            flushes = _Flushes(backend, self._flusher, self.flush_seconds)
            builder = await self._import_rows(backend, flushes, rows, expected_bytes)
            # Take the members from the raft snapshot, because the members table of a database
            # from etcd 3.5 or older may be outdated.
            store_legacy_membership(backend, decode_legacy_image(snapshot.data))
            conf_state = encode_conf_state(snapshot.conf_state)
            backend.set_applied_position(snapshot.index, snapshot.term, conf_state)
            await self._start_flush(backend, flushes)
            await flushes.finish()
            size = backend.size_bytes
            await self._in_thread(received.rename)
        except BaseException:
            discard = partial(submit_cleanup, self._thread, received.discard)
            if flushes is None:
                discard()
            else:
                flushes.when_idle(discard)
            raise
        self._index.put(snapshot.index, builder)
        # Discard the key index if it stays unused. That happens if raft ignores the snapshot
        # because the log has caught up meanwhile.
        self._loop.call_later(INDEX_KEPT_SECONDS, self._index.discard, builder)
        return size

    async def _import_rows(
        self, backend: FileBackend, flushes: _Flushes, rows: Rows, expected_bytes: int
    ) -> IndexBuilder:
        """Add `rows` to the backend, flushing them in batches. Return their key index."""
        importer = Importer(backend)
        builder = IndexBuilder()
        progress = self._progress_log("still storing the database snapshot")
        flushing_bytes = 0
        async for table, pairs in rows:
            importer.add(table, pairs)
            if table == KEY.encode():
                builder.add(pairs)
                while builder.is_batch_full:
                    builder.insert_step()
                    await self._queue.next_turn()
            if (
                backend.pending_bytes - flushing_bytes >= FLUSH_BYTES_MAX
                or backend.pending_records >= self._limits.flush_records
            ):
                await self._start_flush(backend, flushes)
                flushing_bytes = backend.pending_bytes
            progress.update(backend.size_bytes + backend.pending_bytes, expected_bytes)
        while not builder.is_complete:
            builder.insert_step()
            await self._queue.next_turn()
        return builder

    async def _start_flush(self, backend: FileBackend, flushes: _Flushes) -> None:
        await flushes.finish()
        await self._in_thread(require_space, self._fs, self._directory, backend.pending_bytes)
        flushes.start()

    def _progress_log(self, message: str) -> ProgressLog:
        return ProgressLog(self._log, self._limits.progress_seconds, message)

    def _in_thread(self, work: Callable[..., T], *arguments: Any) -> asyncio.Future[T]:
        return self._loop.run_in_executor(self._thread, work, *arguments)


def _announced_bytes(request: HttpRequest) -> int:
    """Return the size of the sender's database. Raises `PeerRequestRejected` if the header with the
    size is missing or invalid."""
    size = request.headers.get(SIZE_HEADER, "")
    if not re.fullmatch("[0-9]{1,13}", size):
        raise PeerRequestRejected(400, f"invalid {SIZE_HEADER}; expected a number of bytes")
    return int(size)
