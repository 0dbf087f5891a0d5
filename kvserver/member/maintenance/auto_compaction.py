"""Decides when to compact the history automatically (spec/kv.md §10).

There is one class for each `--auto-compaction-mode`. Both have the same methods:

- `due` returns the revision to compact to, or None. Call it at least every `step_seconds`.
- `done` records that this revision is now compacted, even if a client has compacted it first."""

from __future__ import annotations

from collections import deque

from kvserver.config import Config

HOUR_SECONDS = 3600.0
REVISION_MODE_STEP_SECONDS = 300.0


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


def make_compactor(config: Config, now: float) -> PeriodicCompactor | RevisionCompactor | None:
    """Return the compactor for `--auto-compaction-mode` and `--auto-compaction-retention`, if
    any."""
    if config.auto_compaction_mode == "revision":
        revisions = config.auto_compaction_revisions
        return RevisionCompactor(revisions, now) if revisions else None
    seconds = config.auto_compaction_seconds
    return PeriodicCompactor(seconds, now) if seconds else None
