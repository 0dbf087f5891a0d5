"""Decodes an HTTP/2 header block that is split over CONTINUATION frames.

Decoding a megabyte of Huffman code at once would block the event loop. So the Huffman strings of
each frame are decoded when the frame arrives. The result is an equivalent header block without
Huffman coding."""

from __future__ import annotations

from kvserver.transport.errors import COMPRESSION_ERROR, ENHANCE_YOUR_CALM, ConnectionFault
from kvserver.transport.http2 import hpack_encoder, huffman
from kvserver.transport.http2.hpack_decoder import long_integer
from kvserver.transport.limits import TransportLimits


class ContinuedBlock:
    """A header block that is still arriving. `flags` are the flags of its HEADERS frame."""

    def __init__(self, stream_id: int, flags: int, limits: TransportLimits) -> None:
        self.stream_id = stream_id
        self.flags = flags
        self._bytes_left = limits.header_block_bytes_max
        self._fields_left = 2 * limits.header_fields_max
        self._plain = bytearray()
        self._partial_integer = b""
        """The first bytes of an HPACK integer that continues in the next frame."""
        self._strings_left = 0
        """How many strings (name, value) of the current header field are still to be read."""
        self._string = bytearray()
        self._string_bytes_left = 0
        self._is_huffman = False
        self._huffman_state = 0

    @property
    def held_bytes(self) -> int:
        return len(self._plain) + len(self._string)

    def feed(self, fragment: bytes) -> None:
        """Decode the part of the header block that the next frame contains. Raises
        `ConnectionFault` if the block is malformed or too long."""
        data = self._partial_integer + fragment
        position = 0
        try:
            while position < len(data):
                if self._string_bytes_left:
                    position = self._continue_string(data, position)
                elif self._strings_left:
                    position = self._begin_string(data, position)
                else:
                    position = self._begin_field(data, position)
        except IndexError:
            pass  # the integer at `position` continues in the next fragment
        except huffman.HuffmanError as error:
            raise ConnectionFault(COMPRESSION_ERROR, "malformed header block") from error
        self._partial_integer = data[position:]
        self._bytes_left -= len(fragment)
        if self._bytes_left < 0 or self._fields_left < 0:
            raise ConnectionFault(ENHANCE_YOUR_CALM, "header block too long")

    def finish(self) -> bytes:
        """Return the whole header block without Huffman coding. Raises `ConnectionFault` if the
        block ends in the middle of a field."""
        if self._partial_integer or self._strings_left:
            raise ConnectionFault(COMPRESSION_ERROR, "malformed header block")
        return bytes(self._plain)

    def _begin_field(self, data: bytes, position: int) -> int:
        """Parse the start of a header field (RFC 7541 §6)."""
        first = data[position]
        if first >= 0x80:  # an indexed field
            _, end = _integer(data, position, 0x7F)
        elif 0x20 <= first < 0x40:  # a new size of the table
            _, end = _integer(data, position, 0x1F)
        else:  # a literal value, preceded by a literal name if `name_index` is 0
            prefix = 0x3F if first >= 0x40 else 0x0F
            name_index, end = _integer(data, position, prefix)
            self._strings_left = 1 if name_index else 2
        self._plain += data[position:end]
        self._fields_left -= 1
        return end

    def _begin_string(self, data: bytes, position: int) -> int:
        self._string_bytes_left, end = _integer(data, position, 0x7F)
        self._is_huffman = data[position] >= 0x80
        self._huffman_state = 0
        if not self._string_bytes_left:
            self._end_string()
        return end

    def _continue_string(self, data: bytes, position: int) -> int:
        part = data[position : position + self._string_bytes_left]
        self._string_bytes_left -= len(part)
        end = position + len(part)
        is_last = not self._string_bytes_left
        if self._is_huffman:
            part, self._huffman_state = huffman.decode_part(part, self._huffman_state, is_last)
        self._string += part
        if is_last:
            self._end_string()
        return end

    def _end_string(self) -> None:
        self._plain += hpack_encoder.integer(len(self._string), 7, 0)
        self._plain += self._string
        self._string.clear()
        self._strings_left -= 1


def _integer(data: bytes, position: int, prefix: int) -> tuple[int, int]:
    """Return an HPACK integer and the position after it. `prefix` is the mask of the integer's
    bits in the first byte. Raises `IndexError` if the integer is incomplete."""
    value = data[position] & prefix
    if value < prefix:
        return value, position + 1
    return long_integer(data, position + 1, prefix)
