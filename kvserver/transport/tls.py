"""The TLS functions that the transport needs from its owner, the start of TLS on a connection whose
first bytes have been read, and a parser for the server name in a ClientHello, which a failed
handshake doesn't report."""

from __future__ import annotations

import asyncio
import ssl
from typing import Any, Protocol

_CLIENT_HELLO = 1
_SERVER_NAME = 0
_RECORD_AND_MESSAGE_BYTES = 5 + 4
_VERSION_AND_RANDOM_BYTES = 2 + 32


class TlsRefused(Exception):
    """The client's certificate is rejected after the handshake; the text says why."""


class TlsSource(Protocol):
    """TLS of a listener."""

    def context(self) -> ssl.SSLContext:
        """The context for the next handshake, with ALPN_PROTOCOLS set."""

    async def check(self, tls: ssl.SSLObject, remote: str) -> None:
        """Raises `TlsRefused`. `remote` is the address without its port, "" if it has none."""

    def explain(self, error: BaseException) -> str:
        """Why a handshake failed, for the log."""


async def start_tls(
    transport: asyncio.Transport,
    protocol: asyncio.BaseProtocol,
    context: ssl.SSLContext,
    received: bytes,
    seconds_max: float,
) -> asyncio.Transport | None:
    """The server's side of a handshake. `transport` is paused, `received` came before that."""
    loop = asyncio.get_running_loop()
    starting = loop.create_task(
        loop.start_tls(
            transport, protocol, context, server_side=True, ssl_handshake_timeout=seconds_max
        )
    )
    await asyncio.sleep(0)  # `starting` has scheduled the TLS layer's connection_made
    loop.call_soon(_replay, transport, received)
    return await starting


def _replay(transport: asyncio.Transport, data: bytes) -> None:
    """Passes the data that has already been received to the new protocol."""
    if transport.is_closing():
        return
    protocol: Any = transport.get_protocol()  # a BufferedProtocol, on either loop
    view = memoryview(data)
    while view:
        buffer = protocol.get_buffer(len(view))
        size = min(len(buffer), len(view))
        buffer[:size] = view[:size]
        protocol.buffer_updated(size)
        view = view[size:]


def server_name_of(hello: bytes) -> str:
    """The name that a client requests in the first bytes of a connection (RFC 6066 §3); "" if there
    is none or it isn't complete."""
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
