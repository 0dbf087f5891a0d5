"""Receives a long server-streaming response in bounded memory.

gRPC's flow control makes the server send no faster than the caller reads."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain, islice
from typing import Any

import grpc

from kvserver.client.config import Endpoint
from kvserver.client.errors import CallFailed
from kvserver.client.stubs import MethodSelector
from kvserver.client.tls import explained
from kvserver.client.transport import Metadata, Transport
from kvserver.client.waiting import run


class Download:
    """A server stream from one member. Iterate over it in one thread; `cancel` is thread-safe.

    The constructor waits for the first message, and signs in again if the auth token is rejected.
    It raises `CallFailed` if the stream can't be opened. `seconds` limits the whole download."""

    def __init__(
        self,
        transport: Transport,
        endpoint: Endpoint,
        select_method: MethodSelector,
        request: Any,
        seconds: float,
    ) -> None:
        self.endpoint = endpoint
        self._is_cancelled = False
        self._call: Any = None

        async def start(_: Metadata) -> Iterator[Any]:
            self._call = transport.stream(endpoint, select_method, request, seconds)
            responses = self._receive()
            # Read the first message here, so that `with_token` sees a rejection of the token.
            return chain(list(islice(responses, 1)), responses)

        try:
            self._responses = run(transport.with_token(start))
        except CallFailed as failure:
            raise explained(transport.config, endpoint, failure) from None

    def __iter__(self) -> Iterator[Any]:
        """Yield the messages. Raises `CallFailed` if the stream breaks, but not after `cancel`."""
        return self._responses

    def _receive(self) -> Iterator[Any]:
        try:
            yield from self._call
        except grpc.RpcError as error:
            if not self._is_cancelled:
                raise CallFailed.from_rpc(error, str(self.endpoint), is_write=False) from None

    def cancel(self) -> None:
        self._is_cancelled = True
        self._call.cancel()
