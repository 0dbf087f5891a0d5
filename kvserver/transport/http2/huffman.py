"""Decodes the Huffman strings of HPACK (RFC 7541 §5.2), one byte per step.

The `hpack` library's state machine decodes four bits per step. This module runs two such steps for
a byte, and caches the result by decoder state and byte (at most 256 x 256 entries). The cache
halves the time to decode a `grpc-timeout` header."""

from __future__ import annotations

from typing import Final

from hpack.huffman_table import (
    HUFFMAN_COMPLETE,
    HUFFMAN_EMIT_SYMBOL,
    HUFFMAN_FAIL,
    HUFFMAN_TABLE,
)

Step = tuple[int, bytes, bool]
"""The result of decoding one byte of Huffman code: (next decoder state, decoded bytes, whether the
string may end after this byte)."""


class HuffmanError(ValueError):
    """An invalid Huffman string: an unknown code, or padding that isn't the start of EOS."""


_FAILED: Final = (-1, b"", False)
_steps: Final[list[list[Step | None]]] = [[] for _ in range(256)]
"""Cached results of decoding one byte, by decoder state and byte. Rows are filled on demand."""


def _decode_byte(state: int, byte: int) -> Step:
    emitted = b""
    flags = 0
    for nibble in (byte >> 4, byte & 0xF):
        state, flags, symbol = HUFFMAN_TABLE[(state << 4) + nibble]
        if flags & HUFFMAN_FAIL:
            return _FAILED
        if flags & HUFFMAN_EMIT_SYMBOL:
            emitted += bytes((symbol,))
    return state, emitted, bool(flags & HUFFMAN_COMPLETE)


def decode(data: bytes) -> bytes:
    """Decode a whole Huffman-coded string. Raises `HuffmanError` if it is invalid."""
    decoded, _ = decode_part(data, state=0, is_last=True)
    return decoded


def decode_part(data: bytes, state: int, is_last: bool) -> tuple[bytes, int]:
    """Decode one part of a Huffman-coded string. Return the decoded bytes and the `state` to pass
    with the next part. For the first part, `state` is 0. Raises `HuffmanError` for an invalid code,
    or for invalid padding in the last part."""
    complete = True
    parts = []
    for byte in data:
        row = _steps[state]
        if not row:
            row += [None] * 256
        step = row[byte]
        if step is None:
            step = _decode_byte(state, byte)
            row[byte] = step
        state, emitted, complete = step
        if state < 0:
            raise HuffmanError("invalid Huffman code")
        parts.append(emitted)
    if is_last and not complete:
        raise HuffmanError("invalid Huffman padding")
    return b"".join(parts), state
