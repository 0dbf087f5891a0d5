"""Django's ASGI handler, changed to read request bodies from their files (bodies.py), and to
accept only common charsets."""

from __future__ import annotations

import codecs
from types import SimpleNamespace
from typing import Any

from django.core.exceptions import RequestAborted
from django.core.handlers.asgi import ASGIHandler
from django.http import request
from django.utils import http

SCOPE_KEY = "keydeck.body"

CHARSETS = {name: codecs.lookup(name) for name in ("utf-8", "us-ascii", "iso-8859-1")}

# Django looks up every charset that a request or a part of its form names, and has no setting for
# that. Python caches unknown names forever, and some codecs take quadratic time.
request.codecs = http.codecs = SimpleNamespace(  # type: ignore[attr-defined]
    lookup=lambda name: CHARSETS[name.lower()]
)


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
