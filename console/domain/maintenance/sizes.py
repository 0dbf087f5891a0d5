"""Explains why a database is large, from the space used by each key prefix.

Live keys are measured by reading all keys, and old versions by replaying the uncompacted history.
Sizes are those of the records in the file, so they can be compared with the file's size."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta

from console.domain.byte_size import bytesize
from console.domain.maintenance.plan import Sizes
from console.domain.records import Event, Key
from kvserver.admin.health.storage_checks import check_database, is_defragmenting_enough

HISTORY_SHARE = 0.3
"""The history is reported if old versions take more than this share of all stored data."""
UNMEASURED_BYTES_MIN = 2**20
"""Space that the live keys don't explain is reported from this size on."""
CHURN_MIN = 10
"""A key prefix is reported as frequently rewritten if it has at least this many old versions per
live key."""
UNTOUCHED_SHARE = 0.3
"""A prefix's `untouched_keys` are reported only if they are at least this share of all live
keys."""
FORECAST_SPAN_MIN = timedelta(hours=1)
RECORDS_MIN = 100
"""Old versions and untouched keys are reported only if there are at least this many."""
RECORD_OVERHEAD_BYTES = 60
"""The bytes that the database stores for each version besides its key and value: the revision (17),
the KeyValue's numbers (up to 25) and a bbolt element header (16)."""


def record_bytes(key: bytes, value_bytes: int | None) -> int:
    """The approximate size of a record in the database file."""
    return RECORD_OVERHEAD_BYTES + len(key) + (value_bytes or 0)


@dataclass(slots=True)
class PrefixUsage:
    """The number and size of the keys under one prefix. `untouched_keys` counts keys that were
    written only once and have no lease. `writes` counts the changes since the last compaction."""

    live_keys: int = 0
    live_bytes: int = 0
    leased_keys: int = 0
    untouched_keys: int = 0
    old_versions: int = 0
    tombstones: int = 0
    old_bytes: int = 0
    writes: int = 0

    def add(self, other: PrefixUsage) -> None:
        self.live_keys += other.live_keys
        self.live_bytes += other.live_bytes
        self.leased_keys += other.leased_keys
        self.untouched_keys += other.untouched_keys
        self.old_versions += other.old_versions
        self.tombstones += other.tombstones
        self.old_bytes += other.old_bytes
        self.writes += other.writes

    @property
    def all_bytes(self) -> int:
        return self.live_bytes + self.old_bytes

    @property
    def retained(self) -> int:
        return self.old_versions + self.tombstones

    def live(self, key: Key) -> None:
        """Add the current version of a key to the counts."""
        self.live_keys += 1
        self.live_bytes += record_bytes(key.key, key.size_bytes)
        if key.lease:
            self.leased_keys += 1
        elif key.version == 1:
            self.untouched_keys += 1

    def change(self, event: Event) -> None:
        """Add the old version that an event replaced, and any tombstone, to the history size."""
        self.writes += 1
        if event.prev is not None:
            self.old_versions += 1
            self.old_bytes += record_bytes(event.key, event.prev.size_bytes)
        if event.is_delete:
            self.tombstones += 1
            self.old_bytes += record_bytes(event.key, 0)


def total(usages: Iterable[PrefixUsage]) -> PrefixUsage:
    overall = PrefixUsage()
    for usage in usages:
        overall.add(usage)
    return overall


@dataclass(frozen=True, slots=True)
class FileSizes:
    """The database sizes and the quota of one member."""

    label: str
    sizes: Sizes
    quota_bytes: int


@dataclass(frozen=True, slots=True)
class Finding:
    """One reason why a database is large. `action` names the suggested remedy: free_space,
    keys (browse `prefix`), leases, or none.

    In a finding about a `prefix`, the `description` continues a sentence that starts with the
    prefix: "is rewritten often: …"."""

    level: str
    description: str
    action: str = ""
    prefix: bytes = b""


def findings(
    files: Sequence[FileSizes],
    groups: Sequence[tuple[bytes, PrefixUsage]],
    window_revisions: int,
    *,
    lacks_only_history: bool = False,
) -> list[Finding]:
    """Return the reasons for the database's size, the most serious first.

    `groups` has the usage of each prefix, and must be sorted by size, the largest first.
    `window_revisions` is the number of revisions since the last compaction. `lacks_only_history`
    says that the scan has measured all live keys, but no old versions."""
    reasons = [
        *(_unmeasured_findings(files, groups) if lacks_only_history else ()),
        *_file_findings(files),
        *_history_findings(files, groups, window_revisions),
    ]
    for prefix, usage in groups:
        reasons += _prefix_findings(prefix, usage, groups)
    return sorted(reasons, key=lambda finding: finding.level == "info")


