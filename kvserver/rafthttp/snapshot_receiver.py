"""Receives a database from the leader, converts it into a backend file and passes the snapshot to
raft (spec/peer.md §4.2).

The image is written to a temporary file and from there, in slices, into `<index>.snap.db`: a
complete LMDB file whose applied index is the snapshot's. Only then is the message passed to raft.
After raft has persisted it, `SnapshotInstaller` replaces the running database by the file
and its key index, which is built here in advance to keep that step short. A crash at any time
leaves a `tmp*` file, which the next start removes, or a complete `.snap.db`, which the next start
uses if the WAL has a record of that snapshot.

Used only on the event loop. Files are written in a thread; LMDB's many small calls are made by the
flush thread, in slices for which the loop pauses (member/disk/flush_thread.py)."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from concurrent.futures import Executor, ThreadPoolExecutor
from typing import Any, Protocol, TypeVar

from kvserver.errors import FatalError, KeydeckError
from kvserver.limits import SNAPSHOT_READ_BYTES
from kvserver.membership.codec import encode_conf_state
from kvserver.membership.ids import format_id
from kvserver.membership.legacy_image import decode_legacy_image, store_legacy_membership
from kvserver.observability.histogram import Histogram, exponential
from kvserver.observability.logs import Logger
from kvserver.platform.scheduler import Scheduler
from kvserver.raft.types import Snapshot
from kvserver.rafthttp.identity import PeerRequestRejected
from kvserver.rafthttp.network import PeerNetwork
from kvserver.rafthttp.received_files import OpenBackend, ReceivedBackend, SpooledImage
from kvserver.rafthttp.stats import PeerStats
from kvserver.rafthttp.transfer import TimeoutReader, TransferLimits, read_envelope, submit_cleanup
from kvserver.storage.backend.api import FileBackend, Job, Pause
from kvserver.storage.backend.lmdb import LmdbBackend
from kvserver.storage.backend.tables import KEY
from kvserver.storage.bbolt.importer import Importer
from kvserver.storage.bbolt.reader import Image
from kvserver.storage.datadir import DataDir, make_room
from kvserver.storage.filesystem import FileSystem
from kvserver.storage.mvcc.index_builder import IndexBuilder, ReceivedIndex
from kvserver.transport import HttpRequest, HttpResponse

T = TypeVar("T")
INDEX_KEPT_SECONDS = 120.0
RETRY_SECONDS = 3.0
"""The delay of the response if the database can't be stored. etcd sends the next one at once."""
LEAVES_PER_SLICE = 16
"""Leaf pages of a received database that are copied before yielding to the event loop (< 1 ms)."""


class Flusher(Protocol):
    """The interface of the flush thread."""

    def submit(self, job: Job, done: Callable[[Job], None]) -> None: ...


class _Attempt:
    """Runs a flush of the received database. Its failure ends the transfer, not the member."""

    def __init__(self, job: Job) -> None:
        self._job = job
        self.error: FatalError | None = None

    def run(self, pause: Pause) -> None:
        try:
            self._job.run(pause)
        except FatalError as error:
            self.error = error


