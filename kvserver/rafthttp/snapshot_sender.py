"""Sends the whole database to a member that lags too far behind (spec/peer.md §4.2).

Raft's SNAPSHOT message only starts this: the state as of the last applied entry is sent, because a
joining member ignores a snapshot whose configuration doesn't contain it. The image is built into a
temporary file in slices, then streamed. Each result is reported to raft exactly once, and the log
is not compacted during a transfer and for a while after.

Used only on the event loop; files are read and written in a separate thread."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from concurrent.futures import Executor, ThreadPoolExecutor
from contextlib import closing
from typing import Any, Protocol, TypeVar

from kvserver.errors import KeydeckError
from kvserver.limits import SNAPSHOT_READ_BYTES
from kvserver.membership.ids import format_id
from kvserver.observability.logs import Logger
from kvserver.platform.scheduler import Scheduler
from kvserver.raft.types import Message, Snapshot
from kvserver.rafthttp.http_client import HttpClient
from kvserver.rafthttp.identity import Identity
from kvserver.rafthttp.peer import Peer, RaftHandler
from kvserver.rafthttp.transfer import TransferLimits, encode_envelope, submit_cleanup
from kvserver.storage.bbolt.spool import ClosableView, ImageBuilder, SpoolFile

T = TypeVar("T")


class AppliedState(Protocol):
    """The state of the member as of the last applied entry (`member.storage.MemberStorage`)."""

    def applied_state(self) -> tuple[Snapshot, ClosableView]:
        """Return a raft snapshot at the applied index, and a matching read view of the database."""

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
        open_spool: Callable[[str], SpoolFile] = SpoolFile,
    ) -> None:
        """`thread` is a single-threaded executor for file I/O. `open_spool` creates the temporary
        file for a snapshot. The test simulator replaces both."""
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
        self._tasks: set[asyncio.Task[None]] = set()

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
            peer.urls.failed()
            peer.down(f"snapshot: {error}")
            self._log.warn(
                "failed to send a database snapshot", to=format_id(peer.id), error=str(error)
            )
            self._raft.report_unreachable(peer.id)
            self._raft.report_snapshot(peer.id, False)
        else:
            is_sent = True
            hold_seconds = self._limits.log_hold_seconds
            peer.up()
            self._raft.report_snapshot(peer.id, True)
        finally:
            stats.end(is_sent, self._loop.time() - started)
            self._loop.call_later(hold_seconds, self._state.release_log)

    async def _send(self, peer: Peer, message: Message) -> None:
        snapshot, view = self._state.applied_state()
        with closing(ImageBuilder(view)) as builder:
            file = self._open_spool(self._directory)
            try:
                await self._build(builder, file)
                envelope = encode_envelope(message._replace(snapshot=snapshot))
                self._log.info(
                    "sending a database snapshot",
                    to=format_id(peer.id),
                    snapshot_index=snapshot.index,
                    size=builder.size_bytes,
                )
                headers = {
                    "Content-Type": "application/octet-stream",
                    "Content-Length": str(len(envelope) + builder.size_bytes),
                    **self._identity.request_headers(),
                }
                response = await self._client.upload(
                    peer.urls.current(),
                    "/raft/snapshot",
                    headers,
                    self._chunks(envelope, file),
                    self._limits.response_seconds,
                    self._limits.stall_seconds,
                )
                if response.status != 204:
                    raise KeydeckError(f"{response.status} {response.text}")
            finally:
                submit_cleanup(self._thread, file.close)

    async def _build(self, builder: ImageBuilder, file: SpoolFile) -> None:
        is_complete = False
        while not is_complete:
            is_complete = builder.step()
            if builder.waiting_bytes >= SNAPSHOT_READ_BYTES or is_complete:
                await self._in_thread(file.write, builder.take())
            else:
                await self._queue.next_turn()
        await self._in_thread(file.complete, builder.metas)

    async def _chunks(self, envelope: bytes, file: SpoolFile) -> AsyncIterator[bytes]:
        yield envelope
        while data := await self._in_thread(file.read, SNAPSHOT_READ_BYTES):
            yield data

    def _in_thread(self, work: Callable[..., T], *arguments: Any) -> asyncio.Future[T]:
        return self._loop.run_in_executor(self._thread, work, *arguments)
