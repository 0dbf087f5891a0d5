"""Encodes and decodes the two kinds of streams between members (spec/peer.md §3).

A stream is a long-lived HTTP response that carries raft messages, one in each frame.

In a `message` stream, a frame is a length followed by an encoded message.

A `msgapp` stream carries only APPEND messages. Each frame starts with a type byte:

- `APPEND`: a length and a complete message follow.
- `ENTRIES`: only entries and the commit index follow. The entries continue those of the previous
  frame, so both sides remember the last term and index. The first message on a connection is always
  an `APPEND` frame.
- `HEARTBEAT`: nothing follows.

Both streams have link heartbeats, which only keep an idle connection alive and aren't passed to the
caller. Integers are 8 bytes, big-endian. Lengths are checked before memory is allocated.
"""

from __future__ import annotations

from collections.abc import Sequence
from struct import Struct
from typing import ClassVar, Final

from kvserver.limits import PEER_FRAME_BYTES_MAX
from kvserver.raft.codec import decode_entry, decode_message, encode_message
from kvserver.raft.errors import MalformedMessage
from kvserver.raft.types import Entry, Message, MessageType
from kvserver.wire.raftpb import encode_entries

LENGTH: Final = Struct(">Q")
ENTRY_BYTES_MIN: Final = 8
"""The minimum size of a raft entry in a stream: the size of its length prefix."""

HEARTBEAT: Final = 0
ENTRIES: Final = 1
APPEND: Final = 2
"""Frame types of the msgapp stream."""
_ENTRIES: Final = bytes((ENTRIES,))


class EntryCache:
    """Caches the encoding of the most recently sent raft entries, because the leader sends the same
    entries to every follower."""

    def __init__(self) -> None:
        self._entries: Sequence[Entry] = ()
        self._encoded: list[bytes] = []
        self._framed_entries: Sequence[bytes] | None = None
        self._commit = 0
        self._frame = b""

    def encode(self, entries: Sequence[Entry]) -> list[bytes]:
        cached = self._entries
        is_cached = (
            len(cached) > 0
            and len(cached) == len(entries)
            and cached[0] is entries[0]
            and cached[-1] is entries[-1]
        )
        if not is_cached:
            self._encoded = encode_entries(entries)
            self._entries = entries
        return self._encoded

    def frame(self, entries: Sequence[bytes], commit: int) -> bytes:
        """Return a `msgapp` stream frame that contains `entries` and the commit index. `entries`
        must be the value that `encode` returned last."""
        if entries is not self._framed_entries or commit != self._commit:
            self._framed_entries = entries
            self._commit = commit
            pack = LENGTH.pack
            parts = [_ENTRIES, pack(len(entries))]
            for entry in entries:
                parts += (pack(len(entry)), entry)
            parts.append(pack(commit))
            self._frame = b"".join(parts)
        return self._frame


class MessageWriter:
    """Encodes messages as frames of a `message` stream."""

    heartbeat: ClassVar[bytes] = LENGTH.pack(2) + encode_message(Message(MessageType.HEARTBEAT))
    """The frame that keeps an idle stream alive: a raft heartbeat with no sender and no
    receiver."""

    def __init__(self, cache: EntryCache) -> None:
        self._cache = cache

    def encode(self, message: Message) -> bytes:
        entries = self._cache.encode(message.entries) if message.entries else ()
        body = encode_message(message, entries)
        return LENGTH.pack(len(body)) + body


class AppendWriter:
    """Encodes APPEND messages as frames of a `msgapp` stream."""

    heartbeat: ClassVar[bytes] = bytes((HEARTBEAT,))

    def __init__(self, cache: EntryCache) -> None:
        self._cache = cache
        self._term = 0
        self._index = 0

    def encode(self, message: Message) -> bytes:
        entries = self._cache.encode(message.entries) if message.entries else ()
        is_same_term = message.log_term == self._term == message.term
        continues_previous_frame = is_same_term and message.index == self._index
        if continues_previous_frame and not message.context:
            self._index += len(entries)
            return self._cache.frame(entries, message.commit)
        self._term = message.term
        self._index = message.index + len(entries)
        body = encode_message(message, entries)
        return b"%c%b%b" % (APPEND, LENGTH.pack(len(body)), body)


class PartialFrame:
    """Collects the pieces of an incomplete frame until parsing can continue. Joining them after
    every read would take quadratic time."""

    def __init__(self, start: bytes, needed_bytes: int) -> None:
        self._pieces = [start]
        self._missing_bytes = needed_bytes - len(start)

    def add(self, data: bytes) -> bytes:
        """Add a piece. Return the joined pieces, or empty bytes if more are needed."""
        self._pieces.append(data)
        self._missing_bytes -= len(data)
        return b"" if self._missing_bytes > 0 else b"".join(self._pieces)


