"""A periodic task of the serving process, in its own thread."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable

from django.db import OperationalError, connections

STOP_SECONDS_MAX = 5.0

log = logging.getLogger(__name__)


class Ticker:
    """Runs a task periodically in a thread. `seconds` returns the delay before the next run.
    Exceptions are logged and don't stop the ticker."""

    def __init__(self, name: str, seconds: Callable[[], float], task: Callable[[], None]) -> None:
        self._name = name
        self._seconds = seconds
        self._task = task
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)

    def begin(self) -> None:
        self._thread.start()

    def stop(self) -> None:
        self._stopping.set()
        if self._thread.is_alive():
            self._thread.join(STOP_SECONDS_MAX)

    def _run(self) -> None:
        while not self._stopping.wait(self._seconds()):
            try:
                self._task()
            except OperationalError as error:
                log.error("%s: database error: %s", self._name, error)
            except Exception:
                log.exception("%s: the background task failed", self._name)
            finally:
                connections.close_all()  # a connection doesn't survive a restart of the database
