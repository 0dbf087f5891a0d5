"""Turns samples into series for charts, and evaluates the official alert rules.

A point is (second, value); None is a gap without an answer or a sample (spec/observability.md
§2.8).
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from statistics import linear_regression

Point = tuple[int, float | None]

QUOTA_SHARE = 0.95
"""The share of the quota above which etcdDatabaseQuotaLowSpace fires."""
FRAGMENTED_SHARE = 0.5
FRAGMENTED_BYTES_MIN = 100 * 1024 * 1024
"""The minimum size in use for etcdDatabaseHighFragmentationRatio to fire."""
LEADER_CHANGES_MAX = 4
LEADER_CHANGES_SECONDS = 15 * 60
"""The window in which etcdHighNumberOfLeaderChanges counts leader changes."""
SLOW_MS = 150.0
"""The threshold of etcdMemberCommunicationSlow, applied to the console's round trip to a member."""
SLOW_FSYNC_MS, SLOW_COMMIT_MS = 500.0, 250.0
"""The thresholds of etcdHighFsyncDurations and etcdHighCommitDurations."""
GROWTH_WINDOW_SECONDS = 4 * 3600
"""How far etcdExcessiveDatabaseGrowth looks back, and how far it extrapolates."""


@dataclass(frozen=True, slots=True)
class SlotSample:
    """The measurements of one member in one time slot. `is_up`: it responded at least once;
    `was_down`: it failed to respond at least once."""

    second: int
    member: str
    name: str
    is_up: bool
    db_size_bytes: int
    db_in_use_bytes: int
    db_quota_bytes: int
    revision: int
    applied_lag: int
    round_trip_ms: float
    fsync_ms: float | None = None
    """The 99th percentile; None if nothing was written or the member doesn't report it."""
    commit_ms: float | None = None
    apply_ms: float | None = None
    was_down: bool = False


@dataclass(frozen=True, slots=True)
class Span:
    """The range of a chart: slots of `slot_seconds` from `first` to `until`, both multiples of
    it."""

    first: int
    until: int
    slot_seconds: int

    @property
    def slots(self) -> range:
        return range(self.first, self.until, self.slot_seconds)


@dataclass(frozen=True, slots=True)
class Line:
    """A series with its name."""

    name: str
    points: tuple[Point, ...]

    @property
    def largest(self) -> float:
        return max((value for _, value in self.points if value is not None), default=0.0)

    @property
    def newest(self) -> float | None:
        return next((value for _, value in reversed(self.points) if value is not None), None)


def by_member(
    samples: Iterable[SlotSample], span: Span, pick: Callable[[SlotSample], float | None]
) -> list[Line]:
    """Return one line per member, sorted by name."""
    found: dict[str, dict[int, float]] = defaultdict(dict)
    names: dict[str, str] = {}
    for sample in samples:
        names[sample.member] = sample.name
        value = pick(sample) if sample.is_up else None
        if value is not None:
            found[sample.member][sample.second] = value
    return [
        Line(names[member], tuple((slot, found[member].get(slot)) for slot in span.slots))
        for member in sorted(names, key=lambda member: (names[member], member))
    ]


def over_members(
    name: str, samples: Iterable[SlotSample], span: Span, pick: Callable[[SlotSample], float]
) -> Line:
    """Return a line with the maximum over all members in each slot."""
    worst: dict[int, float] = {}
    for sample in samples:
        if sample.is_up:
            worst[sample.second] = max(pick(sample), worst.get(sample.second, 0.0))
    return Line(name, tuple((slot, worst.get(slot)) for slot in span.slots))


def free_percent(sample: SlotSample) -> float:
    """The share of free pages in the file."""
    return (
        100 * max(0, sample.db_size_bytes - sample.db_in_use_bytes) / max(1, sample.db_size_bytes)
    )


def answering(name: str, samples: Iterable[SlotSample], span: Span) -> Line:
    """Return a line with the number of members that responded to every poll of a slot."""
    found: dict[int, int] = defaultdict(int)
    for sample in samples:
        found[sample.second] += sample.is_up and not sample.was_down
    return Line(name, tuple((slot, found.get(slot)) for slot in span.slots))


