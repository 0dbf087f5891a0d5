"""Gives code outside the server access to its open connections, pending output and slow calls."""

from __future__ import annotations

import asyncio
from collections import deque

from kvserver.transport.context import Connection
from kvserver.transport.outbox import Outbox
from kvserver.transport.slow_calls import CallReporter, SlowCall, SlowCallMonitor


class Traffic:
    """The state of a server's connections that RPC handlers need. It is a separate object because
    the handlers are created before the server. Used only on the event loop."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        slow_call_seconds: float = 0.0,
        report_slow_call: CallReporter | None = None,
        recent_slow_calls: deque[SlowCall] | None = None,
    ) -> None:
        """`report_slow_call` is called for unary calls that took at least `slow_call_seconds`."""
        self.outbox = Outbox(loop)
        self.connections: set[Connection] = set()
        self.recent_slow_calls = deque() if recent_slow_calls is None else recent_slow_calls
        self.slow_calls: SlowCallMonitor | None = None
        if report_slow_call is not None:
            self.slow_calls = SlowCallMonitor(
                loop, self.connections, slow_call_seconds, report_slow_call
            )
