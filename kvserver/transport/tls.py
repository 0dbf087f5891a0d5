"""The server's side of TLS.

- `TlsSource` is the interface that supplies a listener's certificates and checks its clients.
- `TlsLayer` encrypts and decrypts one connection.
- `server_name_of` reads the requested server name from a ClientHello. The log needs that name for a
  failed handshake, whose error doesn't include it."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any, Protocol

from kvserver.transport.paced_input import PacedInput
from kvserver.transport.turns import Turns

NO_RX_CERTIFICATE_COMPRESSION = 1 << 33 if ssl.OPENSSL_VERSION_INFO >= (3, 2) else 0
"""OpenSSL's option SSL_OP_NO_RX_CERTIFICATE_COMPRESSION, for which Python has no name."""
RECORD_BYTES = 16 * 1024
HANDSHAKE_BYTES_MAX = 32 * 1024
"""How much a client may send in a handshake. That is enough for about twenty certificates."""
USUAL_HANDSHAKE_BYTES = 4 * 1024
SESSION_BYTES = 96 * 1024
"""The estimated memory of an established session whose handshake had the usual size."""
HANDSHAKING_BYTES = 256 * 1024
"""The estimated memory of a session while its handshake is incomplete."""
LINGER_SECONDS = 30.0
"""How long a client may take to read the last output of a closed connection, and to close it."""

_CLIENT_HELLO = 1
_SERVER_NAME = 0
_MESSAGE_TYPE_OFFSET = 5
_RECORD_AND_MESSAGE_BYTES = 5 + 4
_VERSION_AND_RANDOM_BYTES = 2 + 32


class TlsRefused(Exception):
    """Raised when a client's certificate or handshake is rejected by a check outside OpenSSL."""


class TlsSource(Protocol):
    """The TLS context and certificate checks of a listener."""

    def context(self) -> ssl.SSLContext:
        """The context for the next handshake, with ALPN_PROTOCOLS set."""

    async def check(self, tls: ssl.SSLObject, remote: str) -> None:
        """Raise `TlsRefused` if the client's certificate isn't acceptable. `remote` is the client's
        IP address, or "" for a Unix socket."""

    def explain(self, error: BaseException) -> str:
        """Return a text for the log that explains why a handshake failed with `error`."""


