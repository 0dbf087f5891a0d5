"""Django's ASGI handler, changed to read request bodies from their files (bodies.py), and to
decode them with memory in proportion to their size, as the budget assumes (connections.py)."""

from __future__ import annotations

import codecs
import re
import sys
from types import SimpleNamespace
from typing import Any
from urllib.parse import unquote_to_bytes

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

_PIECE = re.compile(rb".{1,4096}[^%]*", re.DOTALL)  # never ends inside an escape


def _parse_form(
    text: str, *, keep_blank_values: bool, encoding: str, max_num_fields: int
) -> list[tuple[str, str]]:
    """Like `parse_qsl`, which needs up to 80 times the size of a field with many escapes."""
    assert keep_blank_values
    if text.count("&") >= max_num_fields:
        raise ValueError("too many fields")

    def decode(part: bytes) -> str:
        pieces = (unquote_to_bytes(found[0].replace(b"+", b" ")) for found in _PIECE.finditer(part))
        return b"".join(pieces).decode(encoding, "replace")

    fields = [one.partition(b"=") for one in text.encode(encoding, "replace").split(b"&") if one]
    return [(decode(name), decode(value)) for name, _, value in fields]


request.parse_qsl = _parse_form  # type: ignore[attr-defined]


class _Received:
    """An ASGI `receive` callable that also carries the file with the request's body."""

    def __init__(self, receive: Any, file: Any) -> None:
        self._receive = receive
        self.file = file

    async def __call__(self) -> Any:
        return await self._receive()


class Handler(ASGIHandler):
    """Django's ASGI handler, changed to read the request body from an existing file."""

    chunk_size = sys.maxsize
    """The server splits responses (server.py), because the budget needs their whole size."""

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
