"""Limits the memory that all connections of a server hold together.

Connections report only that they may have grown. Once that adds up to the room that was left, all
of them are measured, so no code has to report freed memory. Above the limit, connections are
closed: anonymous ones first, and among those the largest ones of the client address that holds the
most. Refusing new work instead would let one client block all others.

Requests and responses have separate limits, because a client needs no permission to send a request,
while lists and watches legitimately need much more. A third limit is for the connections
themselves, however little they do. Used only on the event loop."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple, Protocol

from kvserver.transport.limits import TransportLimits
from kvserver.transport.remote import Remote

SLACK: Final = 8
"""Memory can exceed a limit by one part in this many before it is measured again."""
CONNECTION_BYTES: Final = 10 * 1024
"""The memory of an idle connection without TLS."""


class Usage(NamedTuple):
    """The memory that one connection holds."""

    request_bytes: int
    """Headers, bodies and open calls, until they are answered."""
    response_bytes: int
    largest_response_bytes: int
    shared: Sequence[tuple[int, int]] = ()
    """The responses that other streams may be sending too: the `id` of their content, and how much
    of `response_bytes` each one is."""


class Holder(Protocol):
    @property
    def remote(self) -> Remote: ...
    def measure(self) -> Usage: ...
    def abort(self) -> None: ...


class MemoryLimit:
    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        limits: TransportLimits,
        connections: Callable[[], list[Holder]],
        log: Callable[[str, str, dict[str, Any]], None],
    ) -> None:
        self._loop = loop
        self._limits = limits
        self._connections = connections
        self._log = log
        self._room = 0
        self._is_due = False

    def grew(self, size: int) -> None:
        """Note that a connection may hold `size` more bytes than before."""
        self._room -= size
        if self._room < 0 and not self._is_due:
            self._is_due = True
            self._loop.call_soon(self._enforce)  # the caller's connection may be closed

    def _enforce(self) -> None:
        limits = self._limits
        usages = {connection: connection.measure() for connection in self._connections()}
        requests = {connection: usage.request_bytes for connection, usage in usages.items()}
        responses = {connection: usage.response_bytes for connection, usage in usages.items()}
        counted: dict[int, int] = {}
        for connection, usage in usages.items():
            for content, size in usage.shared:
                before = counted.get(content, 0)
                responses[connection] -= min(size, before)
                counted[content] = max(size, before)
        if usages:  # a response of any size can be read, one at a time
            exempt = max(usages, key=lambda connection: usages[connection].largest_response_bytes)
            responses[exempt] -= usages[exempt].largest_response_bytes
        own: dict[Holder, int] = {}
        for connection in usages:
            tls = connection.remote.tls
            own[connection] = CONNECTION_BYTES + (0 if tls is None else tls.memory_bytes)
            for sizes in (requests, responses):
                size = min(sizes[connection], limits.own_bytes)
                sizes[connection] -= size
                own[connection] += size
        self._room = min(
            self._reduce("requests", requests, limits.all_requests_bytes_max),
            self._reduce("responses", responses, limits.all_responses_bytes_max),
            self._reduce("connections", own, limits.all_connections_bytes_max),
        )
        self._is_due = False

    def _reduce(self, what: str, held: dict[Holder, int], bytes_max: int) -> int:
        """Close connections until they hold at most `bytes_max`. Return the room that is left."""
        sizes = {holder: size for holder, size in held.items() if size > 0}
        total = sum(sizes.values())
        if total > bytes_max:
            by_host: Counter[str] = Counter()
            for holder, size in sizes.items():
                by_host[holder.remote.host] += size
            ranked = sorted(
                sizes,
                key=lambda one: (_anonymity(one.remote), by_host[one.remote.host], sizes[one]),
            )
            while total > bytes_max - bytes_max // SLACK:
                holder = ranked.pop()
                total -= sizes[holder]
                fields = {"remote-addr": holder.remote.address, "bytes": sizes[holder]}
                self._log("warn", f"closed a connection: {what} use too much memory", fields)
                holder.abort()
        return max(bytes_max - total, bytes_max // SLACK)


def _anonymity(remote: Remote) -> int:
    return 0 if remote.has_user else 1 if remote.certificate else 2
