"""Rewrites the database without its free pages while the member serves requests."""

from __future__ import annotations

from collections.abc import Callable

from kvserver.member.disk.storage import MemberStorage
from kvserver.member.runtime import Runtime
from kvserver.observability.logs import Logger
from kvserver.storage.backend.api import DefragmentResult, FileBackend, Job

Done = Callable[[str], None]
"""A callback that gets the text of an error, or "" after a success."""


def database_sizes(backend: FileBackend) -> dict[str, int]:
    """Return the database's sizes as log fields."""
    return {
        "current_db_size_bytes": backend.size_bytes,
        "current_db_size_in_use_bytes": backend.size_in_use_bytes,
    }


def log_defragment(log: Logger, outcome: DefragmentResult, **fields: float) -> None:
    if outcome.failure:
        log.warn("failed to defragment", **fields, error=outcome.failure)
    else:
        before = outcome.size_bytes_before
        after = outcome.size_bytes_after
        log.info("finished defragment", **fields, size_before=before, size_after=after)


class Defragmenter:
    """Copies the database in steps, which take turns with the flushes in the flush thread. Used
    only on the event loop."""

    def __init__(self, runtime: Runtime, storage: MemberStorage) -> None:
        self.backend = storage.backend
        self.is_running = False
        self.copied_share = 0.0
        """How much of the database the running defragmentation has copied, from 0 to 1."""
        self._runtime = runtime
        self._storage = storage
        self._started_at = 0.0
        self._current_callbacks: list[Done] = []
        """The callbacks to call when the running defragmentation ends."""
        self._next_callbacks: list[Done] = []
        """The callbacks of the requests that arrived too late for the running copy."""

    def run(self, done: Done) -> None:
        """Defragment the database, then call `done`.

        If a defragmentation is already copying, another defragmentation follows it. The first copy
        isn't enough, because it may contain records that have been compacted since it began."""
        self._next_callbacks.append(done)
        if not self.is_running:
            self._start()

    def _start(self) -> None:
        self.is_running = True
        self._started_at = self._runtime.clock.monotonic()
        self._runtime.log.info("starting defragment", **database_sizes(self.backend))
        self._storage.when_durable(self._begin_copy)

    def _begin_copy(self) -> None:
        self._current_callbacks = self._next_callbacks
        self._next_callbacks = []
        self._storage.run_between_flushes(self._next_step, self._step_done)

    def _next_step(self) -> Job:
        job = self.backend.begin_defragment()
        assert job is not None
        return job

    def _step_done(self, job: Job) -> None:
        outcome, close_job = self.backend.finish_defragment(job)
        self._storage.resume_flushes()
        if not outcome.is_finished:
            total_bytes = max(self.backend.size_in_use_bytes, outcome.size_bytes_after, 1)
            self.copied_share = outcome.size_bytes_after / total_bytes
            self._storage.run_between_flushes(self._next_step, self._step_done)
            return
        self._storage.close_replaced(close_job)
        self.is_running = False
        self.copied_share = 0.0
        took_seconds = self._runtime.clock.monotonic() - self._started_at
        self._storage.stats.defragment.observe(took_seconds)
        log_defragment(self._runtime.log, outcome, took=took_seconds)
        callbacks = self._current_callbacks
        self._current_callbacks = []
        for done in callbacks:
            done(outcome.failure)
        if self._next_callbacks and not self.is_running:
            self._start()
