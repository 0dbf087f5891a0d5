"""Durations of sending to watch streams (spec/observability.md §2.1)."""

from __future__ import annotations

from collections.abc import Callable

from kvserver.observability.histogram import Histogram, exponential

SEND_BOUNDS = exponential(0.001, 2, 14)


class WatchTimes:
    """Histograms of the time to send watch responses. Used only on the event loop."""

    def __init__(self, monotonic: Callable[[], float]) -> None:
        self.now = monotonic
        self.responses = Histogram(SEND_BOUNDS)
        """Time to send one response with events."""
        self.events = Histogram(SEND_BOUNDS)
        """Time to send one event. An average is recorded once for each response."""
        self.control = Histogram(SEND_BOUNDS)
        """Time to respond to watch creations and cancellations."""
        self.progress = Histogram(SEND_BOUNDS)
        """Time to send progress notifications."""

    def record_events(self, began: float, responses: int, events: int) -> None:
        """Record the time to send a batch of responses with `events` events in total. `began` is
        the value of `now()` before the sending started."""
        if responses:
            took = self.now() - began
            self.responses.observe(took / responses, responses)
            self.events.observe(took / events, responses)

    def record_control(self, began: float) -> None:
        self.control.observe(self.now() - began)

    def record_progress(self, began: float) -> None:
        self.progress.observe(self.now() - began)
