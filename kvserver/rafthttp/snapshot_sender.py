"""Sends the whole database to a member that lags too far behind (spec/peer.md §4.2).

Raft's SNAPSHOT message only starts this: the state as of the last applied entry is sent, because a
joining member ignores a snapshot whose configuration doesn't contain it. The image is built into a
temporary file in slices, then streamed. Without room for that file, it is built twice: first for
its size, then while it is sent. That keeps LMDB from reusing pages until the transfer ends. Each
result is reported to raft exactly once, and the log is not compacted during a transfer and for a
while after.

Used only on the event loop; files are read and written in a separate thread."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Callable
from concurrent.futures import Executor, ThreadPoolExecutor
from contextlib import closing
from typing import Any, Protocol, TypeVar

from kvserver.errors import KeydeckError
from kvserver.limits import (
    SNAPSHOT_CONVERTED_BYTES_PER_SECOND,
    SNAPSHOT_READ_BYTES,
    WAL_SEGMENT_BYTES,
)
from kvserver.membership.ids import format_id
from kvserver.observability.logs import Logger
from kvserver.platform.scheduler import Scheduler
from kvserver.raft.types import Message, Snapshot
from kvserver.rafthttp.http_client import HttpClient
from kvserver.rafthttp.identity import Identity
from kvserver.rafthttp.peer import Peer, RaftHandler
from kvserver.rafthttp.transfer import TransferLimits, encode_envelope, submit_cleanup
from kvserver.storage.bbolt.spool import ClosableView, ImageBuilder, SpoolFile
from kvserver.storage.filesystem import FileSystem, RealFileSystem

T = TypeVar("T")

FREE_BYTES_MIN = 3 * WAL_SEGMENT_BYTES
"""The disk space that transfers without a temporary file leave free, if there was that much."""


class AppliedState(Protocol):
    """The state of the member as of the last applied entry (`member.storage.MemberStorage`)."""

    def applied_state(self) -> tuple[Snapshot, ClosableView]:
        """Return a raft snapshot at the applied index, and a matching read view of the database."""

    @property
    def database_bytes(self) -> int: ...

    def hold_log(self) -> None: ...

    def release_log(self) -> None: ...


class SnapshotSender:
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
        open_spool: Callable[[str, int], SpoolFile] = SpoolFile,
        fs: FileSystem | None = None,
    ) -> None:
        """`thread` is a single-threaded executor for file I/O. `open_spool` creates the temporary
        file for a snapshot. The test simulator replaces them and `fs`."""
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
        self._open_spool = open_spool
        self._fs = fs or RealFileSystem()
        self._tasks: set[asyncio.Task[None]] = set()
        self._failures: Counter[int] = Counter()
        """For each member, the number of transfers that have failed since the last success."""
        self._free_bytes_min = 0
        """It holds until a success, because the database doesn't shrink after an attempt."""

    def send(self, peer: Peer, message: Message) -> None:
        if len(self._tasks) >= self._limits.transfers_max:
            self._loop.call_soon(self._raft.report_snapshot, peer.id, False)
            return
        self._state.hold_log()
        task = self._loop.create_task(self._run(peer, message))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    def stop(self) -> None:
        for task in self._tasks:
            task.cancel()
        self._thread.shutdown(wait=False)

    async def _run(self, peer: Peer, message: Message) -> None:
        hold_seconds = 0.0
        stats, started = peer.stats.sent, self._loop.time()
        stats.begin()
        is_sent = False
        try:
            await self._send(peer, message)
        except (KeydeckError, OSError) as error:
            peer.down(f"snapshot: {error}")
            self._log.warn(
                "failed to send a database snapshot", to=format_id(peer.id), error=str(error)
            )
            await self._back_off(peer)
            self._raft.report_unreachable(peer.id)
            self._raft.report_snapshot(peer.id, False)
        else:
            is_sent, self._free_bytes_min = True, 0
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
        try:
            await self._send_from_file(peer, message)
        except OSError as error:
            self._log.warn("sending a database snapshot without a temporary file", error=str(error))
            await self._send_directly(peer, message)

    async def _send_from_file(self, peer: Peer, message: Message) -> None:
        file = self._open_spool(self._directory, self._state.database_bytes)
        try:
            snapshot, view = self._state.applied_state()
            with closing(ImageBuilder(view)) as builder:
                async for pages in self._pages(builder):
                    await self._in_thread(file.write, pages)
            await self._in_thread(file.complete, builder.metas)
            message = message._replace(snapshot=snapshot)
            await self._upload(peer, message, builder.size_bytes, self._read(file))
        finally:
            submit_cleanup(self._thread, file.close)

    async def _send_directly(self, peer: Peer, message: Message) -> None:
        snapshot, view = self._state.applied_state()
        with closing(ImageBuilder(view, keeps_view=True)) as first:
            async for _ in self._until_disk_fills(self._pages(first)):
                pass
            pages = self._until_disk_fills(self._pages(ImageBuilder(view), first.metas))
            await self._upload(peer, message._replace(snapshot=snapshot), first.size_bytes, pages)

    async def _until_disk_fills(self, image: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
        """Yield `image`, unless the database, which grows meanwhile, takes half the free space or
        what the member's own writes need."""
        before = await self._require_free(self._free_bytes_min)
        self._free_bytes_min = max(self._free_bytes_min, min(before * 7 // 8, FREE_BYTES_MIN))
        async for pages in image:
            await self._require_free(max(before // 2, self._free_bytes_min))
            yield pages

    async def _require_free(self, needed: int) -> int:
        if (free := await self._in_thread(self._fs.free_bytes, self._directory)) < needed:
            raise KeydeckError(
                f"too little space left in {self._directory}: "
                f"{free} bytes are free, {needed} are needed"
            )
        return free

    async def _upload(
        self, peer: Peer, message: Message, size_bytes: int, image: AsyncIterator[bytes]
    ) -> None:
        assert message.snapshot is not None
        envelope, index = encode_envelope(message), message.snapshot.index
        self._log.info(
            "sending a database snapshot",
            to=format_id(peer.id),
            snapshot_index=index,
            size=size_bytes,
        )
        headers = {
            "Content-Type": "application/octet-stream",
            "Content-Length": str(len(envelope) + size_bytes),
            **self._identity.request_headers(),
        }
        conversion_seconds = size_bytes / SNAPSHOT_CONVERTED_BYTES_PER_SECOND
        with peer.urls.attempt() as url:
            response = await self._client.upload(
                url,
                "/raft/snapshot",
                headers,
                _prepend(envelope, image),
                max(self._limits.response_seconds, conversion_seconds),
                self._limits.stall_seconds,
            )
            if response.status != 204:
                raise KeydeckError(f"{response.status} {response.text}")

    async def _pages(self, builder: ImageBuilder, metas: bytes = b"") -> AsyncIterator[bytes]:
        """Yield the image in parts. `metas` replaces the placeholders at its start."""
        is_complete = False
        while not is_complete:
            await self._queue.next_turn()
            is_complete = builder.step()
            if builder.waiting_bytes >= SNAPSHOT_READ_BYTES or is_complete:
                yield metas + builder.take()[len(metas) :]
                metas = b""

    async def _read(self, file: SpoolFile) -> AsyncIterator[bytes]:
        while data := await self._in_thread(file.read, SNAPSHOT_READ_BYTES):
            yield data

    def _in_thread(self, work: Callable[..., T], *arguments: Any) -> asyncio.Future[T]:
        return self._loop.run_in_executor(self._thread, work, *arguments)


async def _prepend(first: bytes, chunks: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
    yield first
    async for chunk in chunks:
        yield chunk
