"""gRPC's wire format: length-prefixed messages, their compression, and `grpc-timeout`."""

from __future__ import annotations

import zlib
from typing import Final

from kvserver.transport.errors import INTERNAL, RESOURCE_EXHAUSTED, RpcError

PREFIX_BYTES: Final = 5
MALFORMED_TIMEOUT: Final = -1.0
"""The result of `parse_timeout` for an invalid text."""
TIMEOUT_SECONDS_MAX: Final = 1e9
ENCODINGS: Final = (b"identity", b"gzip", b"deflate")

_UNIT_SECONDS: Final = dict(zip(b"HMSmun", (3600.0, 60.0, 1.0, 1e-3, 1e-6, 1e-9), strict=True))
_WINDOW_BITS: Final = {b"gzip": 16 + zlib.MAX_WBITS, b"deflate": zlib.MAX_WBITS}


def parse_timeout(value: bytes) -> float:
    """Parse a `grpc-timeout` (at most eight digits and a unit) into seconds. Return
    `MALFORMED_TIMEOUT` if the value is invalid."""
    digits = value[:-1]
    if not digits.isdigit() or len(digits) > 8:
        return MALFORMED_TIMEOUT
    unit = _UNIT_SECONDS.get(value[-1])
    if unit is None:
        return MALFORMED_TIMEOUT
    return min(int(digits) * unit, TIMEOUT_SECONDS_MAX)


def message_head(size: int) -> bytes:
    """Return the prefix of an uncompressed message of `size` bytes."""
    return b"\x00" + size.to_bytes(4)


def message_length(data: bytes, at: int) -> int:
    """Return the length of the gRPC message whose 5-byte prefix is at offset `at`."""
    return data[at + 1] << 24 | data[at + 2] << 16 | data[at + 3] << 8 | data[at + 4]


def is_one_message(data: bytes, size_max: int) -> bool:
    """Whether `data` is exactly one uncompressed message of at most `size_max` bytes."""
    size = len(data) - PREFIX_BYTES
    if not 0 <= size <= size_max:
        return False
    is_compressed = data[0] != 0
    return not is_compressed and message_length(data, 0) == size


def message(body: bytes) -> bytes:
    """Return `body` with the 5-byte prefix of an uncompressed gRPC message."""
    return b"\x00" + len(body).to_bytes(4) + body


def too_large(size: int, size_max: int) -> RpcError:
    return RpcError(
        RESOURCE_EXHAUSTED, f"grpc: received message larger than max ({size} vs. {size_max})"
    )


def decompress(data: bytes, encoding: bytes, size_max: int) -> bytes:
    """Decompress a gRPC message. Raises `RpcError` if the data or its encoding is invalid, or if
    the result has more than `size_max` bytes."""
    window_bits = _WINDOW_BITS.get(encoding)
    if window_bits is None:
        raise RpcError(INTERNAL, "grpc: compressed flag set with identity or empty encoding")
    decoder = zlib.decompressobj(window_bits)
    try:
        body = decoder.decompress(data, size_max + 1)
    except zlib.error as error:
        raise RpcError(INTERNAL, f"grpc: failed to decompress the message: {error}") from error
    if len(body) > size_max:
        raise too_large(len(body), size_max)
    if not decoder.eof or decoder.unused_data:
        raise RpcError(
            INTERNAL, "grpc: failed to decompress the message: it is truncated or has trailing data"
        )
    return body


class Compressed:
    """A received message that is kept compressed until it is handled."""

    __slots__ = ("data",)

    def __init__(self, data: bytes) -> None:
        self.data = data


def held_size(message: bytes | Compressed) -> int:
    return len(message.data if isinstance(message, Compressed) else message)


class MessageReader:
    """Splits the DATA of one stream into messages.

    The length of each message is checked before it is buffered, so memory use is limited to
    `size_max` plus one frame.
    """

    __slots__ = ("_buffer", "_size_max", "bytes_needed")

    def __init__(self, size_max: int) -> None:
        self._buffer = bytearray()
        self._size_max = size_max
        self.bytes_needed = PREFIX_BYTES
        """The total size of the message that is arriving, including its prefix. Until the prefix is
        complete, this is the size of the prefix alone."""

    @property
    def held_bytes(self) -> int:
        return len(self._buffer)

    @property
    def is_compressed(self) -> bool:
        """Whether the incomplete message is compressed."""
        return bool(self._buffer) and self._buffer[0] == 1

    def feed(self, data: bytes) -> list[bytes | Compressed]:
        """Add received bytes, and return the gRPC messages that are now complete.

        Raises `RpcError` for a message that is too large or has an invalid prefix. The reader must
        not be used after that."""
        buffer = self._buffer
        if buffer:
            buffer += data
            if len(buffer) < self.bytes_needed:
                return []
            if len(buffer) == self.bytes_needed > PREFIX_BYTES and not self.is_compressed:
                del buffer[:PREFIX_BYTES]  # this copies nothing
                self.bytes_needed = PREFIX_BYTES
                self._buffer = bytearray()
                return [bytes(buffer)]
            data = bytes(buffer)
            buffer.clear()
        messages: list[bytes | Compressed] = []
        position = 0
        self.bytes_needed = PREFIX_BYTES
        while position + PREFIX_BYTES <= len(data):
            size = message_length(data, position)
            if size > self._size_max:
                raise too_large(size, self._size_max)
            compressed_flag = data[position]
            if compressed_flag > 1:
                raise RpcError(INTERNAL, f"grpc: unexpected payload format {compressed_flag}")
            end = position + PREFIX_BYTES + size
            if end > len(data):
                self.bytes_needed += size
                break
            body = data[position + PREFIX_BYTES : end]
            messages.append(Compressed(body) if compressed_flag else body)
            position = end
        buffer += data[position:]
        return messages
