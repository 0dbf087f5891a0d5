"""Accepts connections, runs their TLS handshake and detects their protocol.

One port serves several protocols, so a new connection goes through these steps:

1. If the listener has TLS, the first byte shows whether the client begins a handshake.
2. The handshake runs in queued steps, so that many handshakes at once don't block the event loop.
3. The protocol is the one that TLS negotiated (ALPN). Without ALPN, it is HTTP/2 if the input
   begins with the HTTP/2 preface, and otherwise HTTP/1.1 (spec/wire-api.md §3.4).

A client that takes too long for the handshake or the preface is disconnected. If there are too many
connections or handshakes, `admission.py` chooses a connection to close. Used only on the event
loop."""

from __future__ import annotations

import asyncio
import ssl
from typing import Any

from kvserver.platform.scheduler import STEP_SECONDS, WorkQueue
from kvserver.transport.admission import EvictableConnections
from kvserver.transport.context import ServerContext
from kvserver.transport.http1.connection import Http1Connection
from kvserver.transport.http2 import frames
from kvserver.transport.http2.connection import Http2Connection
from kvserver.transport.http2.request_head import HeadFactory
from kvserver.transport.memory_budget import CONNECTION_BYTES, Usage
from kvserver.transport.remote import address_of, common_name_of, host_of
from kvserver.transport.tls import TlsLayer, TlsRefused, TlsSource, server_name_of

_TLS_HANDSHAKE = 0x16
_EOF_REASON = "EOF"
REJECTION_LOG_SECONDS = 60.0
REJECTIONS_KEPT_MAX = 1000


class Acceptor:
    """The asyncio protocol factory of one listener: creates a `ProtocolDetector` per connection."""

    def __init__(
        self,
        context: ServerContext,
        tls: TlsSource | None = None,
        serve_grpc: bool = True,
        serve_http: bool = True,
        accept_plain: bool = False,
    ) -> None:
        """Create the factory. With `tls`, plain connections are accepted only if `accept_plain`."""
        self.context = context
        self.tls = tls
        self.serve_grpc = serve_grpc
        self.serve_http = serve_http and context.http_handler is not None
        self.accept_plain = accept_plain or tls is None
        self.handshakes = EvictableConnections()
        """TLS handshakes in progress."""
        budget_seconds = context.limits.accepts_per_iteration * STEP_SECONDS
        self.handshake_starts = WorkQueue(context.turns.scheduler, budget_seconds)
        """The queue of connections that wait to begin their TLS handshake."""
        self.handshake_steps = WorkQueue(context.turns.scheduler, budget_seconds)
        """The queue of received data that TLS handshakes in progress still have to process."""
        self._logged: set[tuple[str, str]] = set()
        self._logged_until = 0.0

    def record_rejection(self, host: str, reason: str) -> bool:
        """Record that a connection from `host` was rejected, and return whether to log that. Recent
        repeats aren't logged, because a rejected member reconnects many times a second."""
        now = self.context.loop.time()
        if now >= self._logged_until or len(self._logged) >= REJECTIONS_KEPT_MAX:
            self._logged = set()
            self._logged_until = now + REJECTION_LOG_SECONDS
        is_new = (host, reason) not in self._logged
        self._logged.add((host, reason))
        return is_new

    def __call__(self) -> ProtocolDetector:
        return ProtocolDetector(self)


