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


def thread_cpu_seconds(native_id: int) -> float:
    """Return the CPU time that a thread of this process has used, or 0 if the thread has ended. On
    Linux, the thread's clock ID is computed from `native_id` (CPUCLOCK_SCHED |
    CPUCLOCK_PERTHREAD_MASK)."""
    try:
        return time.clock_gettime(~native_id << 3 | 0b110)
    except OSError:
        return 0.0


def utc(wall_seconds: float) -> datetime:
    """A wall time as a `datetime` in UTC, for libraries that need one."""
    return datetime.fromtimestamp(wall_seconds, UTC)


def local(wall_seconds: float) -> datetime:
    """A wall time as a `datetime` in this machine's time zone."""
    return datetime.fromtimestamp(wall_seconds)
