"""A clock that stands still."""

from __future__ import annotations


class FixedClock:
    def __init__(self, wall: float) -> None:
        self.now = wall

    def wall(self) -> float:
        return self.now

    def monotonic(self) -> float:
        return self.now


NOON = 1_767_355_445.123456
