"""Chooses the revision of a cluster after a restore or a forced start (spec/bbolt.md R5).

Clients may have seen later revisions than the backup has. If the restored cluster reused those
revisions, a watch would resume and miss changes. So a restore raises (*bumps*) the revision, and
marks all earlier revisions as compacted. The clients then get a compaction error, and read their
keys again.
"""

from __future__ import annotations

from dataclasses import dataclass

from kvserver.errors import KeydeckError
from kvserver.limits import RAISED_REVISION_MIN, REVISION_EPOCH_SECONDS, REVISIONS_PER_SECOND

CLOCK_REVISION_MIN = 10**12
"""A revision that only the clock gives a cluster: that of April 2025."""
SMALL_BUMP_SECONDS = 10
SMALL_BUMP_REVISIONS = SMALL_BUMP_SECONDS * REVISIONS_PER_SECOND
"""What is added to a revision that may be near the clock's. More would put the cluster ahead of the
clock for longer, and a restore of an older backup in that time would lower the revision."""
LEAD_REVISIONS_MAX = 86_400 * REVISIONS_PER_SECOND
"""A backup that is ahead of the clock by less than this only gets the small bump."""


class WrongClock(KeydeckError):
    """The machine's clock is too far behind to derive a revision from it."""


@dataclass(frozen=True, slots=True)
class FixedBump:
    """Adds a number to the backup's revision, like etcdutl's `--bump-revision`."""

    revisions: int

    def revision_after(self, backup_revision: int) -> int:
        return backup_revision + self.revisions


@dataclass(frozen=True, slots=True)
class ClockBump:
    """Derives the restored cluster's revision from the current time. So even a cluster that is
    restored from an old backup starts above the revisions of all earlier clusters. Raises
    `WrongClock` for a time before 2025."""

    unix_seconds: float

    def __post_init__(self) -> None:
        if self.unix_seconds < REVISION_EPOCH_SECONDS + 1:
            raise WrongClock(
                "this machine's clock shows a time before 2025, and the new revision is "
                "derived from it: set the clock, and try again"
            )

    def revision_after(self, backup_revision: int) -> int:
        revision = int((self.unix_seconds - REVISION_EPOCH_SECONDS) * REVISIONS_PER_SECOND)
        # The clock may never reach the backup's revision, e.g. after a very large --bump-revision.
        # Then double the clock's revision. Adding to the backup's revision would let a later
        # restore from an older backup of that cluster start at a lower revision.
        while revision + LEAD_REVISIONS_MAX <= backup_revision:
            revision *= 2
        return revision if revision > backup_revision else backup_revision + SMALL_BUMP_REVISIONS


class SharedBump:
    """The default for several members, which must all get the same revision, and so can't use their
    clocks. Their first leader raises the revision further from its clock, unless most of them run
    etcd or Keydeck 0.2.0 (member/consensus/revision_raise.py)."""

    def revision_after(self, backup_revision: int) -> int:
        is_from_clock = backup_revision >= CLOCK_REVISION_MIN
        return backup_revision + (SMALL_BUMP_REVISIONS if is_from_clock else RAISED_REVISION_MIN)

    def wait_seconds(self, revision: int, unix_seconds: float) -> float:
        """Return the time until the clock has passed `revision`, if only this bump has put it ahead
        of the clock. After that wait, the first leader can take the clock's revision."""
        lead_seconds = REVISION_EPOCH_SECONDS + revision / REVISIONS_PER_SECOND - unix_seconds
        return lead_seconds if 0 < lead_seconds <= SMALL_BUMP_SECONDS else 0


Bump = FixedBump | ClockBump | SharedBump
SHARED_BUMP = SharedBump()
