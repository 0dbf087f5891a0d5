"""Shows how much of its quota a member's database uses."""

from __future__ import annotations

from dataclasses import dataclass

from console.domain.maintenance.plan import Sizes
from console.domain.maintenance.preflight import SPACE_SHARE_MAX
from console.domain.maintenance.sizes import Segment, bar
from kvserver.admin.health.facts import MemberStatus


@dataclass(frozen=True, slots=True)
class Space:
    """The size of one member's database. `quota_bytes` is 0 if there is no quota or it is
    unknown."""

    sizes: Sizes
    quota_bytes: int

    @classmethod
    def of(cls, status: MemberStatus) -> Space:
        return cls(Sizes.of(status), max(0, status.db_quota_bytes))

    @property
    def used_percent(self) -> int:
        return 100 * self.sizes.size_bytes // self.quota_bytes if self.quota_bytes else 0

    @property
    def segments(self) -> list[Segment]:
        parts = [("in-use", self.sizes.in_use_bytes), ("free", self.sizes.free_bytes)]
        return bar(parts, max(self.quota_bytes, self.sizes.size_bytes))

    @property
    def defragmented(self) -> Space:
        return Space(Sizes(self.sizes.in_use_bytes, self.sizes.in_use_bytes), self.quota_bytes)

    @property
    def is_full(self) -> bool:
        """Whether the next writes would raise the NOSPACE alarm."""
        return 0 < SPACE_SHARE_MAX * self.quota_bytes < self.sizes.size_bytes