class MessageReader:
    """Reads messages from the bytes of a `message` stream, which may be split anywhere."""

    def __init__(self) -> None:
        self._partial: PartialFrame | None = None

    def feed(self, data: bytes) -> list[Message]:
        """Add received bytes, and return the completed messages. Raises `MalformedMessage` if a
        frame is invalid or too long."""
        if self._partial is not None:
            data = self._partial.add(data)
            if not data:
                return []
        messages = []
        offset = 0
        end = 0
        size = len(data)
        while size - offset >= LENGTH.size:
            length = _read_length(data, offset)
            end = offset + LENGTH.size + length
            if end > size:
                break
            message = decode_message(data[offset + LENGTH.size : end])
            is_link_heartbeat = not message.from_ and message.type is MessageType.HEARTBEAT
            if not is_link_heartbeat:
                messages.append(message)
            offset = end
        self._partial = PartialFrame(data[offset:], end - offset) if offset < len(data) else None
        return messages


class AppendReader:
    """Decodes the raft APPEND messages in the bytes of a `msgapp` stream between two members."""

    def __init__(self, sender: int, receiver: int) -> None:
        self._sender = sender
        self._receiver = receiver
        self._partial: PartialFrame | None = None
        self._term = 0
        self._index = 0

    def feed(self, data: bytes) -> list[Message]:
        """Add received bytes, and return the completed messages. Raises `MalformedMessage` if a
        frame is invalid or too long."""
        if self._partial is not None:
            data = self._partial.add(data)
            if not data:
                return []
        messages = []
        offset = 0
        end = 0
        while offset < len(data):
            kind = data[offset]
            if kind == HEARTBEAT:
                offset += 1
                continue
            if kind == ENTRIES:
                message, end = self._entries(data, offset + 1)
            elif kind == APPEND:
                message, end = self._append(data, offset + 1)
            else:
                raise MalformedMessage(
                    f"unknown frame type {kind} on a msgapp stream; expected 0, 1 or 2"
                )
            if message is None:
                break
            offset = end
            messages.append(message)
        self._partial = PartialFrame(data[offset:], end - offset) if offset < len(data) else None
        return messages

    def _append(self, data: bytes, offset: int) -> tuple[Message | None, int]:
        """Decode an APPEND frame. Return its message and the offset of its end. If the frame is
        incomplete, return None and the minimum size that `data` must reach."""
        if len(data) < offset + LENGTH.size:
            return None, offset + LENGTH.size
        end = offset + LENGTH.size + _read_length(data, offset)
        if len(data) < end:
            return None, end
        message = decode_message(data[offset + LENGTH.size : end])
        self._term = message.term
        self._index = message.entries[-1].index if message.entries else message.index
        return message, end

    def _entries(self, data: bytes, offset: int) -> tuple[Message | None, int]:
        """Decode an ENTRIES frame into an APPEND message. Return the message and the offset of the
        frame's end. If the frame is incomplete, return None and the minimum size that `data` must
        reach."""
        # Hot path: `_read_length` is inlined, because a call takes 1 us with cold caches.
        size = len(data)
        unpack = LENGTH.unpack_from
        if size < offset + LENGTH.size:
            return None, offset + LENGTH.size
        count: int = unpack(data, offset)[0]
        if count * ENTRY_BYTES_MIN > PEER_FRAME_BYTES_MAX:
            raise MalformedMessage(
                f"a frame of {count} entries exceeds the limit of {PEER_FRAME_BYTES_MAX} bytes"
            )
        offset += LENGTH.size
        if size - offset < count * ENTRY_BYTES_MIN:
            return None, offset + count * ENTRY_BYTES_MIN
        bodies = []
        for _ in range(count):
            entry_start = offset + LENGTH.size
            if size < entry_start:
                return None, entry_start
            length = unpack(data, offset)[0]
            if length > PEER_FRAME_BYTES_MAX:
                raise _frame_too_long()
            offset = entry_start + length
            bodies.append(data[entry_start:offset])
        if size < offset + LENGTH.size:
            return None, offset + LENGTH.size
        commit: int = unpack(data, offset)[0]
        entries = tuple([decode_entry(body) for body in bodies])
        kind = MessageType.APPEND
        term = self._term
        message = Message(
            kind, self._receiver, self._sender, term, term, self._index, entries, commit
        )
        self._index += count
        return message, offset + LENGTH.size


def _read_length(data: bytes, offset: int) -> int:
    length: int = LENGTH.unpack_from(data, offset)[0]
    if length > PEER_FRAME_BYTES_MAX:
        raise _frame_too_long()
    return length


def _frame_too_long() -> MalformedMessage:
    return MalformedMessage("rafthttp: error limit exceeded")
