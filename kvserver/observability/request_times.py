"""Histograms of request durations for /metrics, by kind and outcome (spec/observability.md §2.1).

A "quick read" is a Range request that falls into the lowest bucket. To save time, quick reads are
only counted at first, and added to the histograms later."""

from __future__ import annotations

from typing import Final

from kvserver.observability.histogram import Histogram, LabelledHistograms, exponential

APPLY_BOUNDS: Final = exponential(0.0001, 2, 20)
REQUEST_BOUNDS: Final = exponential(0.001, 2, 14)
QUICK_SECONDS: Final = min(APPLY_BOUNDS[0], REQUEST_BOUNDS[0])
"""The upper bound of the lowest bucket in the histograms of request durations."""


class RequestTimes:
    """Histograms of request, apply and range durations. Used only on the event loop."""

    def __init__(self) -> None:
        self.applies = LabelledHistograms(APPLY_BOUNDS, "version", "op", "success")
        """Histograms of the time to apply one Raft entry."""
        self.requests = LabelledHistograms(REQUEST_BOUNDS, "type", "success")
        """Time from a request's arrival to its response, including the wait for other members."""
        self.ranges = LabelledHistograms(APPLY_BOUNDS, "success")
        """Histograms of the time to read a key range from the store, without the ReadIndex wait."""
        self.quick_reads = 0
        """Number of reads faster than QUICK_SECONDS that aren't in the histograms yet."""
        self.quick_read_seconds = 0.0

    def flush_quick_reads(self) -> None:
        """Add the counted quick reads to the histograms. Call this before reading the
        histograms."""
        count = self.quick_reads
        self.quick_reads = 0
        seconds = self.quick_read_seconds
        self.quick_read_seconds = 0.0
        if count:
            self.range_(True).observe(seconds / count, count)
            self.request("Range", True).observe(seconds / count, count)

    def apply(self, operation: str, is_success: bool) -> Histogram:
        return self.applies.of("v3", operation, "true" if is_success else "false")

    def request(self, operation: str, is_success: bool) -> Histogram:
        return self.requests.of(operation, "true" if is_success else "false")

    def range_(self, is_success: bool) -> Histogram:
        return self.ranges.of("true" if is_success else "false")
