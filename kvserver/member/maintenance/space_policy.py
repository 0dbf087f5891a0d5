"""Decides from a database's sizes whether to defragment it, or to clear the NOSPACE alarm.

The quota limits the size of the database file, including its free pages. So a defragmentation,
which removes these pages, can make room for writes again. A "share" is a fraction of the quota: 0.8
means 80%."""

from __future__ import annotations

from enum import Enum, auto
from typing import Final, NamedTuple

NEAR_QUOTA_SHARE: Final = 0.8
"""Above this share of the quota, a member that has applied a backlog tries to reclaim space."""
ROOM_SHARE: Final = 0.9
"""Below this share of the quota, a database has room again."""
GAIN_SHARE_MIN: Final = 0.1
"""An immediate defragmentation must free more than this share of the quota."""
GAIN_BYTES_MIN: Final = 128 * 1024
"""An immediate defragmentation must also free more than this many bytes, because even a file that
was just defragmented has some free pages."""
COMPACTED_SHARE_MAX: Final = 0.55
"""An early compaction has freed too little if this share of the quota is still in use."""
REGROWTH_SHARE_MIN: Final = 0.05
"""By how much of the quota a database must outgrow its last defragmentation before an early one."""


class Sizes(NamedTuple):
    file_bytes: int
    in_use_bytes: int
    pending_and_refused_bytes: int
    """The size of the unflushed changes, plus the size of the largest write that was refused."""
    quota_bytes: int
    """Negative if there is no quota."""

    def exceeds(self, share: float) -> bool:
        """Whether the file and the coming changes need more than this share of the quota."""
        return 0 < share * self.quota_bytes <= self.file_bytes + self.pending_and_refused_bytes


class Remedy(Enum):
    """The action that a member should take about the size of its database."""

    NONE = auto()
    CLEAR_ALARM = auto()
    DEFRAGMENT_NOW = auto()
    DEFRAGMENT_AFTER_COMPACTION = auto()
    """The database is full. Defragment after the next compaction, even if few pages are free then:
    a compaction can leave nearly empty pages, which still count as in use."""
    DEFRAGMENT_IN_TURN = auto()
    """Most of the file is free, but no write waits for the space. The members defragment one after
    the other."""


def choose_remedy(
    sizes: Sizes,
    free_bytes_min: int,
    *,
    has_alarm: bool,
    has_caught_up: bool,
    is_in_reserve: bool = False,
) -> Remedy:
    """Decide whether a member should defragment its database, or clear its NOSPACE alarm.

    A defragmentation that isn't urgent must free more than `free_bytes_min`.

    `has_alarm` says whether any member has a NOSPACE alarm. Another member's alarm counts, because
    this member's file is probably just as full.

    `has_caught_up` says that the member has just applied a backlog of entries, which fills the file
    faster than compactions free it.

    `is_in_reserve` says that a user is stopped, or that the file is over the quota without an
    alarm (`QuotaReserve.needs_space`)."""
    free_bytes = sizes.file_bytes - sizes.in_use_bytes
    blocks_writes = (has_alarm or is_in_reserve) and sizes.exceeds(ROOM_SHARE)
    is_filled_by_backlog = has_caught_up and sizes.exceeds(NEAR_QUOTA_SHARE)
    is_urgent = blocks_writes or is_filled_by_backlog
    if is_urgent and free_bytes > max(GAIN_SHARE_MIN * sizes.quota_bytes, GAIN_BYTES_MIN):
        return Remedy.DEFRAGMENT_NOW
    if is_urgent:
        return Remedy.DEFRAGMENT_AFTER_COMPACTION
    if has_alarm:
        return Remedy.CLEAR_ALARM
    if free_bytes > max(sizes.in_use_bytes, free_bytes_min):
        return Remedy.DEFRAGMENT_IN_TURN
    return Remedy.NONE


def needs_early_defragmentation(
    sizes: Sizes, compacted_bytes: int, defragmented_bytes: int
) -> bool:
    """Whether a member with `--auto-compaction-retention-min` should defragment before the alarm.

    A compaction can't free a page that also holds a long-lived key. `compacted_bytes` were in use
    after the last compaction, and `defragmented_bytes` after the last defragmentation. A database
    that hasn't grown since then isn't copied again, because its size is that of its data."""
    taken_bytes = sizes.file_bytes if sizes.exceeds(NEAR_QUOTA_SHARE) else compacted_bytes
    is_large = 0 < COMPACTED_SHARE_MAX * sizes.quota_bytes <= taken_bytes
    growth_bytes_min = max(REGROWTH_SHARE_MIN * sizes.quota_bytes, GAIN_BYTES_MIN)
    return is_large and taken_bytes - defragmented_bytes >= growth_bytes_min
