"""A TCP proxy for clients: `kvserver gateway start` (spec/cluster.md §9).

Every connection is passed on to one endpoint, byte for byte, so TLS ends at the member. Nothing is
ever sent twice: to fail over, the gateway closes the client's connection. An endpoint that can't be
reached or doesn't respond is left out for `retry_seconds`, unless no other one works.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, field
from typing import cast

from kvserver.observability.logs import Logger
from kvserver.transport.remote import host_and_port

CONNECT_SECONDS_MAX = 10.0
PROBE_INTERVAL_SECONDS = 1.0
PROBE_SECONDS_MAX = 2.0
UNWEIGHTED_SHARE = 0.01
"""The share of connections that an endpoint with SRV weight 0 gets if other endpoints have a
positive weight (RFC 2782)."""


@dataclass(eq=False, slots=True)
class Remote:
    """A member endpoint to which the TCP gateway forwards connections. Endpoints with the lowest
    `priority` value are preferred; among those, connections are distributed by `weight`."""

    host: str
    port: int
    priority: int = 0
    weight: int = 0
    is_active: bool = True
    retry_at: float = 0.0
    """The event loop time from which a failed endpoint may be tried again."""
    connections: set[asyncio.Transport] = field(default_factory=set)

    def __str__(self) -> str:
        return host_and_port(self.host, self.port)


class Gateway:
    """A TCP proxy that connects each client to a working member. Used only on the event loop."""

    def __init__(self, remotes: Sequence[Remote], retry_seconds: float, log: Logger) -> None:
        self._remotes = list(remotes)
        self._retry_seconds = retry_seconds
        self._log = log
        self._picked = 0

    async def serve(self, host: str, port: int) -> None:
        """Listen until cancelled. Raises OSError if that isn't possible."""
        loop = asyncio.get_running_loop()
        server = await loop.create_server(lambda: Inbound(self), host, port)
        monitoring = asyncio.create_task(self._monitor())
        self._log.info(
            "ready to proxy client requests", endpoints=[str(remote) for remote in self._remotes]
        )
        try:
            await asyncio.Event().wait()
        finally:
            monitoring.cancel()
            server.close()

    async def connect(self, client: asyncio.Transport) -> Outbound | None:
        """Connect a client to an endpoint; None if none can be reached."""
        inactive = [remote for remote in self._remotes if not remote.is_active]
        while (remote := self.pick()) is not None:
            has_others = sum(other.is_active for other in self._remotes) > 1
            seconds = PROBE_SECONDS_MAX if has_others else CONNECT_SECONDS_MAX
            if outbound := await _connect(remote, client, seconds):
                return outbound
            self._deactivate(remote)
        for remote in inactive:
            if outbound := await _connect(remote, client, CONNECT_SECONDS_MAX):
                self._activate(remote)
                return outbound
        return None

    def _activate(self, remote: Remote) -> None:
        if not remote.is_active:
            remote.is_active = True
            self._log.info("activated endpoint", address=str(remote))

    def _deactivate(self, remote: Remote) -> None:
        if remote.is_active:
            remote.is_active = False
            remote.retry_at = asyncio.get_running_loop().time() + self._retry_seconds
            self._log.warn(
                "deactivated endpoint", address=str(remote), interval=self._retry_seconds
            )

    async def _monitor(self) -> None:
        """Probe the endpoints periodically. Close the connections to endpoints that don't respond,
        and use failed endpoints again once they respond."""
        while len(self._remotes) > 1:
            await asyncio.sleep(PROBE_INTERVAL_SECONDS)
            errors = await asyncio.gather(*map(_probe, self._remotes))
            results = dict(zip(self._remotes, errors, strict=True))
            working = [remote for remote, error in results.items() if error is None]
            if not working:
                continue
            is_urgent = not any(remote.is_active for remote in working)
            for remote, error in results.items():
                if error is not None:
                    self._deactivate(remote)
                elif is_urgent or remote.retry_at <= asyncio.get_running_loop().time():
                    self._activate(remote)
                # A member that refuses connections may be finishing its calls before it stops.
                if isinstance(error, TimeoutError):
                    for connection in list(remote.connections):
                        connection.abort()

    def pick(self) -> Remote | None:
        """Choose the next active endpoint with the lowest priority value."""
        active = [remote for remote in self._remotes if remote.is_active]
        best = min((remote.priority for remote in active), default=0)
        candidates = [remote for remote in active if remote.priority == best]
        weighted = [remote for remote in candidates if remote.weight]
        others = [remote for remote in candidates if not remote.weight]
        if weighted and not (others and random.random() < UNWEIGHTED_SHARE):
            return random.choices(weighted, [remote.weight for remote in weighted])[0]
        if not others:
            return None
        self._picked += 1
        return others[self._picked % len(others)]


