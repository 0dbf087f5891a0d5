"""Access to the time. This is the only server module that imports `time`; all others receive a
`Clock`."""

from __future__ import annotations

import time
from datetime import UTC, datetime
from typing import Protocol


class Clock(Protocol):
    """The time functions that the server uses. Seconds as floats."""

    def monotonic(self) -> float: ...

    def wall(self) -> float: ...


class SystemClock:
    monotonic = staticmethod(time.monotonic)
    wall = staticmethod(time.time)
    sleep = staticmethod(time.sleep)


def utc(wall_seconds: float) -> datetime:
    """A wall time as a `datetime` in UTC, for libraries that need one."""
    return datetime.fromtimestamp(wall_seconds, UTC)


def local(wall_seconds: float) -> datetime:
    """A wall time as a `datetime` in this machine's time zone."""
    return datetime.fromtimestamp(wall_seconds)
