"""Splits a streamed request body into its consecutive JSON objects.

Only brackets and strings are recognized here; the decoder checks the rest. Every byte is read once,
whatever the sizes of the received parts are.
"""

from __future__ import annotations

import re

from kvserver.http.gateway.json_decoder import BadJson

_OUTSIDE_STRINGS = re.compile(rb'["{}\[\]]')
_INSIDE_STRINGS = re.compile(rb'["\\]')
_SPACE = b" \t\r\n"


class JsonSplitter:
    """Splits a byte stream into JSON objects, buffering at most `bytes_max` bytes."""

    __slots__ = ("_buffer", "_bytes_max", "_depth", "_in_string", "_scanned")

    def __init__(self, bytes_max: int) -> None:
        self._buffer = bytearray()
        self._bytes_max = bytes_max
        self._depth = 0
        self._in_string = False
        self._scanned = 0

    def feed(self, data: bytes) -> list[bytes]:
        """Add `data` to the buffer and return the JSON objects now complete. Raises `BadJson`."""
        self._buffer += data
        found = []
        while (end := self._end_of_object()) is not None:
            found.append(bytes(self._buffer[:end]).strip(_SPACE))
            del self._buffer[:end]
            self._scanned = 0
        if len(self._buffer) > self._bytes_max:
            raise BadJson(f"a request is longer than {self._bytes_max} bytes")
        return found

    def end(self) -> None:
        """Mark the end of the body. Raises `BadJson` if an object is incomplete."""
        if self._buffer.strip(_SPACE):
            raise BadJson("unexpected end of the JSON")

    def _end_of_object(self) -> int | None:
        buffer = self._buffer
        while True:
            pattern = _INSIDE_STRINGS if self._in_string else _OUTSIDE_STRINGS
            match = pattern.search(buffer, self._scanned)
            if match is None:
                self._scanned = max(self._scanned, len(buffer))
                return None
            character = match[0]
            self._scanned = match.end()
            if character == b"\\":
                self._scanned += 1  # skip the escaped character
            elif character == b'"':
                self._in_string = not self._in_string
            elif character in b"{[":
                self._depth += 1
            else:
                self._depth -= 1
                if self._depth <= 0:
                    self._depth = 0
                    return match.end()
