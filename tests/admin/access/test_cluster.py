"""The pauses between an import's changes."""

from __future__ import annotations

from kvserver.admin.access.cluster import paced
from tests.auth.fakes import FakeClock


def test_changes_pause_for_a_second_after_each_half_second():
    clock = FakeClock()
    events = []

    def sleep(seconds):
        events.append(f"pause {seconds:g}")
        clock.seconds += seconds

    for step in paced("abcde", clock, sleep):
        events.append(step)
        clock.seconds += 0.25
    assert events == ["a", "b", "pause 1", "c", "d", "pause 1", "e"]
