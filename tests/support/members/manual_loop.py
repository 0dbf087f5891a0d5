"""An event loop that a test runs one iteration at a time, on a clock that only the test moves."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any, cast

from kvserver.platform.scheduler import Scheduler, do_nothing


class ManualLoop:
    def __init__(self, yield_gil: Callable[[], None] = do_nothing) -> None:
        self.now = 0.0
        self.ready: deque[Callable[[], Any]] = deque()
        self.scheduler = Scheduler(cast(Any, self), self.monotonic, yield_gil)
        self._timers: list[tuple[float, Callable[[], Any]]] = []

    def monotonic(self) -> float:
        return self.now

    def call_soon(self, callback: Callable[[], Any]) -> None:
        self.ready.append(callback)

    def call_later(self, seconds: float, callback: Callable[..., Any], *arguments: Any) -> None:
        self._timers.append((self.now + seconds, partial(callback, *arguments)))

    def iterate(self) -> None:
        self.ready += [callback for due, callback in self._timers if due <= self.now]
        self._timers = [timer for timer in self._timers if timer[0] > self.now]
        for _ in range(len(self.ready)):
            self.ready.popleft()()

    def run(self) -> None:
        """Iterate until no callback or timer is left. The clock jumps to each timer."""
        while self.ready or self._timers:
            if not self.ready:
                self.now = max(self.now, min(due for due, _ in self._timers))
            self.iterate()