class TlsLayer(asyncio.Transport, asyncio.Protocol):
    """The server's side of TLS, between a socket and an HTTP connection. The socket uses this layer
    as its asyncio protocol, and the connection uses it as its transport.

    It replaces the event loop's TLS layer, whose buffers can't be measured and never shrink. This
    layer gives OpenSSL one record at a time, and leaves all other buffering to the socket's
    transport.

    Input is decrypted in steps, between which other connections run, because even empty records
    cost time. Used only on the event loop."""

    def __init__(
        self,
        socket: asyncio.Transport,
        context: ssl.SSLContext,
        turns: Turns,
        record_growth: Callable[[int], None],
    ) -> None:
        """`record_growth` is called with the number of received bytes that wait to be decrypted, so
        that the memory budget can count them."""
        self._socket = socket
        self._turns = turns
        self._record_growth = record_growth
        self._input: PacedInput | None = None
        self._is_paused = False
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        if context.verify_mode == ssl.CERT_NONE:
            initial_context = context
        else:
            initial_context = _with_separate_session_cache(context)
        self.session = initial_context.wrap_bio(self._incoming, self._outgoing, server_side=True)
        self.session.context = context
        self._protocol: Any = None
        self._linger: asyncio.TimerHandle | None = None
        self._is_established = False
        self._input_after_handshake = b""
        """The input that arrived together with the end of the handshake. `start` processes it."""
        self._handshake_bytes = 0

    @property
    def memory_bytes(self) -> int:
        """The estimated memory of the session, with its buffered input. OpenSSL keeps the parsed
        handshake, so every full `USUAL_HANDSHAKE_BYTES` of it counts as one more session."""
        sessions = 1 + self._handshake_bytes // USUAL_HANDSHAKE_BYTES
        session_bytes = SESSION_BYTES if self._is_established else HANDSHAKING_BYTES
        input_bytes = self._input.held_bytes if self._input else 0
        return sessions * session_bytes + len(self._input_after_handshake) + input_bytes

    def shake_hands(self, data: bytes) -> bool:
        """Pass received `data` to the TLS handshake, and return whether the handshake is complete.
        Raises `ssl.SSLError` if the handshake fails, and `TlsRefused` if it is too large."""
        while data and not self._is_established:
            size = min(RECORD_BYTES, HANDSHAKE_BYTES_MAX - self._handshake_bytes)
            if not size:
                raise TlsRefused(
                    f"tls: the handshake exceeds {HANDSHAKE_BYTES_MAX} bytes; "
                    "the client must send a shorter certificate chain"
                )
            self._handshake_bytes += self._incoming.write(data[:size])
            data = data[size:]
            try:
                self.session.do_handshake()
            except ssl.SSLWantReadError:
                continue
            finally:
                # After a failure, the output is the alert that tells the client the cause.
                self._socket.write(self._outgoing.read())
            self._is_established = True
            self._input_after_handshake = data
            # Don't count the unread input, because it belongs to the first requests.
            self._handshake_bytes -= self._incoming.pending
        return self._is_established

    def start(self) -> None:
        """Pass input to the protocol from now on. Call after the handshake and `set_protocol`."""
        early = self._input_after_handshake
        self._input_after_handshake = b""
        if not self._socket.is_closing():
            self._socket.resume_reading()
            self._input = PacedInput(self._turns, self._socket, self._decrypt, self._bytes_max)
            self._decrypt(b"")  # OpenSSL may have input that followed the handshake
            self.data_received(early)

    # The socket's protocol

    def data_received(self, data: bytes) -> None:
        assert self._input is not None
        self._input.feed(data, must_wait=self._turns.check_clock())
        if held := self._input.held_bytes:
            self._record_growth(held)

    def _bytes_max(self) -> int:
        return 0 if self._is_paused or self._socket.is_closing() else RECORD_BYTES

    def _decrypt(self, data: bytes) -> None:
        incoming = self._incoming
        parts: list[bytes] = []
        has_ended = False
        incoming.write(data)
        try:
            while incoming.pending:
                parts.append(self.session.read(RECORD_BYTES))
                if not parts[-1]:
                    raise ssl.SSLZeroReturnError
        except ssl.SSLWantReadError:
            pass  # OpenSSL keeps the incomplete record
        except ssl.SSLZeroReturnError:
            has_ended = True
        except ssl.SSLError:
            self.abort()
            return
        # Disconnect a client that tries to renegotiate. OpenSSL refuses, but the attempts cost
        # memory in two ways:
        # - OpenSSL's alerts accumulate in `_outgoing`.
        # - OpenSSL allocates the announced size of a handshake message, even if the rest never
        #   arrives. `version()` returns None while such a message is incomplete.
        if self._outgoing.pending > RECORD_BYTES or self.session.version() is None:
            self.abort()
            return
        plain = b"".join(parts)
        if plain and self._linger is None:
            self._protocol.data_received(plain)
        if has_ended:  # TLS can't half-close
            self.close()
            self._socket.close()

    def pause_writing(self) -> None:
        self._protocol.pause_writing()

    def resume_writing(self) -> None:
        self._protocol.resume_writing()

    def connection_lost(self, error: Exception | None) -> None:
        if self._linger is not None:
            self._linger.cancel()
        if self._input:
            self._input.close()
        protocol = self._protocol
        self._protocol = None  # breaks the reference cycle with the protocol
        protocol.connection_lost(error)

    # The connection's transport

    def write(self, data: bytes | bytearray | memoryview) -> None:
        if self.is_closing():
            return
        records = []
        rest = memoryview(data)
        try:
            while rest:
                written = self.session.write(rest[:RECORD_BYTES])
                rest = rest[written:]
                records.append(self._outgoing.read())
        except ssl.SSLError:
            self.abort()
            return
        self._socket.writelines(records)

    def close(self) -> None:
        """Send the TLS close_notify alert, and discard further input until the client closes the
        connection. Closing a socket with unread input would reset the connection, and the client
        could lose the last response."""
        if self.is_closing():
            return
        self._linger = asyncio.get_running_loop().call_later(LINGER_SECONDS, self.abort)
        with suppress(ssl.SSLError):
            self.session.unwrap()
        self._socket.write(self._outgoing.read())
        self.resume_reading()

    def abort(self) -> None:
        self._socket.abort()

    def is_closing(self) -> bool:
        return self._linger is not None or self._socket.is_closing()

    def pause_reading(self) -> None:
        self._is_paused = self._linger is None

    def resume_reading(self) -> None:
        self._is_paused = False
        if self._input and self._input.held_bytes:
            self._input.await_turn()

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        self._protocol = protocol
        self._socket.set_protocol(self)

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        self._socket.set_write_buffer_limits(high, low)

    def get_write_buffer_size(self) -> int:
        return self._socket.get_write_buffer_size()

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        return self.session if name == "ssl_object" else self._socket.get_extra_info(name, default)


