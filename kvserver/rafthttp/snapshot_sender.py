"""Sends the whole database to a member that lags too far behind (spec/peer.md §4.2).

Raft requests a transfer with a SNAPSHOT message. The snapshot in that message may be too old to
list a new member, which would then ignore it. So the sender always sends the state at the last
applied entry. It reports the result of each transfer to raft exactly once.

There are two formats, and neither needs a temporary file:

- A Keydeck member gets the database's rows as they are read (row_frames.py).
- etcd gets an image: the bytes of a bbolt file. The first pages of an image depend on all later
  pages, so the image is built twice: once to compute its first pages, and once to send it.

A transfer affects the sending member in two ways:

- The raft log isn't compacted during the transfer or shortly after it, because the receiver needs
  the entries after the snapshot.
- As in etcd, the database can't reuse freed pages, so it grows. The transfer is aborted if the disk
  fills up.

Used only on the event loop."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from concurrent.futures import Executor, ThreadPoolExecutor
from contextlib import closing
from typing import Protocol

from kvserver.errors import KeydeckError
from kvserver.limits import (
    SNAPSHOT_READ_BYTES,
    WAL_SEGMENT_BYTES,
)
from kvserver.membership.ids import format_id
from kvserver.observability.logs import Logger
from kvserver.platform.scheduler import Scheduler
from kvserver.raft.types import Message, Snapshot
from kvserver.rafthttp import row_frames
from kvserver.rafthttp.admission.identity import Identity
from kvserver.rafthttp.http_client import HttpClient
from kvserver.rafthttp.peer import Peer, RaftHandler
from kvserver.rafthttp.transfer import (
    IMAGE_PATH,
    PROBING_PATH,
    ROWS_HEADER,
    ROWS_PATH,
    SIZE_HEADER,
    ProgressLog,
    RunningTransfers,
    TransferLimits,
    TransferOutdated,
    encode_envelope,
)
from kvserver.storage.backend.tables import TABLES
from kvserver.storage.backend.write_buffer import slices
from kvserver.storage.bbolt.spool import CHECK_SECONDS, ClosableView, ImageBuilder
from kvserver.storage.filesystem import FileSystem, RealFileSystem

FREE_BYTES_MIN = 3 * WAL_SEGMENT_BYTES
"""A transfer is aborted if the free disk space falls below this size. A lower limit applies if the
disk was nearly full when the transfer began."""


class AppliedState(Protocol):
    """The state of the member as of the last applied entry (`MemberStorage`)."""

    def applied_state(self) -> tuple[Snapshot, ClosableView]:
        """Return a raft snapshot at the applied index, and a matching read view of the database."""

    @property
    def database_bytes(self) -> int: ...

    def hold_log(self) -> None:
        """Prevent compactions of the raft log until `release_log` is called."""

    def release_log(self) -> None: ...


class SnapshotSender:
    """Runs one task for each transfer of the database to another member."""

    def __init__(
        self,
        scheduler: Scheduler,
        client: HttpClient,
        identity: Identity,
        raft: RaftHandler,
        state: AppliedState,
        directory: str,
        log: Logger,
        limits: TransferLimits = TransferLimits(),
        thread: Executor | None = None,
        fs: FileSystem | None = None,
    ) -> None:
        """The free space in `directory` is checked during transfers, by calling `fs` in `thread`.
        The simulator passes its own `thread` and `fs`."""
        self._loop = scheduler.loop
        self._queue = scheduler.maintenance
        self._client = client
        self._identity = identity
        self._raft = raft
        self._state = state
        self._directory = directory
        self._log = log
        self._limits = limits
        self._thread = thread or ThreadPoolExecutor(1, thread_name_prefix="peer-snapshot")
        self._fs = fs or RealFileSystem()
        self._tasks: set[asyncio.Task[None]] = set()
        self._running = RunningTransfers()
        self._failures: Counter[int] = Counter()
        """For each member, the number of transfers that have failed since the last success."""
        self._free_bytes_min = 0
        """A transfer is aborted if less disk space than this is free. The limit is computed from
        the free space at the start of a transfer, but isn't lowered until a transfer has succeeded.
        Otherwise each retry would get a lower limit, and the retries could fill the disk."""

    def send(self, peer: Peer, message: Message) -> None:
        """Start to send the database to `peer` in the background. If too many transfers are
        running, report a failure to raft instead."""
        if len(self._tasks) >= self._limits.transfers_max:
            self._loop.call_soon(self._raft.report_snapshot, peer.id, False)
            return
        self._state.hold_log()
        task = self._loop.create_task(self._run(peer, message))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    def abort(self) -> None:
        """Abort the running transfers, and report them to raft as failed."""
        self._running.abort()

    def stop(self) -> None:
        for task in self._tasks:
            task.cancel()
        self._thread.shutdown(wait=False)

    async def _run(self, peer: Peer, message: Message) -> None:
        hold_seconds = 0.0
        stats = peer.stats.sent
        started = self._loop.time()
        stats.begin()
        is_sent = False
        try:
            async with self._running.run(message.term):
                await self._send(peer, message)
        except TransferOutdated as error:
            self._log.info(
                "stopped sending a database snapshot", to=format_id(peer.id), reason=str(error)
            )
            self._raft.report_snapshot(peer.id, False)
        except (KeydeckError, OSError) as error:
            peer.down(f"snapshot: {error}")
            self._log.warn(
                "failed to send a database snapshot", to=format_id(peer.id), error=str(error)
            )
            await self._back_off(peer)
            self._raft.report_unreachable(peer.id)
            self._raft.report_snapshot(peer.id, False)
        else:
            is_sent = True
            self._free_bytes_min = 0
            del self._failures[peer.id]
            hold_seconds = max(self._limits.log_hold_seconds, self._loop.time() - started)
            peer.up()
            self._raft.report_snapshot(peer.id, True)
        finally:
            stats.end(is_sent, self._loop.time() - started)
            self._loop.call_later(hold_seconds, self._state.release_log)

    async def _back_off(self, peer: Peer) -> None:
        """Wait after a repeated failure, because raft starts the next transfer at once."""
        failures = self._failures[peer.id]
        self._failures[peer.id] += 1
        if failures:
            await asyncio.sleep(min(2 ** (failures - 1), self._limits.stall_seconds))

    async def _send(self, peer: Peer, message: Message) -> None:
        # After installing a snapshot, etcd refuses proposals until it has applied one more entry.
        # A restarted peer soon proposes an entry to publish its attributes. Take the snapshot now,
        # so that this entry is likely to come after the snapshot.
        snapshot, view = self._state.applied_state()
        with closing(view), peer.urls.attempt() as url:
            started = self._loop.time()
            fields = {"to": format_id(peer.id), "snapshot_index": snapshot.index}
            size = self._state.database_bytes
            self._log.info("sending a database snapshot", **fields, size=size)
            probe = await self._client.request(
                url, "GET", PROBING_PATH, timeout_seconds=self._limits.stall_seconds
            )
            if ROWS_HEADER in probe.headers:
                path = ROWS_PATH
                database = self._frames(view)
            else:
                path = IMAGE_PATH
                database = self._pages(ImageBuilder(view), await self._meta_pages(view))
            body = self._body(message._replace(snapshot=snapshot), database)
            await self._upload(url, path, body, size)
        took = round(self._loop.time() - started, 3)
        self._log.info("sent a database snapshot", **fields, took=took)

    async def _upload(self, url: str, path: str, body: AsyncIterator[bytes], size: int) -> None:
        headers = {
            "Content-Type": "application/octet-stream",
            SIZE_HEADER: str(size),
            **self._identity.request_headers(),
        }
        limits = self._limits
        response = await self._client.upload(
            url, path, headers, body, limits.response_seconds, limits.stall_seconds
        )
        if response.status != 204:
            raise KeydeckError(
                f"the peer rejected the snapshot with HTTP {response.status} {response.text}"
            )

    async def _body(self, message: Message, database: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
        yield encode_envelope(message)
        progress = ProgressLog(
            self._log,
            self._limits.progress_seconds,
            "still sending the database snapshot",
            to=format_id(message.to),
        )
        sent_bytes = 0
        async for part in self._with_disk_space_checks(database):
            yield part
            sent_bytes += len(part)
            progress.update(sent_bytes)

    async def _frames(self, view: ClosableView) -> AsyncIterator[bytes]:
        """Yield the database as frames of rows."""
        for table in TABLES:
            for rows in view.items(table):
                for frame_rows in slices(rows, row_frames.ROWS_MAX):
                    for part in row_frames.encode_frame(table.encode(), frame_rows):
                        yield part
                await self._queue.next_turn()
        yield row_frames.LAST_FRAME

    async def _meta_pages(self, view: ClosableView) -> bytes:
        """Return the two meta pages at the start of the database's bbolt image. They depend on all
        other pages, so the whole image is built and discarded."""
        builder = ImageBuilder(view, keeps_view=True)
        async for _ in self._with_disk_space_checks(self._pages(builder)):
            pass
        return builder.metas

    async def _pages(self, builder: ImageBuilder, metas: bytes = b"") -> AsyncIterator[bytes]:
        """Yield the database's bbolt image in parts. The builder starts the image with placeholder
        pages, which are replaced by the meta pages in `metas`."""
        is_complete = False
        while not is_complete:
            await self._queue.next_turn()
            is_complete = builder.step()
            if builder.waiting_bytes >= SNAPSHOT_READ_BYTES or is_complete:
                yield metas + builder.take()[len(metas) :]
                metas = b""

    async def _with_disk_space_checks(self, parts: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
        """Yield `parts`, and check the free disk space regularly, because the database grows during
        a transfer. Raises `KeydeckError` if too little space is left for this member's own
        writes."""
        free_at_start = await self._require_free_space()
        # If the disk is nearly full, the transfer may still use an eighth of the free space.
        reserved_bytes = min(free_at_start * 7 // 8, FREE_BYTES_MIN)
        self._free_bytes_min = max(self._free_bytes_min, reserved_bytes)
        checked_at = self._loop.time()
        async for part in parts:
            if self._loop.time() - checked_at >= CHECK_SECONDS:
                await self._require_free_space()
                checked_at = self._loop.time()
            yield part

    async def _require_free_space(self) -> int:
        free = await self._loop.run_in_executor(self._thread, self._fs.free_bytes, self._directory)
        if free < self._free_bytes_min:
            raise KeydeckError(
                f"too little space left in {self._directory}: "
                f"{free} bytes are free, {self._free_bytes_min} are needed"
            )
        return free
