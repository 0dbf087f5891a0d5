"""The base class of `AsyncClient`. It holds the timeout and the endpoint that calls use, and sends
a request either with `read`, which may repeat it, or with `write`, which sends it at most once."""

from __future__ import annotations

from copy import copy
from typing import Any, Self
from urllib.parse import quote

from kvserver.client.config import Endpoint
from kvserver.client.stubs import MethodSelector
from kvserver.client.transport import Metadata, Transport
from kvserver.client.waiting import SECONDS_MAX


class Calls:
    """A transport, and the options for the calls that are sent through it."""

    def __init__(self, transport: Transport) -> None:
        self.transport = transport
        self._seconds = transport.config.timeout_seconds
        self._endpoint: Endpoint | None = None
        self._write_metadata: Metadata = ()

    def with_options(
        self,
        *,
        timeout_seconds: float | None = None,
        endpoint: str | Endpoint | None = None,
        account: str = "",
    ) -> Self:
        """Return a client with different options that shares this client's connections. Closing
        either client closes both.

        With `endpoint`, requests go to that member only, but watches still use any member. Raises
        ValueError for an invalid `endpoint`.

        `account` names the person for whom the client writes. If the user has the role root, or
        authentication is disabled, `kvctl blame` shows it as in `root (for alice)`."""
        changed = copy(self)
        changed._seconds = self._seconds if timeout_seconds is None else timeout_seconds
        if isinstance(endpoint, str):
            endpoint = self.transport.config.endpoint(endpoint)
        changed._endpoint = endpoint or self._endpoint
        if account:
            changed._write_metadata = (("keydeck-account", quote(account)),)
        return changed

    async def read(self, method: MethodSelector, request: Any, seconds: float = 0) -> Any:
        """Send any request of etcd's API that is safe to repeat, and return the response:
        `read(lambda stubs: stubs.kv.Range, request)`. `seconds` replaces the client's timeout.

        :meta private:"""
        seconds = min(seconds or self._seconds, SECONDS_MAX)
        if self._endpoint:
            return await self.transport.send_to(self._endpoint, method, request, seconds)
        return await self.transport.read(method, request, seconds)

    async def write(self, method: MethodSelector, request: Any, seconds: float = 0) -> Any:
        """Like `read`, for a request that is sent at most once. Raises `OutcomeUnknown` if its
        response is lost.

        :meta private:"""
        seconds = min(seconds or self._seconds, SECONDS_MAX)
        extra = self._write_metadata
        if endpoint := self._endpoint:
            return await self.transport.send_to(
                endpoint, method, request, seconds, is_write=True, extra=extra
            )
        return await self.transport.write(method, request, seconds, extra)