def rate(line: Line, slot_seconds: int) -> Line:
    """Return a line's growth per second. Growth over a gap is spread evenly; a decrease, as after a
    restore, becomes a gap."""
    points: list[Point] = []
    before: tuple[int, float] | None = None
    for second, value in line.points:
        if value is None or before is None:
            points.append((second, None))
        else:
            grown = value - before[1]
            points.append((second, grown / (second - before[0]) if grown >= 0 else None))
        if value is not None:
            before = (second, value)
    return Line(line.name, tuple(points))


def predicted(line: Line, seconds_on: int) -> float | None:
    """Extrapolate a line `seconds_on` seconds beyond its last point, by linear regression over the
    last GROWTH_WINDOW_SECONDS. Returns None if there is too little data."""
    known = [(second, value) for second, value in line.points if value is not None]
    if not known:
        return None
    newest = known[-1][0]
    recent = [(s - newest, v) for s, v in known if s >= newest - GROWTH_WINDOW_SECONDS]
    if len(recent) < 3 or recent[0][0] > -GROWTH_WINDOW_SECONDS / 4:
        return None
    slope, intercept = linear_regression([x for x, _ in recent], [y for _, y in recent])
    return intercept + slope * seconds_on


@dataclass(frozen=True, slots=True)
class Finding:
    """An alert that fires. `rule` is its name in etcd's official alerts."""

    rule: str
    text: str
    page: str = ""
    """The URL name of the page where the problem can be fixed."""


def findings(
    samples: Sequence[SlotSample], span: Span, leader_changes: Sequence[int]
) -> list[Finding]:
    """Return the alerts that fire at the end of the span."""
    newest = _newest(samples)
    found = [*_down(samples), *_full(newest), *_fragmented(newest)]
    size = over_members("size", samples, span, lambda sample: sample.db_size_bytes)
    quota = max((sample.db_quota_bytes for sample in newest), default=0)
    ahead = predicted(size, GROWTH_WINDOW_SECONDS)
    if quota > 0 and ahead is not None and ahead > quota and not _full(newest):
        text = "At the growth of the last hours the database reaches its quota within 4 hours."
        found.append(Finding("etcdExcessiveDatabaseGrowth", text, "maintenance"))
    end = span.until
    recent = [second for second in leader_changes if second > end - LEADER_CHANGES_SECONDS]
    if len(recent) >= LEADER_CHANGES_MAX:
        text = f"The leader changed {len(recent)} times within 15 minutes."
        found.append(Finding("etcdHighNumberOfLeaderChanges", text, "members"))
    return found


def _down(samples: Sequence[SlotSample]) -> list[Finding]:
    """Evaluate etcdMembersDown on the newest samples."""
    last = max((sample.second for sample in samples), default=0)
    names = [sample.name for sample in samples if sample.second == last and not sample.is_up]
    if not names:
        return []
    verb = "does" if len(names) == 1 else "do"
    text = f"{', '.join(names)} {verb} not respond."
    return [Finding("etcdMembersDown", text, "members")]


def _newest(samples: Iterable[SlotSample]) -> list[SlotSample]:
    last: dict[str, SlotSample] = {}
    for sample in samples:
        if sample.is_up and (
            sample.member not in last or last[sample.member].second < sample.second
        ):
            last[sample.member] = sample
    return list(last.values())


def _full(newest: Iterable[SlotSample]) -> list[Finding]:
    return [
        Finding(
            "etcdDatabaseQuotaLowSpace",
            f"{sample.name}: the database is at "
            f"{100 * sample.db_size_bytes // sample.db_quota_bytes} % of "
            "its quota.",
            "maintenance",
        )
        for sample in newest
        if sample.db_quota_bytes > 0 and sample.db_size_bytes > QUOTA_SHARE * sample.db_quota_bytes
    ]


def _fragmented(newest: Iterable[SlotSample]) -> list[Finding]:
    return [
        Finding(
            "etcdDatabaseHighFragmentationRatio",
            f"{sample.name}: less than half of the database file is in use.",
            "defragment_all",
        )
        for sample in newest
        if sample.db_in_use_bytes > FRAGMENTED_BYTES_MIN
        and sample.db_in_use_bytes < FRAGMENTED_SHARE * sample.db_size_bytes
    ]
