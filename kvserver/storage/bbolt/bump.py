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
        # The backup's revision may be higher than the clock's, e.g. after a very large
        # --bump-revision. Then double the clock's revision until it is the higher one. Don't add to
        # the backup's revision: a later restore from an older backup would then start at a lower
        # revision.
        while revision <= backup_revision:
            revision *= 2
        return revision


Bump = FixedBump | ClockBump
SHARED_BUMP = FixedBump(RAISED_REVISION_MIN)
"""The default for several members, which must all get the same revision. Their first leader raises
it further from its clock, unless most of them run etcd or Keydeck 0.2.0
(member/consensus/revision_raise.py)."""
