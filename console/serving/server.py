"""The daphne web server with four additions. Importing this module installs daphne's reactor.

- It waits for slow clients, so that a large download isn't buffered in memory.
- It closes the connection if a view fails during its response, so the browser stops waiting.
- It limits the size of WebSocket messages only when it receives them.
- It keeps request bodies in files (bodies.py), and limits the memory of requests (budget.py)."""

from __future__ import annotations

import asyncio
from functools import partial
from typing import Any

from daphne.http_protocol import HTTPFactory
from daphne.server import Server
from django.core.handlers.asgi import ASGIHandler
from twisted.internet.interfaces import IPushProducer
from zope.interface import implementer

from console.serving.connections import ConnectionFactory
from console.serving.handler import SCOPE_KEY


@implementer(IPushProducer)
class FlowControl:
    """Blocks the sender while the transport has too much data in its buffer."""

    def __init__(self) -> None:
        self._open = asyncio.Event()
        self._open.set()

    def pauseProducing(self) -> None:
        self._open.clear()

    def resumeProducing(self) -> None:
        self._open.set()

    def stopProducing(self) -> None:
        """Wake up the blocked sender. Twisted calls this when the connection is closed."""
        self._open.set()

    async def wait(self) -> None:
        await self._open.wait()


class ConsoleServer(Server):
    @property
    def http_factory(self) -> ConnectionFactory:
        return self._http_factory

    @http_factory.setter
    def http_factory(self, factory: HTTPFactory) -> None:
        """Use a `ConnectionFactory` instead of the factory that daphne creates at its start."""
        self._http_factory = ConnectionFactory(self)

    def create_application(self, protocol: Any, scope: Any) -> Any:
        if scope["type"] == "http":
            scope[SCOPE_KEY] = protocol.kept_body
        queue = super().create_application(protocol, scope)
        task = self.handler_of(protocol)
        if task is not None and scope["type"] == "http":
            task.add_done_callback(partial(_abort_failed_response, protocol))
        return queue

    def handler_of(self, protocol: Any) -> Any:
        """Return the task that handles a request or a WebSocket, or None."""
        return self.connections.get(protocol, {}).get("application_instance")

    def protocol_disconnected(self, protocol: Any) -> None:
        if self.handler_of(protocol) is None:
            self.connections.pop(protocol, None)  # daphne would keep it for up to a second
        else:
            super().protocol_disconnected(protocol)

    async def handle_reply(self, protocol: Any, message: dict[str, Any]) -> None:
        if message["type"] == "websocket.send":
            await self._send_unlimited(protocol, message)
            return
        if message["type"] != "http.response.body":
            await super().handle_reply(protocol, message)
            return
        body, has_more = message.get("body", b""), message.get("more_body", False)
        if protocol.channel is not None:
            protocol.channel.set_response_bytes(len(body))
        for chunk, is_last in ASGIHandler.chunk_bytes(body):
            await self._send_chunk(protocol, bytes(chunk), has_more=has_more or not is_last)

    async def _send_chunk(self, protocol: Any, chunk: bytes, *, has_more: bool) -> None:
        message = {"type": "http.response.body", "body": chunk, "more_body": has_more}
        details = self.connections.get(protocol, {})
        if has_more and "flow" not in details and protocol.channel is not None:
            details["flow"] = FlowControl()
            protocol.registerProducer(details["flow"], True)
        if not has_more and details.pop("flow", None) and protocol.channel is not None:
            protocol.unregisterProducer()
        await super().handle_reply(protocol, message)
        if has_more and "flow" in details:
            await details["flow"].wait()

    async def _send_unlimited(self, protocol: Any, message: dict[str, Any]) -> None:
        """autobahn has one limit for both directions. No input is read during this call."""
        limit, protocol.maxMessagePayloadSize = protocol.maxMessagePayloadSize, 0
        try:
            await super().handle_reply(protocol, message)
        finally:
            protocol.maxMessagePayloadSize = limit


def _abort_failed_response(protocol: Any, task: asyncio.Future[Any]) -> None:
    """Close the connection if a response fails after it has begun."""
    if task.cancelled() or task.exception() is None:
        return
    if protocol._response_started and not protocol.finished and protocol.channel is not None:
        protocol.channel.transport.abortConnection()
