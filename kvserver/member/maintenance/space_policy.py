"""Decides from a database's sizes whether to defragment it, or to clear the NOSPACE alarm."""

from __future__ import annotations

from enum import Enum, auto
from typing import Final, NamedTuple

NEAR_QUOTA_SHARE: Final = 0.8
ROOM_SHARE: Final = 0.9
"""Below this share of the quota, a database has room again."""
GAIN_SHARE_MIN: Final = 0.1
GAIN_BYTES_MIN: Final = 128 * 1024
"""Near the quota, a defragmentation must free this share of it, and more than the free pages of a
file that was just defragmented."""


class Sizes(NamedTuple):
    file_bytes: int
    in_use_bytes: int
    coming_bytes: int
    """The changes that aren't flushed yet, and the largest write that was refused."""
    quota_bytes: int
    """Negative if there is no quota."""

    def exceeds(self, share: float) -> bool:
        """Whether the file and the coming changes need more than this share of the quota."""
        return 0 < share * self.quota_bytes <= self.file_bytes + self.coming_bytes


class Remedy(Enum):
    NONE = auto()
    CLEAR_ALARM = auto()
    DEFRAGMENT_NOW = auto()
    DEFRAGMENT_AFTER_COMPACTION = auto()
    """The database is full. A compaction can leave most pages nearly empty, which no size shows."""
    DEFRAGMENT_IN_TURN = auto()
    """Most of the file is free, but no write waits for the space."""


def choose_remedy(
    sizes: Sizes, free_bytes_min: int, *, has_alarm: bool, has_caught_up: bool
) -> Remedy:
    """Return what a member should do about its space.

    `free_bytes_min` is the least gain for a defragmentation that isn't urgent. `has_alarm` is also
    true for another member's alarm, because this one could raise the next. `has_caught_up` means
    that the member has just applied a backlog, which fills a file faster than it is compacted."""
    free_bytes = sizes.file_bytes - sizes.in_use_bytes
    is_urgent = (has_alarm and sizes.exceeds(ROOM_SHARE)) or (
        has_caught_up and sizes.exceeds(NEAR_QUOTA_SHARE)
    )
    if is_urgent and free_bytes > max(GAIN_SHARE_MIN * sizes.quota_bytes, GAIN_BYTES_MIN):
        return Remedy.DEFRAGMENT_NOW
    if is_urgent:
        return Remedy.DEFRAGMENT_AFTER_COMPACTION
    if has_alarm:
        return Remedy.CLEAR_ALARM
    if free_bytes > max(sizes.in_use_bytes, free_bytes_min):
        return Remedy.DEFRAGMENT_IN_TURN
    return Remedy.NONE
