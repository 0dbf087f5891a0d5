"""TLS for the transport: the `TlsSource` interface, the server's handshake, and a parser for the
server name in a ClientHello, which a failed handshake doesn't report."""

from __future__ import annotations

import asyncio
import ssl
from typing import Any, Protocol

from kvserver.transport.turns import Turns

_CLIENT_HELLO = 1
_SERVER_NAME = 0
_RECORD_AND_MESSAGE_BYTES = 5 + 4
_VERSION_AND_RANDOM_BYTES = 2 + 32


class TlsRefused(Exception):
    """Raised when a client's certificate is rejected after the handshake."""


class TlsSource(Protocol):
    """The TLS context and certificate checks of a listener."""

    def context(self) -> ssl.SSLContext:
        """The context for the next handshake, with ALPN_PROTOCOLS set."""

    async def check(self, tls: ssl.SSLObject, remote: str) -> None:
        """Raise `TlsRefused` if the client's certificate isn't acceptable. `remote` is the client's
        IP address, or "" for a Unix socket."""

    def explain(self, error: BaseException) -> str:
        """Why a handshake failed, for the log."""


async def start_tls(
    transport: asyncio.Transport,
    protocol: asyncio.BaseProtocol,
    context: ssl.SSLContext,
    received: bytes,
    seconds_max: float,
    turns: Turns,
) -> asyncio.Transport | None:
    """Run the server's TLS handshake on a paused `transport`. `received` is input already read."""
    loop = asyncio.get_running_loop()
    paced = _PacedHandshake(transport, received, turns)
    loop.call_soon(paced.begin)  # after `start_tls` has installed the TLS layer, before any input
    tls_transport = await loop.start_tls(
        transport, protocol, context, server_side=True, ssl_handshake_timeout=seconds_max
    )
    paced.end()
    return tls_transport


class _PacedHandshake(asyncio.Protocol):
    """Delays the input of a TLS handshake until the event loop has time for it. Each handshake step
    takes milliseconds, so many simultaneous handshakes would otherwise block the loop."""

    def __init__(self, transport: asyncio.Transport, received: bytes, turns: Turns) -> None:
        self._transport = transport
        self._held = received
        self._turns = turns
        self._tls_protocol: Any = None
        """The loop's TLS protocol, a BufferedProtocol in both asyncio and uvloop."""

    def begin(self) -> None:
        if not self._transport.is_closing():
            self._tls_protocol = self._transport.get_protocol()
            self._transport.set_protocol(self)
            self._turns.add(self._take_turn)

    def end(self) -> None:
        if not self._transport.is_closing():
            self._transport.set_protocol(self._tls_protocol)
            self._pass_on()

    def data_received(self, data: bytes) -> None:
        if not self._held:
            self._turns.add(self._take_turn)
        self._held += data
        self._transport.pause_reading()

    def eof_received(self) -> bool:
        self._pass_on()
        return bool(self._tls_protocol.eof_received())

    def connection_lost(self, error: Exception | None) -> None:
        self._tls_protocol.connection_lost(error)

    def pause_writing(self) -> None:
        self._tls_protocol.pause_writing()

    def resume_writing(self) -> None:
        self._tls_protocol.resume_writing()

    def _take_turn(self) -> None:
        try:
            self._pass_on()
        except Exception:  # as for any protocol, this ends the connection and not the server
            self._transport.abort()

    def _pass_on(self) -> None:
        view, self._held = memoryview(self._held), b""
        if view and not self._transport.is_closing():
            self._transport.resume_reading()
        while view and not self._transport.is_closing():
            buffer = self._tls_protocol.get_buffer(len(view))
            size = min(len(buffer), len(view))
            buffer[:size] = view[:size]
            self._tls_protocol.buffer_updated(size)
            view = view[size:]


def server_name_of(hello: bytes) -> str:
    """Return the server name in a ClientHello (RFC 6066 §3); "" if it is missing or incomplete."""
    try:
        return _server_name(memoryview(hello))
    except IndexError:
        return ""


def _server_name(hello: memoryview) -> str:
    if hello[5] != _CLIENT_HELLO:
        return ""
    at = _RECORD_AND_MESSAGE_BYTES + _VERSION_AND_RANDOM_BYTES
    at += 1 + hello[at]  # session id
    at += 2 + _number(hello, at)  # cipher suites
    at += 1 + hello[at]  # compression methods
    end = at + 2 + _number(hello, at)
    at += 2
    while at < end:
        kind, size = _number(hello, at), _number(hello, at + 2)
        at += 4
        if kind == _SERVER_NAME:
            # list size (2), kind of name (1), size of name (2), name
            length = _number(hello, at + 3)
            if at + 5 + length > len(hello):
                return ""
            return bytes(hello[at + 5 : at + 5 + length]).decode("ascii", "replace")
        at += size
    return ""


def _number(data: memoryview, at: int) -> int:
    return data[at] << 8 | data[at + 1]
