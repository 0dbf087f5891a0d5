"""Lets a failpoint sleep without blocking the event loop.

A failpoint is a named place where a test can inject a fault, such as a sleep. In etcd, the sleep
stops only one goroutine. To get the same effect, the member postpones only the affected work, such
as applying the next entry."""

from __future__ import annotations

import asyncio

from kvserver.member.runtime import Runtime
from kvserver.platform import failpoints


class FailpointDelay:
    """Implements a failpoint's sleep by postponing the caller's next step, without blocking.

    To be used only while the failpoint is armed (`failpoints.is_armed`). Used only on the event
    loop."""

    __slots__ = ("_has_slept", "_loop", "_name", "_timer", "_wakeup", "is_active")

    def __init__(self, name: str, runtime: Runtime) -> None:
        self._name = name
        self._loop = runtime.loop
        self._wakeup = runtime.wakeup
        self.is_active = False
        """Whether the failpoint's sleep is in progress."""
        self._timer: asyncio.TimerHandle | None = None
        self._has_slept = False

    def trigger_and_must_wait(self) -> bool:
        """Trigger the failpoint, and return whether the caller must postpone its next step.

        The result is True while the failpoint sleeps. When the sleep ends, the member's loop is
        woken. The next call then returns False without triggering the failpoint again."""
        if self._has_slept:
            self._has_slept = False
            return False
        if not self.is_active:
            seconds = failpoints.pause(self._name)
            if seconds:
                self.is_active = True
                self._timer = self._loop.call_later(seconds, self._end)
        return self.is_active

    def block(self) -> None:
        """Trigger the failpoint and, if it sleeps, block the event loop. This is for work that
        can't be postponed. If the failpoint was already triggered for this work, don't trigger it
        again."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
            self.is_active = False
        elif self._has_slept:
            self._has_slept = False
        else:
            failpoints.hit(self._name)

    def _end(self) -> None:
        self._timer = None
        self.is_active = False
        self._has_slept = True
        self._wakeup.request()
