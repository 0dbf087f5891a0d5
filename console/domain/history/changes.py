"""Computes how a watch event changed a key's value, as a diff."""

from __future__ import annotations

from console.domain.records import Event
from console.domain.values.diff import Diff, compare_bytes


def describe(event: Event, bytes_max: int) -> Diff | None:
    """Return the diff of an event's old and new value, or None if they exceed `bytes_max`."""
    if event.size_bytes > bytes_max:
        return None
    before = event.prev.value if event.prev else None
    return compare_bytes(before, event.now.value if event.now else None)
