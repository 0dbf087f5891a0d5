"""The envelope that starts the body of a snapshot request (spec/peer.md §4.2). It consists of a
length (8 bytes, big-endian) and the marshalled SNAPSHOT message. The rest of the body is the
database image."""

from __future__ import annotations

from collections.abc import AsyncIterator

from kvserver.limits import SNAPSHOT_ENVELOPE_BYTES_MAX
from kvserver.raft.codec import decode_message, encode_message
from kvserver.raft.errors import MalformedMessage
from kvserver.raft.types import Message, MessageType
from kvserver.rafthttp.frames import LENGTH
from kvserver.rafthttp.identity import PeerRequestRejected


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