def _with_separate_session_cache(context: ssl.SSLContext) -> ssl.SSLContext:
    """Return a TLS context for a single connection, so that its session can't be resumed.

    OpenSSL caches each session in the context that created it, and Python can't turn that cache
    off. A client could resume a cached session even after its certificate has expired.

    Only the settings that a session reads at its creation are copied. The caller must then assign
    `context` to the session, to supply the certificates, CAs, ciphers and ALPN protocols."""
    separate_context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    separate_context.minimum_version = context.minimum_version
    separate_context.maximum_version = context.maximum_version
    separate_context.verify_mode = context.verify_mode
    separate_context.verify_flags = context.verify_flags
    # A compressed certificate would evade the limit on the size of a handshake.
    separate_context.options = context.options | NO_RX_CERTIFICATE_COMPRESSION
    separate_context.num_tickets = context.num_tickets
    return separate_context


def server_name_of(hello: bytes) -> str:
    """Return the server name in a ClientHello (RFC 6066 §3); "" if it is missing or incomplete."""
    try:
        return _server_name(memoryview(hello))
    except IndexError:
        return ""


def _server_name(hello: memoryview) -> str:
    for kind, at, _ in _extensions(hello):
        if kind == _SERVER_NAME:
            # list size (2), kind of name (1), size of name (2), name
            name_start = at + 5
            name_end = name_start + _uint16_at(hello, at + 3)
            if name_end > len(hello):
                return ""
            return bytes(hello[name_start:name_end]).decode("ascii", "replace")
    return ""


def _extensions(hello: memoryview) -> Iterator[tuple[int, int, int]]:
    """Yield the type, offset and size of each extension of a ClientHello. Raises `IndexError` if
    `hello` is truncated."""
    if hello[_MESSAGE_TYPE_OFFSET] != _CLIENT_HELLO:
        return
    at = _RECORD_AND_MESSAGE_BYTES + _VERSION_AND_RANDOM_BYTES
    at += 1 + hello[at]  # session id
    at += 2 + _uint16_at(hello, at)  # cipher suites
    at += 1 + hello[at]  # compression methods
    end = at + 2 + _uint16_at(hello, at)
    at += 2
    while at < end:
        kind = _uint16_at(hello, at)
        size = _uint16_at(hello, at + 2)
        yield kind, at + 4, size
        at += 4 + size


def _uint16_at(data: memoryview, at: int) -> int:
    """Read a 16-bit big-endian integer."""
    return data[at] << 8 | data[at + 1]
