"""Django's ASGI handler, changed to read request bodies from their files (bodies.py)."""

from __future__ import annotations

from typing import Any

from django.core.exceptions import RequestAborted
from django.core.handlers.asgi import ASGIHandler

SCOPE_KEY = "keydeck.body"


class _Received:
    """An ASGI `receive` callable that also carries the file with the request's body."""

    def __init__(self, receive: Any, file: Any) -> None:
        self._receive = receive
        self.file = file

    async def __call__(self) -> Any:
        return await self._receive()


class Handler(ASGIHandler):
    """Django's ASGI handler, changed to read the request body from an existing file."""

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        file = scope.pop(SCOPE_KEY, None)
        await super().__call__(scope, _Received(receive, file) if file else receive, send)

    async def read_body(self, receive: Any) -> Any:
        if not isinstance(receive, _Received):
            return await super().read_body(receive)
        message = await receive()  # daphne's message, with an empty body
        if message["type"] == "http.disconnect":
            receive.file.close()
            raise RequestAborted
        return receive.file
