"""What all parts of one member share: its event loop, clock, configuration, log and statistics."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field

from kvserver.config import Config
from kvserver.limits import REQUEST_TIMEOUT_BASE_SECONDS, WorkLimits
from kvserver.observability.logs import Logger
from kvserver.observability.request_times import RequestTimes
from kvserver.platform.clock import Clock
from kvserver.platform.scheduler import Scheduler


class Counters:
    """Counts events in the member's loop since the process started, for the metrics."""

    def __init__(self) -> None:
        self.proposals_failed = 0
        self.leader_changes = 0
        self.slow_applies = 0
        self.read_indexes_failed = 0
        self.slow_read_indexes = 0
        self.late_heartbeats = 0
        self.leases_expired = 0
        self.early_compaction_time = 0.0
        """The Unix time at which this member last compacted because of the quota, or 0."""


class Wakeup:
    """Requests an iteration of the member's loop, from any part of the member.

    Requests made before an iteration begins are merged. Used only on the event loop."""

    __slots__ = ("_loop", "_requested")

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._requested: asyncio.Future[None] = loop.create_future()

    def request(self) -> None:
        """Schedule an iteration of the member's loop."""
        if not self._requested.done():
            self._requested.set_result(None)

    def when_requested(self, iterate: Callable[[asyncio.Future[None]], None]) -> None:
        """Call `iterate` once, after the next call of `request`."""
        self._requested = self._loop.create_future()
        self._requested.add_done_callback(iterate)


@dataclass(frozen=True, slots=True)
class Runtime:
    """The loop, clock, configuration and log that all parts of a member share."""

    loop: asyncio.AbstractEventLoop
    clock: Clock
    log: Logger
    config: Config
    wakeup: Wakeup
    scheduler: Scheduler
    limits: WorkLimits = field(default_factory=WorkLimits)
    counters: Counters = field(default_factory=Counters)
    request_times: RequestTimes = field(default_factory=RequestTimes)

    @property
    def election_seconds(self) -> float:
        return self.config.election_timeout / 1000

    @property
    def request_timeout_seconds(self) -> float:
        """How long a client waits for its request to be committed (spec/kv.md E5)."""
        return REQUEST_TIMEOUT_BASE_SECONDS + 2 * self.election_seconds
