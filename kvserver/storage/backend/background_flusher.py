"""Flushes a backend in a thread, so that a tool can read its next rows while the disk syncs."""

from __future__ import annotations

import threading
from concurrent.futures import Future, ThreadPoolExecutor

from kvserver.storage.backend.api import Backend, Job


class BackgroundFlusher:
    """Runs one flush at a time. The caller holds `pause` while it adds rows, for the reason that
    `api.Pause` gives."""

    def __init__(self, backend: Backend) -> None:
        self.pause = threading.Lock()
        self._backend = backend
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="flush")
        self._running: tuple[Job, Future[None]] | None = None
        self._flushing_bytes = 0

    @property
    def waiting_bytes(self) -> int:
        """The size of the records that the next flush will write."""
        return self._backend.pending_bytes - self._flushing_bytes

    def begin(self) -> None:
        """Finish the previous flush, and start the next."""
        self.finish()
        if job := self._backend.begin_flush():
            self._flushing_bytes = self._backend.pending_bytes
            self._running = job, self._thread.submit(job.run, self.pause)

    def finish(self) -> None:
        """Wait for the running flush, and raise its error if it has failed."""
        if self._running:
            job, outcome = self._running
            outcome.result()
            self._backend.finish_flush(job)
            self._running = None
            self._flushing_bytes = 0

    def close(self) -> None:
        self._thread.shutdown()
