"""Sends raft messages on a stream: the endless response to another member's GET request.

Each message is encoded as a frame (frames.py), and waits in a bounded queue until the connection
can take it. A frame may depend on the previous frame, so no encoded frame may be dropped or
reordered while the stream is open. Used only on the event loop."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable

from kvserver.limits import (
    PEER_PROPOSALS_BYTES_MAX,
    PEER_STREAM_BYTES_MAX,
    PEER_STREAM_MESSAGES_MAX,
)
from kvserver.raft.types import Message, MessageType
from kvserver.rafthttp.frames import AppendWriter, MessageWriter
from kvserver.rafthttp.stats import PeerStats

CHUNK_BYTES_MAX = 256 * 1024
"""The maximum number of bytes passed to the socket at once. The rest stays in the bounded queue.
Larger frames are split, so that a slow receiver shows progress before the write timeout."""


class PeerStreamWriter:
    """Sends messages to one member on one stream."""

    def __init__(
        self,
        writer: MessageWriter | AppendWriter,
        on_closed: Callable[[PeerStreamWriter, int], None],
        stats: PeerStats,
    ) -> None:
        """`on_closed` is called exactly once when the stream ends. Its arguments are the stream and
        the number of lost messages."""
        self._stats = stats
        self._writer = writer
        self._on_closed = on_closed
        self._frames: list[bytes] = []
        self._offset = 0
        """How many bytes of the first queued frame have been sent."""
        self.queued_messages = 0
        self.queued_bytes = 0
        self._waiter: asyncio.Future[None] | None = None
        self._write_piece: Callable[[bytes], bool] | None = None
        self._is_closed = False
        self.stuck_heartbeats = 0
        """Number of consecutive heartbeat intervals in which no queued data could be sent."""

    def send(self, message: Message) -> bool:
        """Queue a raft message for this stream. Return False if the queue is full.

        A rejected message isn't encoded, so the encoder's state stays in step with the
        receiver's."""
        is_proposal = message.type == MessageType.PROPOSE
        bytes_max = PEER_PROPOSALS_BYTES_MAX if is_proposal else PEER_STREAM_BYTES_MAX
        is_full = self.queued_messages >= PEER_STREAM_MESSAGES_MAX or self.queued_bytes >= bytes_max
        if is_full or self._is_closed:
            return False
        frame = self._writer.encode(message)
        size = len(frame)
        skips_queue = not self._frames and size <= CHUNK_BYTES_MAX
        if skips_queue and self._write_piece is not None and self._write_piece(frame):
            self._stats.sent_bytes += size
            return True
        self.queued_messages += 1
        self.queued_bytes += size
        self._frames.append(frame)
        self._wake()
        return True

    def write_with(self, write_piece: Callable[[bytes], bool]) -> None:
        """Set a function that writes directly to the connection. While the stream's queue is empty,
        messages bypass the queue through this function, which saves CPU time."""
        self._write_piece = write_piece

    def send_heartbeat(self) -> None:
        """Send a heartbeat if the queue is empty. Otherwise increase `stuck_heartbeats`, which the
        caller uses to detect a peer that has stopped reading."""
        if self._frames:
            self.stuck_heartbeats += 1
            return
        self.stuck_heartbeats = 0
        heartbeat = self._writer.heartbeat
        if self._write_piece is not None and self._write_piece(heartbeat):
            self._stats.sent_bytes += len(heartbeat)
            return
        self.queued_bytes += len(heartbeat)
        self._frames.append(heartbeat)
        self._wake()

    def close(self) -> None:
        """End the stream and drop its queue, e.g. because a newer stream replaces it."""
        if self._is_closed:
            return
        self._is_closed = True
        self._write_piece = None
        lost = self.queued_messages
        self.queued_messages = 0
        self.queued_bytes = 0
        self._frames.clear()
        self._wake()
        self._on_closed(self, lost)

    async def body(self) -> AsyncIterator[bytes]:
        """Yield the stream's encoded messages as an HTTP response body, until the stream is closed
        or the peer disconnects."""
        try:
            while not self._is_closed:
                if not self._frames:
                    self._waiter = asyncio.get_running_loop().create_future()
                    await self._waiter
                    continue
                data = self._pop_chunk()
                self._stats.sent_bytes += len(data)
                yield data
        finally:
            self._write_piece = None
            self.close()

    def _pop_chunk(self) -> bytes:
        self.stuck_heartbeats = 0  # a slow stream still makes progress
        frames = self._frames
        if self.queued_bytes <= CHUNK_BYTES_MAX and not self._offset:
            data = b"".join(frames)
            frames.clear()
            self.queued_messages = self.queued_bytes = 0
            return data
        data = frames[0][self._offset : self._offset + CHUNK_BYTES_MAX]
        self._offset += len(data)
        self.queued_bytes -= len(data)
        if self._offset == len(frames[0]):
            del frames[0]
            self._offset = 0
            self.queued_messages = max(self.queued_messages - 1, 0)
        return data

    def _wake(self) -> None:
        waiter = self._waiter
        self._waiter = None
        if waiter is not None and not waiter.done():
            waiter.set_result(None)