class ProtocolDetector(asyncio.Protocol):
    """Serves a new connection until its TLS handshake is complete and its protocol is known. Then
    it passes the connection to an `Http1Connection` or an `Http2Connection`."""

    def __init__(self, acceptor: Acceptor) -> None:
        self._acceptor = acceptor
        self._context = acceptor.context
        self._transport: asyncio.Transport | None = None
        self._data = b""
        self._deadline: asyncio.TimerHandle | None = None
        self._task: asyncio.Task[None] | None = None
        self._has_client_hello = False
        self._rejected = False
        self._host = ""
        self.remote = self._context.memory.new_remote()
        self._tls: ssl.SSLObject | None = None
        """The TLS session, or None until the handshake is complete."""
        self._server_name = ""
        self._expects_http = acceptor.tls is None
        """Whether the next input is HTTP, not a TLS handshake."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport  # type: ignore[assignment]
        self.remote.address = address_of(transport)
        self._host = host_of(transport)
        context = self._context
        limits = context.limits
        context.pending.add(self)
        context.memory.record_growth(CONNECTION_BYTES)
        if self._acceptor.accept_plain:
            self._start_preface_timer()
        else:
            self._start_handshake_timer()
        context.unused.add(self, self._host, self._reject)
        if len(context.connections) + len(context.pending) > limits.connections_max:
            context.unused.evict("too many open connections")

    def data_received(self, data: bytes) -> None:
        if self._rejected:
            return
        self._data += data
        self._context.memory.record_growth(len(data))
        if self._expects_http:
            self._detect_protocol()
            return
        acceptor = self._acceptor
        transport = self._transport
        assert transport is not None
        if self._has_client_hello:
            transport.pause_reading()
            acceptor.handshake_steps.add(self._continue_handshake)
        elif data[0] == _TLS_HANDSHAKE:
            transport.pause_reading()
            self._has_client_hello = True
            self._cancel_deadline()
            self._server_name = server_name_of(data)
            acceptor.handshake_starts.add(self._begin_handshake)
        elif acceptor.accept_plain:
            self._expects_http = True
            self._detect_protocol()
        else:
            self._reject("tls: first record does not look like a TLS handshake")

    def connection_lost(self, error: Exception | None) -> None:
        self._transport = None
        self.remote.tls = None
        self._data = b""
        self._no_longer_pending()
        needs_handshake = self._has_client_hello or not self._acceptor.accept_plain
        if needs_handshake and self._tls is None:
            self._reject(_EOF_REASON)

    def measure(self) -> Usage:
        return Usage(len(self._data))

    def transferred_bytes(self) -> int:
        return 0  # progress isn't tracked, because a timer closes a stalled handshake

    def abort(self) -> None:
        self._rejected = True
        if self._transport is not None:
            self._transport.abort()

    def _begin_handshake(self) -> None:
        acceptor = self._acceptor
        # The queue's time budget is `accepts_per_iteration * STEP_SECONDS`. Deduct STEP_SECONDS, so
        # that at most `accepts_per_iteration` handshakes begin in one loop iteration.
        acceptor.handshake_starts.charge(STEP_SECONDS)
        if self._transport is None or self._transport.is_closing():
            return
        if len(acceptor.handshakes) >= self._context.limits.handshakes_max:
            acceptor.handshakes.evict("too many TLS handshakes in progress")
        acceptor.handshakes.add(self, self._host, self._reject)
        self._start_handshake_timer()
        acceptor.handshake_steps.add(self._continue_handshake)

    def _continue_handshake(self) -> None:
        source = self._acceptor.tls
        transport = self._transport
        if source is None or transport is None or transport.is_closing():
            return
        data = self._data
        self._data = b""
        try:
            if self.remote.tls is None:
                self.remote.tls = TlsLayer(
                    transport,
                    source.context(),
                    self._context.turns,
                    self._context.memory.record_growth,
                )
            layer = self.remote.tls
            is_complete = layer.shake_hands(data)
        except TlsRefused as refusal:
            self._reject(str(refusal))
            return
        except (OSError, ValueError) as error:
            self._reject(source.explain(error))
            return
        self._context.memory.record_growth(layer.memory_bytes)
        if is_complete:
            self._tls = layer.session
            self._task = self._context.loop.create_task(self._check_certificate(source, layer))
        elif not transport.is_closing():
            transport.resume_reading()

    async def _check_certificate(self, source: TlsSource, layer: TlsLayer) -> None:
        """Check the client's certificate, which may need a DNS lookup. If the certificate is
        accepted, start to read the client's requests."""
        self._cancel_deadline()
        try:
            async with asyncio.timeout(self._context.limits.handshake_seconds):
                await source.check(layer.session, self._host)
        except TlsRefused as refusal:
            self._reject(str(refusal))
        except (OSError, ValueError) as error:
            self._reject(source.explain(error))
        if layer.is_closing():
            return
        self._acceptor.handshakes.discard(self)
        remote = self.remote
        remote.is_tls = True
        remote.certificate = layer.session.getpeercert() or None
        remote.common_name = common_name_of(remote.certificate)
        self._transport = layer
        self._expects_http = True
        layer.set_protocol(self)
        self._start_preface_timer()
        if layer.session.selected_alpn_protocol() == "http/1.1":
            self._become_http1()
        layer.start()

    def _cancel_deadline(self) -> None:
        if self._deadline is not None:
            self._deadline.cancel()
            self._deadline = None

    def _start_handshake_timer(self) -> None:
        seconds = self._context.limits.handshake_seconds
        self._deadline = self._context.loop.call_later(seconds, self._reject, "i/o timeout")

    def _start_preface_timer(self) -> None:
        self._cancel_deadline()
        context = self._context
        self._deadline = context.loop.call_later(context.limits.preface_seconds, self.abort)

    def _reject(self, reason: str) -> None:
        self._no_longer_pending()
        if self._rejected:
            return
        context = self._context
        address = self.remote.address
        fields: dict[str, Any] = {"remote-addr": address, "server-name": self._server_name}
        if self._tls is not None:
            fields |= _alternative_names_of(self._tls)
        fields["error"] = reason
        # A client that only checks whether the port is open causes no warning.
        level = "debug" if reason == _EOF_REASON else "warn"
        if context.kind != "peer" or self._acceptor.record_rejection(self._host, reason):
            context.log(level, f"rejected connection on {context.kind} endpoint", fields)
        self.abort()

    def _detect_protocol(self) -> None:
        """Choose HTTP/2 or HTTP/1.1, if enough input has arrived to distinguish them."""
        data = self._data
        preface = frames.PREFACE
        if data.startswith(preface):
            self._become_http2()
        elif data and not preface.startswith(data):
            if self._tls is not None and self._tls.selected_alpn_protocol() == "h2":
                self._hand_over().close()  # HTTP/2 must begin with the preface (RFC 9113 §3.4)
            else:
                self._become_http1()

    def _become_http2(self) -> None:
        acceptor = self._acceptor
        remote = self.remote
        # HTTP/2 without TLS is gRPC only (spec/wire-api.md §3.4).
        serve_http = acceptor.serve_http and remote.is_tls
        transport = self._hand_over()
        alpn_protocol = self._tls.selected_alpn_protocol() if self._tls else None
        if not acceptor.serve_grpc and not alpn_protocol:
            transport.abort()
            return
        context = self._context
        heads = HeadFactory(
            context.methods,
            context.limits,
            acceptor.serve_grpc,
            serve_http,
            has_certificate=remote.certificate is not None,
        )
        # As in etcd, only connections for gRPC alone limit pings (spec/wire-api.md §3.3).
        connection = Http2Connection(context, transport, remote, heads, limits_pings=not serve_http)
        self._start(transport, connection, self._data[len(frames.PREFACE) :])

    def _become_http1(self) -> None:
        transport = self._hand_over()
        if self._data[:1] == bytes((_TLS_HANDSHAKE,)) or not self._acceptor.serve_http:
            transport.abort()
            return
        connection = Http1Connection(self._context, transport, self.remote)
        self._start(transport, connection, self._data)

    def _hand_over(self) -> asyncio.Transport:
        """Stop tracking this connection as a new one, and return its transport."""
        assert self._transport is not None
        self._no_longer_pending()
        return self._transport

    def _start(
        self,
        transport: asyncio.Transport,
        connection: Http1Connection | Http2Connection,
        received: bytes,
    ) -> None:
        transport.set_protocol(connection)
        # The connection can be evicted until its first complete request.
        self._context.unused.add(connection, self._host, lambda reason: connection.abort())
        connection.start()
        if received:
            connection.data_received(received)

    def _no_longer_pending(self) -> None:
        self._cancel_deadline()
        self._context.unused.discard(self)
        self._acceptor.handshakes.discard(self)
        self._context.pending.discard(self)


def _alternative_names_of(tls: ssl.SSLObject) -> dict[str, list[str]]:
    """Return the subject alternative names of the client's certificate, for the log."""
    certificate: Any = tls.getpeercert() or {}
    names = certificate.get("subjectAltName", ())
    return {
        "ip-addresses": [value for kind, value in names if kind == "IP Address"],
        "dns-names": [value for kind, value in names if kind == "DNS"],
    }
