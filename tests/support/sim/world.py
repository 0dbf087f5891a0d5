"""The simulated world: one clock, one queue of callbacks, one trace.

Every event is a callback that belongs to a loop: of a member process, the clients or the network.
Callbacks run one after another in the order of their times; equal times in the order of their
creation. A seed therefore gives one run. A process may die between any two callbacks.
"""

from __future__ import annotations

import asyncio
import hashlib
import random
from collections import deque
from collections.abc import Callable
from heapq import heappop, heappush
from typing import Any

STEPS_MAX = 20_000_000
"""The maximum number of callbacks in a run. More indicate an endless loop."""


class Death(BaseException):
    """Ends the running process immediately. It is not an `Exception`, so that no code under test
    catches it."""


class Violation(AssertionError):
    """An invariant or a final check of the simulation has failed."""


class _Environment:
    """Owner of callbacks that always run: those of the network and the clients."""

    is_dead = False
    paused = None

    def on_failure(self, error: BaseException) -> None:
        raise error


ENVIRONMENT = _Environment()


class Handle:
    """A scheduled callback, as asyncio's Handle and TimerHandle."""

    __slots__ = ("args", "callback", "is_cancelled", "owner")

    def __init__(self, owner: Any, callback: Callable[..., Any], args: tuple[Any, ...]) -> None:
        self.owner = owner
        self.callback = callback
        self.args = args
        self.is_cancelled = False

    def cancel(self) -> None:
        self.is_cancelled = True

    def cancelled(self) -> bool:
        return self.is_cancelled


class World:
    """The simulated clock, the queue of callbacks and the trace of one run."""

    def __init__(self, seed: int, *, keeps_trace: bool = False) -> None:
        self.seed = seed
        self.stuttered_to = 0.0
        """The latest time that a slow CPU has reached within a callback. It can be after `now`."""
        self.now = 0.0
        self.steps = 0
        self.running: Any = None
        """The owner of the running callback."""
        self.lines: list[str] | None = [] if keeps_trace else None
        self._digest = hashlib.sha256()
        self._soon: deque[Handle] = deque()
        self._later: list[tuple[float, int, Handle]] = []
        self._sequence = 0

    def rng(self, purpose: str) -> random.Random:
        """Return a separate random generator for each purpose, so that they don't affect each
        other."""
        return random.Random(f"{self.seed}/{purpose}")

    # -- events

    def call_soon(self, owner: Any, callback: Callable[..., Any], *args: Any) -> Handle:
        handle = Handle(owner, callback, args)
        self._soon.append(handle)
        return handle

    def call_at(self, when: float, owner: Any, callback: Callable[..., Any], *args: Any) -> Handle:
        handle = Handle(owner, callback, args)
        self._sequence += 1
        heappush(self._later, (when, self._sequence, handle))
        return handle

    def call_later(
        self, seconds: float, owner: Any, callback: Callable[..., Any], *args: Any
    ) -> Handle:
        return self.call_at(self.now + seconds, owner, callback, *args)

    def fail(self, what: str) -> None:
        """Raise a violation outside of the running code, which might handle the exception."""

        def fail() -> None:
            raise Violation(what)

        self.call_soon(ENVIRONMENT, fail)

    def end(self, reason: Exception) -> None:
        """Make `run_until` raise `reason`."""
        self.call_soon(ENVIRONMENT, ENVIRONMENT.on_failure, reason)

    def release(self, handles: list[Handle]) -> None:
        """Run the callbacks that a paused process has missed, in their order."""
        self._soon.extend(handles)

    def run_until(self, end: float, condition: Callable[[], bool] | None = None) -> None:
        """Run events until the time `end`, or until the condition holds."""
        soon, later = self._soon, self._later
        before = asyncio._get_running_loop()
        try:
            while True:
                if soon:
                    handle = soon.popleft()
                elif later and later[0][0] <= end:
                    if condition is not None and condition():
                        return
                    when, _, handle = heappop(later)
                    self.now = max(self.now, when)
                else:
                    self.now = max(self.now, end)
                    return
                if not handle.is_cancelled:
                    self._run(handle)
        finally:
            self.running = None
            asyncio._set_running_loop(before)

    def _run(self, handle: Handle) -> None:
        owner = handle.owner
        if owner.is_dead:
            return
        if owner.paused is not None:
            owner.paused.append(handle)
            return
        self.steps += 1
        if self.steps > STEPS_MAX:
            raise Violation(f"more than {STEPS_MAX} steps: endless loop")
        if self.running is not owner:
            self.running = owner
            asyncio._set_running_loop(owner)
        try:
            handle.callback(*handle.args)
        except Death as death:
            owner.on_death(str(death))
        except Violation:
            raise
        except Exception as error:
            owner.on_failure(error)

    # -- the trace

    def trace(self, who: str, what: str) -> None:
        """Add a line with the simulated time, the machine or client, and the event."""
        if self.lines is not None:
            line = f"{self.now:11.6f} {who:<4} {what}"
            self._digest.update(line.encode())
            self.lines.append(line)

    @property
    def trace_hash(self) -> str:
        return self._digest.hexdigest()
