"""Shows what fills a member's database, and proposes a compaction that frees enough space.

The file holds current values, history, overhead and free pages. Its size after a defragmentation
can only be estimated:

- The lower bound is the measured size: the current values and the history that the console has
  counted by reading them (`Reclaim`).
- The upper bound is the size in use that the member reports. It includes unused parts of pages.

To keep as much history as possible, a compaction is proposed only if even the lower bound is too
large. Constants with SHARE in their names are fractions of the quota."""

from __future__ import annotations

from dataclasses import dataclass

from console.domain.maintenance.plan import Sizes
from console.domain.maintenance.preflight import SPACE_SHARE_MAX
from console.domain.maintenance.reclaim import Reclaim
from console.domain.maintenance.sizes import Segment, bar
from kvserver.admin.health.facts import MemberStatus
from kvserver.admin.health.storage_checks import QUOTA_SHARE_MAX, is_defragmenting_enough

TARGET_SHARE = 0.5
"""The share of the quota that a proposed compaction leaves in use. If the current values are large,
the target is higher: halfway between their size and `QUOTA_SHARE_MAX`."""


@dataclass(frozen=True, slots=True)
class Space:
    """How the space in one member's database is used. `quota_bytes` is 0 if there is no quota or it
    is unknown. `reclaim` is None if the history hasn't been measured."""

    sizes: Sizes
    quota_bytes: int
    reclaim: Reclaim | None

    @classmethod
    def of(cls, status: MemberStatus) -> Space:
        return cls(Sizes.of(status), max(0, status.db_quota_bytes), None)

    def freed_at(self, revision: int) -> int | None:
        """Return the bytes that a compaction at `revision` frees, or None if that wasn't measured.
        Revision 0 means no compaction."""
        if not revision:
            return 0
        freed = self.reclaim.freed_at(revision) if self.reclaim else None
        return None if freed is None else min(freed, self.sizes.in_use_bytes)

    def size_after_min(self, revision: int) -> int:
        """The file's smallest size after a compaction at `revision` and a defragmentation; 0 if
        not measured."""
        freed = self.freed_at(revision)
        return 0 if freed is None else self.measured_bytes - freed

    def size_after_max(self, revision: int) -> int | None:
        """The file's largest size after a compaction at `revision` and a defragmentation; None if
        not measured."""
        freed = self.freed_at(revision)
        return None if freed is None else self.sizes.in_use_bytes - freed

    @property
    def history_bytes(self) -> int:
        return min(self.reclaim.history_bytes, self.sizes.in_use_bytes) if self.reclaim else 0

    @property
    def current_bytes(self) -> int:
        if self.reclaim is None:
            return 0
        return min(self.reclaim.live_bytes, self.sizes.in_use_bytes - self.history_bytes)

    @property
    def measured_bytes(self) -> int:
        return self.current_bytes + self.history_bytes

    @property
    def other_bytes(self) -> int:
        """The rest of the size in use: overhead, and records that weren't measured."""
        return self.sizes.in_use_bytes - self.measured_bytes

    def percent(self, size_bytes: int) -> int:
        return 100 * size_bytes // self.quota_bytes if self.quota_bytes else 0

    @property
    def used_percent(self) -> int:
        return self.percent(self.sizes.size_bytes)

    @property
    def segments(self) -> list[Segment]:
        parts = [
            ("live", self.current_bytes),
            ("history", self.history_bytes),
            ("other", self.other_bytes),
            ("free", self.sizes.free_bytes),
        ]
        return bar(parts, max(self.quota_bytes, self.sizes.size_bytes))

    @property
    def may_need_more_than_defragmenting(self) -> bool:
        """Whether the database may be almost full even after a defragmentation. False if the
        quota is unknown."""
        quota = self.quota_bytes
        return quota > 0 and not is_defragmenting_enough(self.sizes.in_use_bytes, quota)

    @property
    def needs_deletions(self) -> bool:
        """Whether the database would be full even without the measured history."""
        return self.reclaim is not None and self.stays_full(self.current_bytes)

    def stays_full(self, size_bytes: int) -> bool:
        """Whether a file of this size would raise the NOSPACE alarm again."""
        return 0 < SPACE_SHARE_MAX * self.quota_bytes < size_bytes

    def proposed_revision(self) -> int:
        """The revision to compact at; 0 if defragmenting may be enough."""
        if is_defragmenting_enough(self.measured_bytes, self.quota_bytes):
            return 0
        return self.fitting_revision()

    def fitting_revision(self) -> int:
        """Return the revision at which a compaction shrinks the database to its target size (see
        TARGET_SHARE). This assumes that the overhead shrinks in proportion to the records.

        Return 0 if defragmenting is enough, if compacting doesn't help, or if the quota or the
        history's size is unknown."""
        quota = self.quota_bytes
        used = self.sizes.in_use_bytes
        if self.reclaim is None or not self.may_need_more_than_defragmenting:
            return 0
        # Compacting helps only if it can get a full database below the limit for NOSPACE, or an
        # almost full database below the limit for the warning.
        share_max = SPACE_SHARE_MAX if used > SPACE_SHARE_MAX * quota else QUOTA_SHARE_MAX
        if self.current_bytes > share_max * quota:
            return 0
        target = max(TARGET_SHARE * quota, (self.current_bytes + QUOTA_SHARE_MAX * quota) / 2)
        excess_bytes = used - int(target)
        excess_record_bytes = excess_bytes * self.measured_bytes // used  # without the overhead
        return self.reclaim.revision_freeing(excess_record_bytes)
