"""Decides when to compact the history automatically (spec/kv.md §10).

There is one class for each `--auto-compaction-mode`. Both have the same methods:

- `due` returns the revision to compact to, or None. Call it at least every `step_seconds`.
- `done` records that this revision is now compacted, even if a client has compacted it first.

With `--auto-compaction-retention-min`, an `EarlyCompactor` runs too."""

from __future__ import annotations

import math
from collections import deque

from kvserver.config import Config

HOUR_SECONDS = 3600.0
REVISION_MODE_STEP_SECONDS = 300.0
EARLY_SHARE = 0.6
"""Early compactions begin when this share of the quota is in use. The rest must take the writes
while a restarted leader waits for the shortest history to pass."""
EARLY_GROWTH_SHARE = 0.02
"""Between two early compactions, the pages in use must grow by this share of the quota, or by a
tenth of the remaining room if that is less."""


class PeriodicCompactor:
    """Decides when to compact the history that is older than `retention_seconds` (spec/kv.md A3).

    Revisions have no timestamps. So this class records the current revision every `step_seconds`,
    and keeps these samples for the retention time. The oldest sample is the revision to compact
    to."""

    def __init__(self, retention_seconds: float, now: float) -> None:
        interval = min(retention_seconds, HOUR_SECONDS)
        self.step_seconds = interval / 10
        self._interval = interval
        self._wait_seconds = retention_seconds
        self._sampled_revisions: deque[int] = deque(
            maxlen=int(retention_seconds / self.step_seconds) + 1
        )
        self._last_success_at = now
        self._last_revision = 0
        self._next_sample_at = now

    def due(self, now: float, revision: int, is_leader: bool) -> int | None:
        if now < self._next_sample_at:
            return None
        scheduled_at = self._next_sample_at + self.step_seconds
        self._next_sample_at = scheduled_at if scheduled_at > now else now + self.step_seconds
        target = self._revision_to_compact(now) if is_leader else None
        self._sampled_revisions.append(revision)
        return target

    def _revision_to_compact(self, now: float) -> int | None:
        if not self._sampled_revisions or now - self._last_success_at < self._wait_seconds:
            return None
        oldest = self._sampled_revisions[0]
        return oldest if oldest != self._last_revision else None

    def done(self, now: float, revision: int) -> None:
        self._last_success_at = now
        self._last_revision = revision
        self._wait_seconds = self._interval


class RevisionCompactor:
    """Compacts all but the newest `retention` revisions every five minutes (spec/kv.md A4)."""

    step_seconds = REVISION_MODE_STEP_SECONDS

    def __init__(self, retention: int, now: float) -> None:
        self._retention = retention
        self._last_revision = 0
        self._next_check_at = now + self.step_seconds

    def due(self, now: float, revision: int, is_leader: bool) -> int | None:
        if now < self._next_check_at:
            return None
        self._next_check_at = now + self.step_seconds
        target = revision - self._retention
        if not is_leader or target <= 0 or target == self._last_revision:
            return None
        return target

    def done(self, now: float, revision: int) -> None:
        self._last_revision = revision


class EarlyCompactor:
    """Decides when to give up the oldest quarter of the history, because the database nears its
    quota. The last `retention_seconds_min` always stay.

    After any compaction or a restart, it waits until the database grows again, unless writes are
    already refused. That leaves time for a defragmentation, and a single large import or deletion
    doesn't cost all history."""

    def __init__(self, retention_seconds_min: float) -> None:
        self.step_seconds = retention_seconds_min / 10
        self._retention_seconds_min = retention_seconds_min
        self._samples: deque[tuple[float, int]] = deque()
        """The time and the revision at each step of the shortest history."""
        self._revision_max = 0
        """The newest revision that is known to be older than the shortest history."""
        self._revision = 0
        self._compact_revision = 0
        self._used_share = 0.0
        self._lowest_share = math.inf
        """The lowest `used_share` since the last compaction, and since there is old history."""

    def observe(self, now: float, revision: int, compact_revision: int, used_share: float) -> None:
        """Record the store's revisions, and the share of the quota that the pages in use take. Call
        this at least every `step_seconds`, also on followers."""
        if not self._samples or now >= self._samples[-1][0] + self.step_seconds:
            self._samples.append((now, revision))
        while self._samples[0][0] + self._retention_seconds_min < now:
            _, self._revision_max = self._samples.popleft()
        # Growth is forgotten while no history is old enough to compact. Otherwise an import would
        # cause a step as soon as the import itself is old enough, and couldn't be undone.
        has_old_history = self._revision_max > max(compact_revision, 1)
        if compact_revision != self._compact_revision or not has_old_history:
            self._lowest_share = used_share
        self._lowest_share = min(self._lowest_share, used_share)
        self._revision = revision
        self._compact_revision = compact_revision
        self._used_share = used_share

    def due(self, *, refuses_writes: bool) -> int | None:
        """Return the revision that the leader should compact to, or None. `refuses_writes` says
        whether a NOSPACE alarm is active, or a user is stopped."""
        growth_min = min(EARLY_GROWTH_SHARE, (1 - self._lowest_share) / 10)
        has_grown = self._used_share >= self._lowest_share + growth_min
        if self._used_share < EARLY_SHARE or not (has_grown or refuses_writes):
            return None
        oldest = max(self._compact_revision, 1)
        target = min(oldest + math.ceil((self._revision - oldest) / 4), self._revision_max)
        return target if target > oldest else None


def make_compactor(config: Config, now: float) -> PeriodicCompactor | RevisionCompactor | None:
    """Return the compactor for `--auto-compaction-mode` and `--auto-compaction-retention`, if
    any."""
    if config.auto_compaction_mode == "revision":
        revisions = config.auto_compaction_revisions
        return RevisionCompactor(revisions, now) if revisions else None
    seconds = config.auto_compaction_seconds
    return PeriodicCompactor(seconds, now) if seconds else None
