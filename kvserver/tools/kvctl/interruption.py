"""Lets a command with several writes finish the current one when it is interrupted, so that it can
report exactly what it has written."""

from __future__ import annotations

import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass


@dataclass(slots=True)
class Interruption:
    """`name` is the signal that has arrived, or "". `status` is the exit status for it."""

    name: str = ""
    status: int = 0


@contextmanager
def deferred_signals() -> Iterator[Interruption]:
    """Record the first signal that would end the process. A second signal still ends it."""
    interruption = Interruption()
    is_main_thread = threading.current_thread() is threading.main_thread()
    numbers = [
        number
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
        if is_main_thread and signal.getsignal(number) == signal.SIG_DFL
    ]

    def restore() -> None:
        for number in numbers:
            signal.signal(number, signal.SIG_DFL)

    def record(number: int, _frame: object) -> None:
        interruption.name = signal.Signals(number).name
        interruption.status = 128 + number  # as a shell reports it
        restore()

    for number in numbers:
        signal.signal(number, record)
    try:
        yield interruption
    finally:
        restore()
