"""Chooses which connection to close when the server has too many connections.

Rejecting the newest connection would let a client that stalls its connections block all others. So
the oldest connection of the address with the most connections is closed. Used only on the event
loop.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from itertools import islice

HOSTS_COMPARED_MAX = 64
"""The maximum number of client addresses that are compared when choosing a connection to close."""

Close = Callable[[str], None]
"""A function that closes a connection. Its argument is the reason, which is logged."""


class EvictableConnections:
    """The connections that the server may close to make room for new ones."""

    def __init__(self) -> None:
        self._by_host: OrderedDict[str, OrderedDict[object, Close]] = OrderedDict()
        self._hosts: dict[object, str] = {}

    def __len__(self) -> int:
        return len(self._hosts)

    def add(self, connection: object, host: str, close: Close) -> None:
        self._hosts[connection] = host
        self._by_host.setdefault(host, OrderedDict())[connection] = close

    def discard(self, connection: object) -> None:
        host = self._hosts.pop(connection, None)
        if host is not None:
            del self._by_host[host][connection]
            if not self._by_host[host]:
                del self._by_host[host]

    def evict(self, reason: str) -> None:
        """Close the oldest connection of the client address that has the most connections. Must not
        be called if there are no connections."""
        candidates = islice(self._by_host.values(), HOSTS_COMPARED_MAX)
        connections = max(candidates, key=len)
        connection, close = next(iter(connections.items()))
        self.discard(connection)
        close(reason)
