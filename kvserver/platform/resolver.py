"""DNS lookups for the event loop. A slow lookup doesn't delay the lookups of other names.

A lookup can't be cancelled, and takes ten seconds or more without a response. The event loop's own
resolver runs only two lookups at a time, so retrying the name of one dead member would block all
other lookups. Here, each lookup gets a separate thread."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable
from contextlib import suppress
from threading import Thread
from typing import Protocol, cast

from kvserver.platform.url_resolution import is_address

Lookup = Callable[[str], list[str]]
Outcome = list[str] | str
"""The result of a lookup, or the text of its error."""


class Resolver(Protocol):
    """Forward and reverse lookups. A failed lookup raises `OSError`."""

    async def addresses_of(self, name: str) -> list[str]: ...

    async def names_of(self, address: str) -> list[str]: ...


class SystemResolver:
    """Runs each lookup in a separate thread, which doesn't delay the end of the process. Concurrent
    callers share a lookup; nothing is cached. Used only on the event loop."""

    def __init__(self) -> None:
        self._running: dict[tuple[Lookup, str], asyncio.Future[Outcome]] = {}

    async def addresses_of(self, name: str) -> list[str]:
        return [name] if is_address(name) else await self._start_or_join(_addresses_of, name)

    async def names_of(self, address: str) -> list[str]:
        return await self._start_or_join(_names_of, address)

    async def _start_or_join(self, lookup: Lookup, host: str) -> list[str]:
        if (lookup, host) not in self._running:
            self._start(lookup, host)
        outcome = await asyncio.shield(self._running[lookup, host])
        if isinstance(outcome, str):
            raise OSError(outcome)
        return outcome

    def _start(self, lookup: Lookup, host: str) -> None:
        loop = asyncio.get_running_loop()

        def finish(outcome: Outcome) -> None:
            self._running.pop((lookup, host)).set_result(outcome)

        def run() -> None:
            try:
                outcome: Outcome = lookup(host)
            except Exception as error:
                outcome = str(error)
            with suppress(RuntimeError):  # the loop is closed
                loop.call_soon_threadsafe(finish, outcome)

        try:
            Thread(target=run, name="dns", daemon=True).start()
        except RuntimeError as error:  # too many threads
            raise OSError(str(error)) from None
        self._running[lookup, host] = loop.create_future()


def _addresses_of(name: str) -> list[str]:
    flags = socket.NI_NUMERICHOST | socket.NI_NUMERICSERV  # keeps the zone of an IPv6 address
    addresses = []
    for _, _, _, _, socket_address in socket.getaddrinfo(name, None, type=socket.SOCK_STREAM):
        address, _ = socket.getnameinfo(cast(tuple[str, int], socket_address), flags)
        addresses.append(address)
    return addresses


def _names_of(address: str) -> list[str]:
    name, aliases, _ = socket.gethostbyaddr(address)
    return [name, *aliases]