async def _connect(remote: Remote, client: asyncio.Transport, seconds: float) -> Outbound | None:
    loop = asyncio.get_running_loop()
    try:
        async with asyncio.timeout(seconds):
            _, outbound = await loop.create_connection(
                lambda: Outbound(client, remote), remote.host, remote.port
            )
    except OSError:
        return None
    return outbound


async def _probe(remote: Remote) -> OSError | None:
    """Check that an endpoint's process is running; return the error if it isn't.

    The kernel accepts connections for a frozen process too, but only a running process closes its
    side after we close ours. This works with and without TLS.
    """
    try:
        async with asyncio.timeout(PROBE_SECONDS_MAX):
            reader, writer = await asyncio.open_connection(remote.host, remote.port)
            with closing(writer), suppress(ConnectionResetError):
                writer.write_eof()
                await reader.read(1)
    except OSError as error:
        return error
    return None


class Side(asyncio.Protocol):
    """One of the two sockets of a proxied connection. Reading from it pauses while the other
    socket's write buffer is full. Half-closing is supported."""

    def __init__(self) -> None:
        self.transport: asyncio.Transport | None = None
        self.other: asyncio.Transport | None = None
        self.opposite: Side | None = None
        self.has_ended = False

    def data_received(self, data: bytes) -> None:
        assert self.other is not None
        self.other.write(data)

    def pause_writing(self) -> None:
        if self.other is not None and not self.other.is_closing():
            self.other.pause_reading()

    def resume_writing(self) -> None:
        if self.other is not None and not self.other.is_closing():
            self.other.resume_reading()

    def eof_received(self) -> bool:
        """Handle a half-close; return whether the connection stays open for the other direction."""
        self.has_ended = True
        if self.other is None or self.opposite is None or self.opposite.has_ended:
            return False
        if not self.other.is_closing():
            self.other.write_eof()
        return True

    def connection_lost(self, error: Exception | None) -> None:
        self.opposite = None
        if self.other is not None:
            self.other.close()


class Inbound(Side):
    """The client's side of a proxied connection."""

    def __init__(self, gateway: Gateway) -> None:
        super().__init__()
        self._gateway = gateway
        self._connecting: asyncio.Task[None] | None = None
        self._early: list[bytes] = []
        """The data received before the endpoint was connected."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        self._connecting = asyncio.get_running_loop().create_task(self._connect(self.transport))

    def data_received(self, data: bytes) -> None:
        if self.other is not None:
            self.other.write(data)
            return
        assert self.transport is not None
        self.transport.pause_reading()
        self._early.append(data)

    async def _connect(self, transport: asyncio.Transport) -> None:
        outbound = await self._gateway.connect(transport)
        if outbound is None:
            transport.close()
            return
        assert outbound.transport is not None
        if transport.is_closing() or outbound.transport.is_closing():  # a side closed meanwhile
            outbound.transport.close()
            return
        outbound.transport.writelines(self._early)
        self._early.clear()
        self.other, self.opposite, outbound.opposite = outbound.transport, outbound, self
        transport.resume_reading()


class Outbound(Side):
    """The endpoint's side of a proxied connection."""

    def __init__(self, client: asyncio.Transport, remote: Remote) -> None:
        super().__init__()
        self.other = client
        self._remote = remote

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        self._remote.connections.add(self.transport)

    def connection_lost(self, error: Exception | None) -> None:
        assert self.transport is not None
        self._remote.connections.discard(self.transport)
        super().connection_lost(error)
