"""Counts the traffic of an HTTP/1.1 or WebSocket connection for the memory budget."""

from __future__ import annotations

import asyncio

from kvserver.transport.memory_budget import Usage
from kvserver.transport.remote import Remote
from kvserver.transport.sockets import undelivered_bytes


class MeteredSocket:
    """Writes a connection's responses, and reports how much of them is unsent."""

    def __init__(self, transport: asyncio.Transport, remote: Remote) -> None:
        self._transport = transport
        self._remote = remote
        self._traffic_bytes = 0
        self._largest_write_bytes = 0
        """The largest write since the transport's buffer was empty."""
        self._is_streaming = False

    def count_received(self, size: int) -> None:
        self._traffic_bytes += size
        self._remote.record_growth(size)

    def write(self, data: bytes, *, is_streaming: bool) -> None:
        """Write `data` to the socket, and count it in the memory budget. `is_streaming` says
        whether `data` is a message of a stream or a whole response."""
        if not self._transport.get_write_buffer_size():
            self._largest_write_bytes = 0
        self._largest_write_bytes = max(self._largest_write_bytes, len(data))
        self._is_streaming = is_streaming
        self._traffic_bytes += len(data)
        self._transport.write(data)
        account = self._remote.streams if is_streaming else self._remote.responses
        account.add_unsent(len(data))
        self._remote.record_growth(len(data))

    def usage(self, request_bytes: int, *, is_receiving: bool) -> Usage:
        """Return the connection's memory usage: its unsent output, and the `request_bytes` that the
        caller has measured."""
        unsent = self._transport.get_write_buffer_size()
        if unsent:  # the transport keeps all of a write until its last byte is sent
            unsent = max(unsent, self._largest_write_bytes)
        response_bytes = 0 if self._is_streaming else unsent
        stream_bytes = unsent - response_bytes
        return Usage(
            request_bytes,
            response_bytes,
            stream_bytes,
            largest_response_bytes=response_bytes,
            largest_stream_bytes=stream_bytes,
            is_receiving=is_receiving,
        )

    def transferred_bytes(self) -> int:
        """Return how much the client has sent and received in total."""
        return self._traffic_bytes - undelivered_bytes(self._transport)
