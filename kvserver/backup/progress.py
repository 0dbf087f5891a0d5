"""The state of a continuous backup, for its log, its metrics and the console."""

from __future__ import annotations

import asyncio
import logging
import math
import threading
from collections.abc import Iterator
from contextlib import contextmanager

from kvserver.admin.endpoint_guard import NOWHERE, ONLY_FOREIGN
from kvserver.client import CallFailed
from kvserver.errors import BackupError
from kvserver.platform.clock import Clock

FAILURES = (BackupError, CallFailed, OSError)
"""The errors after which a backup tries again."""
HANG_SECONDS = 20.0

log = logging.getLogger(__name__)


class Progress:
    """The progress and the current errors of a backup's `Runner`. Any thread may read it.

    Errors are kept by activity, such as "watch" or "upload", until that activity succeeds. `error`
    also reports if the cluster's revision hasn't been read for `unobserved_seconds_max`."""

    def __init__(self, clock: Clock, unobserved_seconds_max: float) -> None:
        self._clock = clock
        self.sampled = math.inf
        """The monotonic time at which the cluster's revision was last read."""
        self._unobserved_seconds_max = unobserved_seconds_max
        self.restorable_until = 0.0
        """The newest restorable Unix time; 0 if there is none."""
        self.snapshot_time = 0.0
        """The Unix time of the snapshot on which the changes build; 0 if there is none yet."""
        self.gaps = 0
        """How many times the backup had to start again from a new snapshot."""
        self.timelines = 0
        """The number of different histories of the data (`Catalog.candidates`). If there are
        several, a person must choose which one to restore."""
        self.is_damage_new = False
        """Whether a check has noted a loss that the series' writer hasn't seen yet."""
        self.healings: list[float] = []
        """When damage has caused snapshots since the last regular one, as monotonic times."""
        self._errors: dict[str, Exception] = {}
        self._created = self._clock.wall()

    @property
    def has_begun(self) -> bool:
        return bool(self.snapshot_time)

    @property
    def lag_seconds(self) -> float:
        """The age of the newest restorable time; without a backup, the age of the runner."""
        return abs(self._clock.wall() - (self.restorable_until or self._created))

    @property
    def errors(self) -> list[Exception]:
        return list(self._errors.copy().values())

    @property
    def error(self) -> str:
        """Why the runner currently fails and retries; empty if all is well."""
        if errors := self.errors:
            return "; ".join(dict.fromkeys(map(failure_text, errors)))
        if self._clock.monotonic() - self.sampled > self._unobserved_seconds_max:
            return (
                f"the cluster hasn't been read for more than {self._unobserved_seconds_max:.0f} s"
            )
        return ""

    def note_failure(self, activity: str, error: Exception) -> None:
        """Record an error. Log it unless the activity's last attempt had the same kind."""
        if type(error) is not type(self._errors.get(activity)):
            log.warning(
                "%s; retrying", failure_text(error), exc_info=not isinstance(error, FAILURES)
            )
        self._errors[activity] = error

    def note_success(self, *activities: str) -> None:
        had_errors = bool(self._errors)
        for activity in activities:
            self._errors.pop(activity, None)
        if had_errors and not self._errors:
            log.info("the backup works again")

    @contextmanager
    def retried(self, activity: str, until: threading.Event | None = None) -> Iterator[None]:
        """Record whether the block succeeds, and suppress its `FAILURES` so that the caller can
        retry. Once `until` is set, failures are expected and aren't recorded."""
        try:
            yield
        except FAILURES as error:
            if not (until and until.is_set()):
                self.note_failure(activity, error)
        else:
            self.note_success(activity)


@contextmanager
def warning_if_slow(url: str) -> Iterator[None]:
    """Log a warning if the block still waits for the target after `HANG_SECONDS`. A request to S3
    can take minutes to fail, and one to a network disk may never return."""
    text = f"still waiting for {url} after {HANG_SECONDS:.0f} s; check the backup's storage"
    timer = asyncio.get_running_loop().call_later(HANG_SECONDS, log.warning, text)
    try:
        yield
    finally:
        timer.cancel()


def failure_text(error: Exception) -> str:
    if isinstance(error, CallFailed):
        if error.endpoint == str(NOWHERE):
            return f"can't read the cluster: {ONLY_FOREIGN}"
        return f"can't read the cluster at {error.endpoint}: {error.reason}"
    return str(error) or repr(error)