class SnapshotReceiver:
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
        """The simulator replaces `thread` (an executor with one thread) and `open_backend`."""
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
        self._lock = asyncio.Lock()
        self._images = 0
        self.flush_seconds = Histogram(exponential(0.001, 2, 14))
        """The time to write and sync each part of a received database."""

    def stop(self) -> None:
        self._thread.shutdown(wait=False)

    async def receive(self, request: HttpRequest) -> HttpResponse:
        """Receive and store a database snapshot from the leader, then pass its message to raft.
        Raises `PeerRequestRejected` for an invalid request; other errors become status 500. After a
        failure, the leader sends a new snapshot."""
        assert request.chunks is not None
        body = TimeoutReader(request.chunks, self._limits.stall_seconds)
        message, first = await read_envelope(body)
        network = self._network
        network.check_sender(message.from_)
        if message.to and message.to != network.identity.member_id:
            raise PeerRequestRejected(500, "failed to process raft message")
        snapshot = message.snapshot
        assert snapshot is not None
        stats, started = network.stats_of(message.from_).received, self._loop.time()
        stats.begin()
        is_received = False
        try:
            async with self._lock:
                await self._store(body, first, message.from_, snapshot)
            is_received = True
        except (OSError, FatalError) as error:
            self._log.error(
                "cannot store the leader's database; the leader will send it again",
                error=str(error),
                advice="If the disk is full, enlarge it or make room",
            )
            root = os.path.dirname(os.path.dirname(self._directory))
            make_room(self._fs, DataDir.at(root), error, self._log)
            async for _ in body:  # the sender may read the response only afterwards
                pass
            await asyncio.sleep(RETRY_SECONDS)
            raise KeydeckError(str(error)) from None
        finally:
            stats.end(is_received, self._loop.time() - started)
        network.check_sender(message.from_)  # the sender may have been removed meanwhile
        network.receive(message)
        cluster = format_id(network.identity.cluster_id)
        return HttpResponse(204, {"X-Etcd-Cluster-ID": cluster})

    async def _store(
        self, body: TimeoutReader, first: bytes, sender: int, snapshot: Snapshot
    ) -> None:
        self._images += 1
        file = SpooledImage(self._fs, self._directory, self._images)
        try:
            await self._write(file, first, body, self._network.stats_of(sender))
            self._log.info(
                "received a database snapshot",
                sender=format_id(sender),
                snapshot_index=snapshot.index,
                size=file.size_bytes,
            )
            await self._convert(file, snapshot)
        finally:
            submit_cleanup(self._thread, file.remove)

    async def _write(
        self, file: SpooledImage, first: bytes, body: TimeoutReader, stats: PeerStats
    ) -> None:
        buffered, size = [first], len(first)
        async for chunk in body:
            buffered.append(chunk)
            size += len(chunk)
            stats.received_bytes += len(chunk)
            if size >= SNAPSHOT_READ_BYTES:
                await self._in_thread(file.write, b"".join(buffered))
                buffered, size = [], 0
        await self._in_thread(file.write, b"".join(buffered))

    # -- into a backend file

    async def _convert(self, file: SpooledImage, snapshot: Snapshot) -> None:
        image = Image(file.handle, file.size_bytes, file.read)
        received = ReceivedBackend(self._fs, self._directory, snapshot.index, self._open_backend)
        try:
            backend = await self._in_thread(received.open, self._map_bytes(image.size_bytes))
            builder = await self._fill(backend, file, image, snapshot)
            await self._in_thread(received.rename)
        except BaseException:
            submit_cleanup(self._thread, received.discard)
            raise
        self._index.put(snapshot.index, builder)
        # If the log has overtaken the snapshot, raft ignores it, and its key index is never used.
        self._loop.call_later(INDEX_KEPT_SECONDS, self._index.discard, builder)

    def _in_thread(self, work: Callable[..., T], *arguments: Any) -> asyncio.Future[T]:
        return self._loop.run_in_executor(self._thread, work, *arguments)

    async def _fill(
        self, backend: FileBackend, file: SpooledImage, image: Image, snapshot: Snapshot
    ) -> IndexBuilder:
        importer, builder = Importer(backend), IndexBuilder()
        members = decode_legacy_image(snapshot.data)
        for table, slices in image.tables():
            if table != KEY.encode():
                importer.small_table(table, slices)
                continue
            for number, pairs in enumerate(importer.record_slices(slices)):
                builder.add(pairs)
                if importer.is_flush_due:
                    await self._flush(backend, file)
                elif number % LEAVES_PER_SLICE == 0:
                    await self._queue.next_turn()
        store_legacy_membership(backend, members)  # up to 3.5, the image's table may be outdated
        conf_state = encode_conf_state(snapshot.conf_state)
        backend.set_applied_position(snapshot.index, snapshot.term, conf_state)
        await self._flush(backend, file)
        return builder

    async def _flush(self, backend: FileBackend, file: SpooledImage) -> None:
        await self._in_thread(file.make_room, backend.pending_bytes)
        job = backend.begin_flush()
        if job is None:
            return
        ended: asyncio.Future[None] = self._loop.create_future()
        attempt = _Attempt(job)
        began = self._loop.time()
        self._flusher.submit(attempt, lambda _: ended.set_result(None))
        try:
            await asyncio.shield(ended)
            self.flush_seconds.observe(self._loop.time() - began)
        except asyncio.CancelledError:
            await asyncio.shield(ended)  # don't close the file while the flush thread uses it
            raise
        if attempt.error is not None:
            raise attempt.error
        backend.finish_flush(job)
