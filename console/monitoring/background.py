"""Makes sure that only one of several console processes runs background tasks, such as alert
checks.

The processes compete for a lease, which is a row in the console's database. A task that is created
with `exclusive` runs only in the lease's holder. After each successful run, the task stores the
time of its next run (its heartbeat), so every process can detect a stalled task.

The processes' clocks must agree to within a few seconds."""

from __future__ import annotations

import os
import secrets
import socket
from collections.abc import Callable
from datetime import timedelta
from time import monotonic

from django.db.models import Q
from django.utils.crypto import salted_hmac
from django.utils.timezone import now

from console.models import BackgroundLease, Heartbeat
from console.monitoring.ticker import Ticker

RENEW_SECONDS = 3.0
VALID_SECONDS = 12.0
"""The holder starts tasks only for this long after it has renewed the lease."""
TAKEOVER_SECONDS = 20.0
"""Another process takes the lease if it hasn't been renewed for this long."""
STALL_SECONDS = 120.0
"""A task has stalled if its next successful run is overdue by this long."""
CLOCK_SKEW_MAX = timedelta(seconds=20)
"""A stored time that is this much too far in the future comes from a wrong clock."""

_tasks: set[str] = set()


class Lease:
    """The background lease, which gives one console process the right to run the background tasks.
    It is a database row, not an etcd lease. One thread renews it, and any thread may read it."""

    def __init__(self) -> None:
        self.process = f"{socket.gethostname()[:100]}:{os.getpid()}:{secrets.token_hex(4)}"
        self._held_since = float("-inf")
        self._valid_until = float("-inf")
        self._claimed_at = float("-inf")
        self._renewed_at = now()

    @property
    def is_active(self) -> bool:
        """Whether this process holds the lease, or keeps trying to take it over."""
        return monotonic() - self._claimed_at < STALL_SECONDS

    @property
    def is_held(self) -> bool:
        return monotonic() < self._valid_until

    @property
    def held_seconds(self) -> float:
        """How long the lease has been held without a failed or late renewal."""
        return monotonic() - self._held_since if self.is_held else 0.0

    def renew(self) -> None:
        """Extend the lease, or take it if it is free or has expired."""
        started = monotonic()
        is_ours = False
        try:
            is_ours = self._claim()
            self._claimed_at = started
            previous, self._renewed_at = self._renewed_at, now()
            is_late = (self._renewed_at - previous).total_seconds() > TAKEOVER_SECONDS
            if is_ours and (is_late or not self.is_held):
                # Reset overdue heartbeats, so that the time in which the lease had no holder, or
                # that the clock skipped, isn't reported as a stall.
                Heartbeat.objects.exclude(task__in=_tasks).delete()
                Heartbeat.objects.filter(due_at__lt=now()).update(due_at=now())
                self._held_since = monotonic()
        finally:
            self._valid_until = started + VALID_SECONDS if is_ours else float("-inf")

    def release(self) -> None:
        """Let another process take over at once."""
        self._valid_until = float("-inf")
        BackgroundLease.objects.filter(process=self.process).delete()

    def _claim(self) -> bool:
        # A renewal in the future counts from now. Taking the lease at once would be wrong, because
        # its holder may be alive.
        BackgroundLease.objects.filter(renewed_at__gt=now() + CLOCK_SKEW_MAX).update(
            renewed_at=now()
        )
        ours = {"process": self.process, "renewed_at": now(), "key_digest": _key_digest()}
        available = Q(process=self.process) | ~_is_current()
        if BackgroundLease.objects.filter(available).update(**ours):
            return True
        _, is_created = BackgroundLease.objects.get_or_create(pk=1, defaults=ours)
        return is_created


lease = Lease()


def exclusive(name: str, seconds: Callable[[], float], task: Callable[[], None]) -> Ticker:
    """Create a `Ticker` whose task runs only in the process that holds the lease."""
    _tasks.add(name)

    def run() -> None:
        if not lease.is_held:
            return
        Heartbeat.objects.get_or_create(task=name, defaults={"due_at": now()})
        # After the clock was set back, a heartbeat in the future would hide a failure of this run.
        Heartbeat.objects.filter(task=name, due_at__gt=now()).update(due_at=now())
        task()
        due_at = now() + timedelta(seconds=seconds())
        Heartbeat.objects.filter(task=name).update(succeeded_at=now(), due_at=due_at)

    return Ticker(name, seconds, run)


def stalled_tasks() -> list[str]:
    """Return the names of the tasks that hang, keep failing, or are run by no process."""
    overdue = Heartbeat.objects.filter(due_at__lt=now() - timedelta(seconds=STALL_SECONDS))
    return sorted(overdue.values_list("task", flat=True))


def have_tasks_succeeded() -> bool:
    """Whether all tasks have succeeded recently. A task that keeps failing doesn't count as stalled
    for a while after a restart, but it hasn't recovered either."""
    recent = now() - timedelta(seconds=STALL_SECONDS)
    return not Heartbeat.objects.exclude(succeeded_at__gte=recent).exists()


def holder_with_other_key() -> str | None:
    """Return the name of the process that holds the lease, if its SECRET_KEY differs from this
    process's key. Otherwise, return None."""
    holders = BackgroundLease.objects.filter(_is_current(), renewed_at__lte=now() + CLOCK_SKEW_MAX)
    return holders.exclude(key_digest=_key_digest()).values_list("process", flat=True).first()


def _is_current() -> Q:
    return Q(renewed_at__gte=now() - timedelta(seconds=TAKEOVER_SECONDS))


def _key_digest() -> str:
    return salted_hmac("lease", "", algorithm="sha256").hexdigest()[:16]
