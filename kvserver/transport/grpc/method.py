"""A gRPC method: its path, handler, request size limit and counters."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from typing import Any, Literal

Handler = Callable[..., Any]
"""A method's handler.

- A unary handler takes `(call, body)` and returns the encoded response. It may be a coroutine
  function. A plain function may instead return None, and call `call.reply` or `call.fail` later.
- A streaming handler is a coroutine function that takes the stream."""


class MethodCounters:
    """Counters of one method, which the metrics read. `failed` counts by gRPC status code."""

    __slots__ = (
        "bytes_received",
        "bytes_sent",
        "failed",
        "messages_received",
        "messages_sent",
        "ok",
        "started",
    )

    def __init__(self) -> None:
        self.started = 0
        self.ok = 0
        self.failed: dict[int, int] = {}
        self.messages_received = 0
        self.messages_sent = 0
        self.bytes_received = 0
        """Size of the received messages, without compression and framing."""
        self.bytes_sent = 0

    def received(self, count: int, size: int) -> None:
        self.messages_received += count
        self.bytes_received += size

    def sent(self, count: int, size: int) -> None:
        self.messages_sent += count
        self.bytes_sent += size

    def ended(self, code: int) -> None:
        if code:
            self.failed[code] = self.failed.get(code, 0) + 1
        else:
            self.ok += 1

    @property
    def handled(self) -> dict[int, int]:
        """The number of completed calls, by gRPC status code."""
        return {0: self.ok, **self.failed} if self.ok else dict(self.failed)


class Method:
    """A gRPC method that the server offers. `path` has the form `/package.Service/Method`."""

    __slots__ = (
        "counters",
        "handler",
        "has_empty_message",
        "is_task",
        "is_unary",
        "on_handled",
        "path",
        "request_bytes_max",
        "write_timeout_text",
    )

    def __init__(
        self,
        path: str,
        kind: Literal["unary", "stream"],
        handler: Handler,
        request_bytes_max: int,
    ) -> None:
        assert path.startswith("/") and path.count("/") == 2, path
        self.path = path
        self.handler = handler
        self.request_bytes_max = request_bytes_max
        self.is_unary = kind == "unary"
        self.is_task = inspect.iscoroutinefunction(handler)
        assert self.is_unary or self.is_task, f"{path}: a stream handler must be async"
        self.counters = MethodCounters()
        self.on_handled: Callable[[float], None] | None = None
        """Optional callback for the duration of each unary call, in seconds."""
        self.has_empty_message = False
        """Whether the trailers of a successful unary call have an empty `grpc-message`. gRPC makes
        that field optional, so most responses save its 15 bytes."""
        self.write_timeout_text = ""
        """The error message for a write RPC whose deadline has passed. It is sent with UNAVAILABLE,
        because clients would repeat the write after DEADLINE_EXCEEDED."""
