"""An HTTP server that receives alerts, and can fail or hang."""

from __future__ import annotations

import json
import ssl
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

HANG = 0
"""Instead of a status: start a response and never finish its headers."""


class Webhook(ThreadingHTTPServer):
    """Responds with `statuses` in order, and repeats the last one."""

    def __init__(self, statuses: tuple[int, ...]) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.statuses = list(statuses)
        self.response_body = b""
        self.received: list[dict[str, Any]] = []
        self.requests: list[tuple[str, str | None]] = []
        """The path and the Authorization header of each message."""
        self.closing = threading.Event()
        self.url = f"http://127.0.0.1:{self.server_port}/hook?token=s3cret"

    def values(self, *names: str) -> list[tuple[Any, ...]]:
        return [tuple(message[name] for name in names) for message in self.received]


class _Handler(BaseHTTPRequestHandler):
    server: Webhook

    def do_POST(self) -> None:
        statuses = self.server.statuses
        status = statuses.pop(0) if len(statuses) > 1 else statuses[0]
        self.server.requests.append((self.path, self.headers["Authorization"]))
        self.server.received.append(
            json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        )
        if status == HANG:
            with suppress(OSError):
                self.wfile.write(b"HTTP/1.1 200 OK\r\nX-Slow: ")
                while not self.server.closing.wait(0.05):
                    self.wfile.write(b".")
            return
        self.send_response(status, "internal-detail")
        self.send_header("Location", "/elsewhere")
        self.end_headers()
        self.wfile.write(self.server.response_body)

    def log_message(self, *args: object) -> None:
        pass


@contextmanager
def running_webhook(*statuses: int, tls: ssl.SSLContext | None = None) -> Iterator[Webhook]:
    with Webhook(statuses or (200,)) as server:
        if tls:
            server.socket = tls.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, args=[0.01], daemon=True).start()
        try:
            yield server
        finally:
            server.closing.set()
            server.shutdown()
