"""Code shared by the sender and the receiver of a database transfer (spec/peer.md §4.2).

In a transfer, the leader sends its whole database to a member that lags too far behind. The body of
that HTTP request has two parts:

1. The envelope: a length (8 bytes, big-endian), and raft's encoded SNAPSHOT message.
2. The database: a bbolt file if the request's path is `IMAGE_PATH`, or the format of row_frames.py
   if the path is `ROWS_PATH`."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from concurrent.futures import Executor
from contextlib import asynccontextmanager
from typing import NamedTuple

from kvserver.errors import KeydeckError
from kvserver.limits import (
    FLUSH_RECORDS_MAX,
    PEER_SNAPSHOTS_MAX,
    SNAPSHOT_ENVELOPE_BYTES_MAX,
    SNAPSHOT_LOG_HOLD_SECONDS,
    SNAPSHOT_RESPONSE_SECONDS,
    SNAPSHOT_STALL_SECONDS,
)
from kvserver.observability.logs import Logger
from kvserver.raft.codec import decode_message, encode_message
from kvserver.raft.errors import MalformedMessage
from kvserver.raft.types import Message, MessageType
from kvserver.rafthttp.admission.identity import PeerRequestRejected
from kvserver.rafthttp.frames import LENGTH

IMAGE_PATH = "/raft/snapshot"
ROWS_PATH = "/raft/snapshot/rows"
PROBING_PATH = "/raft/probing"
ROWS_HEADER = "x-keydeck-accepts-rows"
"""A response header at `PROBING_PATH`. It shows that the member accepts rows at `ROWS_PATH`."""
SIZE_HEADER = "x-keydeck-database-bytes"
"""A request header with the size of the sender's database, without its free pages."""


class TransferLimits(NamedTuple):
    """Limits for transferring a database to another member. Only tests change them."""

    transfers_max: int = PEER_SNAPSHOTS_MAX
    stall_seconds: float = SNAPSHOT_STALL_SECONDS
    """Time without progress after which a database transfer is aborted."""
    response_seconds: float = SNAPSHOT_RESPONSE_SECONDS
    log_hold_seconds: float = SNAPSHOT_LOG_HOLD_SECONDS
    """The minimum time after a successful transfer in which the sender doesn't compact its log."""
    flush_records: int = FLUSH_RECORDS_MAX
    """The number of rows at which the receiver starts a flush."""
    progress_seconds: float = 5.0
    """The interval at which both sides log the progress."""


class TransferOutdated(KeydeckError):
    """A transfer was aborted, because its sender is no longer the leader."""

    def __init__(self) -> None:
        super().__init__("the leader has changed")


class RunningTransfers:
    """Aborts transfers when their raft term has ended, because raft would ignore their snapshots.
    Used only on the event loop."""

    def __init__(self) -> None:
        self._terms: dict[asyncio.Timeout, int] = {}
        """Maps each running transfer's timeout to its raft term. Expiring the timeout aborts the
        transfer."""

    @asynccontextmanager
    async def run(self, term: int) -> AsyncIterator[None]:
        """Register the `async with` block as a database transfer in the raft term `term`, and abort
        the transfers of earlier terms.

        Raises `TransferOutdated` if this transfer is aborted, or if a transfer of a later term is
        already running."""
        latest = max(self._terms.values(), default=term)
        if term < latest:
            raise TransferOutdated
        if term > latest:
            self.abort()
        timeout = asyncio.timeout(None)
        try:
            async with timeout:
                self._terms[timeout] = term
                yield
        except TimeoutError:
            if timeout.expired():
                raise TransferOutdated from None
            raise
        finally:
            self._terms.pop(timeout, None)

    def abort(self) -> None:
        """Abort all running transfers."""
        for timeout in self._terms:
            timeout.reschedule(0)
        self._terms.clear()


class ProgressLog:
    """Logs a line at regular intervals while a transfer makes progress."""

    def __init__(
        self, log: Logger, interval_seconds: float, message: str, **fields: object
    ) -> None:
        self._log = log
        self._interval_seconds = interval_seconds
        self._message = message
        self._fields = fields
        self._loop = asyncio.get_running_loop()
        self._logged_at = self._loop.time()

    def update(self, done_bytes: int, expected_bytes: int = 0) -> None:
        """Log the progress if that is due. `expected_bytes` is an estimate, or 0 if unknown."""
        if self._loop.time() - self._logged_at < self._interval_seconds:
            return
        self._logged_at = self._loop.time()
        fields = {**self._fields, "bytes": done_bytes}
        if expected_bytes:
            fields["percent"] = min(100 * done_bytes // expected_bytes, 99)
        self._log.info(self._message, **fields)


def submit_cleanup(thread: Executor, work: Callable[[], object]) -> None:
    """Run `work`, which closes or removes a file, in `thread` without waiting for it. If the thread
    has stopped, run it immediately."""
    try:
        thread.submit(work)
    except RuntimeError:
        work()


class BodyReader:
    """Reads an HTTP body, with a timeout for each chunk. The timeout detects a sender that has
    vanished without closing its connection."""

    def __init__(self, chunks: AsyncIterator[bytes], stall_seconds: float) -> None:
        self._chunks = chunks
        self._stall_seconds = stall_seconds
        self._unread = memoryview(b"")

    async def read(self, size: int) -> bytes:
        """Return the next `size` bytes, or fewer at the end of the body. Raises `KeydeckError`
        after a timeout or a disconnect."""
        parts = []
        while size:
            if not self._unread:
                self._unread = memoryview(await self._next_chunk())
                if not self._unread:
                    break
            part = self._unread[:size]
            self._unread = self._unread[size:]
            parts.append(part)
            size -= len(part)
        return b"".join(parts)

    async def read_exactly(self, size: int) -> bytes:
        """Return exactly `size` bytes. Raises `KeydeckError` if the body ends too early, and after
        a timeout or a disconnect."""
        data = await self.read(size)
        if len(data) < size:
            raise KeydeckError("unexpected EOF")
        return data

    async def _next_chunk(self) -> bytes:
        try:
            async with asyncio.timeout(self._stall_seconds):
                return await anext(self._chunks, b"")
        except TimeoutError:
            raise KeydeckError("read timeout") from None
        except ConnectionResetError as error:
            raise KeydeckError(str(error)) from None


def encode_envelope(message: Message) -> bytes:
    body = encode_message(message)
    return LENGTH.pack(len(body)) + body


async def read_envelope(body: BodyReader) -> Message:
    """Read the raft message at the start of a snapshot request. Raises `PeerRequestRejected` if the
    message can't be read, is too large, or isn't a SNAPSHOT message."""
    try:
        (size,) = LENGTH.unpack(await body.read_exactly(LENGTH.size))
        if size > SNAPSHOT_ENVELOPE_BYTES_MAX:
            raise MalformedMessage(
                f"the raft message in a snapshot request has {size} bytes; "
                f"the limit is {SNAPSHOT_ENVELOPE_BYTES_MAX}"
            )
        message = decode_message(await body.read_exactly(size))
    except KeydeckError as error:
        raise PeerRequestRejected(400, f"failed to decode raft message ({error})") from None
    if message.type is not MessageType.SNAPSHOT or message.snapshot is None:
        raise PeerRequestRejected(400, "wrong raft message type")
    return message
