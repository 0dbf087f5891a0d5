"""A client of the JSON gateway on 127.0.0.1 that uses plain sockets."""

from __future__ import annotations

import base64
import http.client
import json
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

SECONDS_MAX = 60.0
"""Timeout that only a hanging test reaches."""


def b64(text: bytes) -> str:
    return base64.b64encode(text).decode()


@dataclass(frozen=True, slots=True)
class Answer:
    status: int
    headers: Mapping[str, str]
    """The response headers, with lower-case names."""
    body: bytes

    @property
    def json(self) -> Any:
        return json.loads(self.body)


class Refused(AssertionError):
    """The server rejected a stream."""

    def __init__(self, status: int, body: bytes) -> None:
        super().__init__(status, body)
        self.status = status


class GatewayClient:
    def __init__(self, port: int) -> None:
        self.port = port

    def ask(
        self,
        path: str,
        body: Any = None,
        *,
        method: str = "POST",
        headers: Mapping[str, str] | None = None,
    ) -> Answer:
        """Send a request on a new connection; `body` is text, or is encoded as JSON."""
        with self._connected() as connection:
            connection.request(method, path, _text(body), dict(headers or {}))
            response = connection.getresponse()
            return _answer(response, response.read())

    @contextmanager
    def stream(
        self, path: str, *bodies: Any, headers: Mapping[str, str] | None = None
    ) -> Iterator[Iterator[Any]]:
        """Open a stream that sends `bodies`, and iterate over its lines until the block ends."""
        with self._connected() as connection:
            connection.request("POST", path, " ".join(map(_text, bodies)), dict(headers or {}))
            response = connection.getresponse()
            if response.status != 200:
                raise Refused(response.status, response.read())
            yield (json.loads(line) for line in response)

    @contextmanager
    def _connected(self) -> Iterator[http.client.HTTPConnection]:
        connection = http.client.HTTPConnection("127.0.0.1", self.port, timeout=SECONDS_MAX)
        try:
            yield connection
        finally:
            connection.close()


def _text(body: Any) -> str:
    return body if isinstance(body, str) else json.dumps({} if body is None else body)


def _answer(response: http.client.HTTPResponse, body: bytes) -> Answer:
    headers = {name.lower(): value for name, value in response.getheaders()}
    return Answer(response.status, headers, body)
