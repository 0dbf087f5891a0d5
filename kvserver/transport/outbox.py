"""Batches socket writes, so that each connection writes once per event loop iteration."""

from __future__ import annotations

import asyncio
from typing import Protocol


class Sender(Protocol):
    def flush(self) -> None: ...


class Outbox:
    """Batches socket writes: each connection with pending output is written once per iteration of
    the event loop, or earlier when `flush` is called. Used only on the event loop."""

    __slots__ = ("_waiting", "loop")

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = loop
        self._waiting: list[Sender] = []

    def add(self, sender: Sender) -> None:
        if not self._waiting:
            self.loop.call_soon(self.flush)
        self._waiting.append(sender)

    def flush(self) -> None:
        waiting = self._waiting
        if waiting:
            self._waiting = []
            for sender in waiting:
                sender.flush()
