"""What the sender and the receiver of databases share: limits and the format (spec/peer.md §4.2).

The body of a snapshot request starts with an envelope: a length (8 bytes, big-endian) and the
marshalled SNAPSHOT message. The rest is the database image."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from concurrent.futures import Executor
from typing import NamedTuple

from kvserver.errors import KeydeckError
from kvserver.limits import (
    PEER_SNAPSHOTS_MAX,
    SNAPSHOT_ENVELOPE_BYTES_MAX,
    SNAPSHOT_LOG_HOLD_SECONDS,
    SNAPSHOT_RESPONSE_SECONDS,
    SNAPSHOT_STALL_SECONDS,
)
from kvserver.raft.codec import decode_message, encode_message
from kvserver.raft.errors import MalformedMessage
from kvserver.raft.types import Message, MessageType
from kvserver.rafthttp.frames import LENGTH
from kvserver.rafthttp.identity import PeerRequestRejected


class TransferLimits(NamedTuple):
    """Limits for transferring a database to another member. Only tests change them."""

    transfers_max: int = PEER_SNAPSHOTS_MAX
    stall_seconds: float = SNAPSHOT_STALL_SECONDS
    """Time without progress after which a database transfer is aborted."""
    response_seconds: float = SNAPSHOT_RESPONSE_SECONDS
    log_hold_seconds: float = SNAPSHOT_LOG_HOLD_SECONDS


def submit_cleanup(thread: Executor, work: Callable[[], object]) -> None:
    """Run `work`, which closes or removes a file, in `thread` without waiting for it. If the thread
    has stopped, run it immediately."""
    try:
        thread.submit(work)
    except RuntimeError:
        work()


class TimeoutReader:
    """Iterates over the chunks of an HTTP body, with a timeout for each chunk. The timeout detects
    a sender that has vanished without closing its connection."""

    def __init__(self, chunks: AsyncIterator[bytes], stall_seconds: float) -> None:
        self._chunks = chunks
        self._stall_seconds = stall_seconds

    def __aiter__(self) -> TimeoutReader:
        return self

    async def __anext__(self) -> bytes:
        """Return the next chunk. Raises `KeydeckError` after a timeout or a disconnect."""
        try:
            async with asyncio.timeout(self._stall_seconds):
                return await anext(self._chunks)
        except TimeoutError:
            raise KeydeckError("read timeout") from None
        except ConnectionResetError as error:
            raise KeydeckError(str(error)) from None


def encode_envelope(message: Message) -> bytes:
    body = encode_message(message)
    return LENGTH.pack(len(body)) + body


async def read_envelope(chunks: AsyncIterator[bytes]) -> tuple[Message, bytes]:
    """Read the raft message at the start of a snapshot request's body. Return it and any database
    bytes that were read beyond it. Raises `PeerRequestRejected`."""
    buffered = b""
    envelope_bytes = LENGTH.size
    async for chunk in chunks:
        buffered += chunk
        if len(buffered) >= LENGTH.size:
            envelope_bytes = LENGTH.size + LENGTH.unpack_from(buffered)[0]
            if envelope_bytes > SNAPSHOT_ENVELOPE_BYTES_MAX:
                raise PeerRequestRejected(400, "failed to decode raft message (it is too long)")
        if len(buffered) >= LENGTH.size and len(buffered) >= envelope_bytes:
            break
    else:
        raise PeerRequestRejected(400, "failed to decode raft message (unexpected EOF)")
    try:
        message = decode_message(buffered[LENGTH.size : envelope_bytes])
    except MalformedMessage as error:
        raise PeerRequestRejected(400, f"failed to decode raft message ({error})") from None
    if message.type is not MessageType.SNAPSHOT or message.snapshot is None:
        raise PeerRequestRejected(400, "wrong raft message type")
    return message, buffered[envelope_bytes:]