def _unmeasured_findings(
    files: Sequence[FileSizes], groups: Sequence[tuple[bytes, PrefixUsage]]
) -> list[Finding]:
    """Return a finding if the live keys take less than half of the space in use. Half-empty pages
    alone can double a database's size, so a smaller rest needn't be old versions."""
    live_bytes = total(usage for _, usage in groups).live_bytes
    in_use_bytes = min((file.sizes.in_use_bytes for file in files), default=0)
    if in_use_bytes - live_bytes <= max(live_bytes, UNMEASURED_BYTES_MIN):
        return []
    description = (
        f"Most of the space isn't live data: the keys below take {bytesize(live_bytes)} of the "
        f"{bytesize(in_use_bytes)} in use. The rest is probably old versions, which may belong to "
        "any prefix, and unused space in pages. Compact and defragment to free it."
    )
    return [Finding("warn", description, "free_space")]


def _file_findings(files: Sequence[FileSizes]) -> list[Finding]:
    return [
        Finding(finding.severity.label, finding.summary, "free_space")
        for file in files
        for finding in check_database(
            file.label, file.sizes.size_bytes, file.sizes.in_use_bytes, file.quota_bytes
        )
    ]


def _history_findings(
    files: Sequence[FileSizes], groups: Sequence[tuple[bytes, PrefixUsage]], window_revisions: int
) -> list[Finding]:
    overall = total(usage for _, usage in groups)
    if overall.retained < RECORDS_MIN or overall.old_bytes < HISTORY_SHARE * overall.all_bytes:
        return []
    percent = 100 * overall.old_bytes // overall.all_bytes
    description = (
        f"{percent} % of the data is history: {overall.old_versions} old versions and "
        f"{overall.tombstones} tombstones in {window_revisions} retained revisions."
    )
    if files and all(is_defragmenting_enough(f.sizes.in_use_bytes, f.quota_bytes) for f in files):
        return [Finding("info", description)]
    advice = "Compact to remove it, or enable auto-compaction."
    return [Finding("warn", f"{description} {advice}", "free_space")]


def _prefix_findings(
    prefix: bytes, usage: PrefixUsage, groups: Sequence[tuple[bytes, PrefixUsage]]
) -> list[Finding]:
    overall = total(other for _, other in groups)
    reasons = []
    per_key = usage.old_versions // max(1, usage.live_keys)
    if usage.old_versions >= RECORDS_MIN and per_key >= CHURN_MIN:
        average = f", {per_key} each" if usage.live_keys else ""
        description = (
            f"is rewritten often: {usage.old_versions} old versions of {usage.live_keys} keys"
            f"{average}. Write less often, or keep a shorter history."
        )
        reasons.append(Finding("info", description, "free_space", prefix))
    if (
        usage.untouched_keys >= RECORDS_MIN
        and usage.untouched_keys >= UNTOUCHED_SHARE * overall.live_keys
        and usage.untouched_keys * 2 > usage.live_keys
    ):
        description = (
            f"holds {usage.untouched_keys} keys that were written once and have no lease: "
            "if they are temporary, a lease would remove them."
        )
        reasons.append(Finding("info", description, "keys", prefix))
    return reasons


@dataclass(frozen=True, slots=True)
class Forecast:
    """The growth of a database, extrapolated from its first and last known size."""

    bytes_a_day: int
    seconds: float
    """The time between the first and the last measurement of the database size."""
    days_left: int | None
    """The days until the quota is reached; None if the database doesn't grow or has no quota."""


def forecast(points: Sequence[tuple[datetime, int]], quota_bytes: int) -> Forecast | None:
    """Estimate a database's growth per day from past sizes (`points`, oldest first). Returns None
    if there are too few points or they are too close in time."""
    if len(points) < 2:
        return None
    began, first_bytes = points[0]
    ended, last_bytes = points[-1]
    if ended - began < FORECAST_SPAN_MIN:
        return None
    seconds = (ended - began).total_seconds()
    per_day = int((last_bytes - first_bytes) * 86400 / seconds)
    days_left = None
    if quota_bytes > 0 and per_day > 0:
        days_left = max(0, quota_bytes - last_bytes) // per_day
    return Forecast(per_day, seconds, days_left)


@dataclass(frozen=True, slots=True)
class Segment:
    """One segment of a stacked bar chart whose total width is 1000."""

    kind: str
    x: int
    width: int


def bar(parts: Sequence[tuple[str, int]], total_amount: int) -> list[Segment]:
    """Divide a bar into one segment for each (kind, amount) in `parts`. The whole bar stands for
    `total_amount`. Every part that isn't zero gets a visible width."""
    segments = []
    x = 0
    for kind, amount in parts:
        width = 1000 * amount // total_amount if total_amount > 0 else 0
        width = min(1000 - x, max(width, 2 if amount > 0 else 0))
        segments.append(Segment(kind, x, width))
        x += width
    return segments
