"""Reports which times a connection's continuous backup can restore, and whether it lags or fails.

The state is read from the backup's files and the console's database, so it is also available in
processes that don't run the backup. `kvserver.backup` defines periods and gaps."""

from __future__ import annotations

import shlex
from collections.abc import Iterator
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta

from django.utils.timezone import now

from console.backups import continuous_backup, snapshot_directory
from console.domain.alerts import (
    BACKUP_FAILED,
    CHECKS_MIN,
    DIRECTORY_MISSING,
    LAG_MAX,
    NEW_TIMELINE,
    Problem,
    backup_delay,
    backup_failure,
)
from console.models import Cluster, ContinuousBackup
from kvserver.admin.health.model import Severity
from kvserver.backup import Coverage, Extent, Period, coverage_of, is_initialized
from kvserver.errors import BackupError

SERVICE_STATE_AGE_MAX = timedelta(seconds=60)
DAMAGE_REPORTED = timedelta(days=1)
"""How long damage is a problem after it was found, if the newest state can be restored."""
UNREADABLE = "continuous backup unreadable"
LAGGING = backup_delay(
    "continuous backup",
    f"The continuous backup is more than {LAG_MAX.seconds // 60} minutes behind.",
)

_service_states: dict[int, BackupState] = {}
"""The last result of `state_for_page` for each connection with a backup service, by its ID."""


@dataclass(frozen=True, slots=True)
class TimeSpan:
    """A restorable time. If `period` is None, it is a gap, or was lost through damage."""

    start: datetime
    end: datetime
    period: Period | None = None
    first_revision: int = 0
    last_revision: int = 0
    is_lost: bool = False


@dataclass(frozen=True)
class BackupState:
    setting: ContinuousBackup
    spans: list[TimeSpan]
    """The periods and gaps, newest first."""
    found: list[Problem]
    """The problems that were found while reading the backup; `problems` has all."""
    is_readable: bool = True
    damage: str = ""
    """Why the newest state can't be restored, or "" if it can."""
    damage_report: str = ""
    """What is damaged and which time is lost, if that is current or was found recently."""
    needs_choice: bool = False
    """Whether a restore of the newest state is refused until a person chooses a timeline."""
    read_at: datetime = field(default_factory=now)

    @property
    def status(self) -> str:
        """One of "off", "unknown", "damaged", "lagging", "failing", "starting" and "on"."""
        if not self.setting.is_on:
            return "off"
        if any(problem.title == UNREADABLE for problem in self.found):
            return "unknown"
        if self.damage:
            return "damaged"
        if self.is_lagging:
            return "lagging"
        if any(problem.kind == BACKUP_FAILED for problem in self.found):
            return "failing"
        until = self.restorable_until
        changed_at = self.setting.changed_at  # None for a service
        return "starting" if not until or (changed_at and until < changed_at) else "on"

    @property
    def problems(self) -> list[Problem]:
        """What the Backups page shows, and what raises alerts while the backup is on."""
        problems = list(self.found)
        if self.damage_report:
            problems.append(backup_failure("continuous backup damaged", self.damage_report))
        return [*problems, LAGGING] if self.is_lagging else problems

    @property
    def restorable(self) -> list[TimeSpan]:
        return [span for span in self.spans if span.period]

    @property
    def restorable_until(self) -> datetime | None:
        return self.restorable[0].end if self.restorable else None

    @property
    def lag_seconds(self) -> float | None:
        """The time between `read_at` and the end of the backup. An end in the future also counts as
        a lag, so that a wrong clock doesn't hide a problem."""
        until = self.restorable_until
        return abs(self.read_at - until).total_seconds() if until else None

    @property
    def is_lagging(self) -> bool:
        """Whether the backup is known to be more than LAG_MAX behind. A backup that has just been
        turned on isn't lagging, because it needs time for its first snapshot."""
        if not (self.setting.is_on and self.is_readable):
            return False
        times = filter(None, (self.setting.changed_at, self.restorable_until))
        return all(abs(self.read_at - time) > LAG_MAX for time in times)


def backup_state(cluster: Cluster) -> BackupState:
    setting = ContinuousBackup.of(cluster)
    if setting.is_on and not cluster.backup_url and snapshot_directory.is_missing():
        return BackupState(setting, [], [DIRECTORY_MISSING], is_readable=False)
    try:
        catalogs = continuous_backup.catalogs(cluster)
        if cluster.backup_url and not (catalogs[0].series or is_initialized(catalogs[0].target)):
            raise BackupError(f"{catalogs[0].target.url} is empty; check that its disk is mounted")
        met = continuous_backup.met_losses(cluster)
        coverages = [coverage_of(catalog, met) for catalog in catalogs if catalog.series]
        periods = [period for catalog in catalogs for period in catalog.periods]
        users = periods[-1].users_problem(now().timestamp()) if periods and setting.is_on else ""
    except (BackupError, OSError) as error:
        text = f"The state of the continuous backup is unknown: {error}."
        unreadable = backup_failure(UNREADABLE, text, CHECKS_MIN)
        return BackupState(setting, [], [unreadable], is_readable=False)
    candidates = next((one.candidates for one in reversed(catalogs) if one.periods), [])
    errors = {"failing": setting.error, "missing users": users}
    failures = [_failure(cause, error) for cause, error in errors.items() if error]
    return BackupState(
        setting,
        _spans([extent for coverage in coverages for extent in coverage.extents]),
        [*failures, *_timeline_notice(candidates)],
        damage=coverages[-1].damage if coverages else "",
        damage_report=" ".join(filter(None, map(_damage_report, coverages))),
        needs_choice=len(candidates) > 1,
    )


def _damage_report(coverage: Coverage) -> str:
    since = (now() - DAMAGE_REPORTED).timestamp()
    recent = [loss for loss in coverage.losses if loss.found_at > since]
    if not (coverage.damage or recent):
        return ""
    with continuous_backup.local_times():
        lost = coverage.lost_text
        cause = coverage.damage or str(recent[-1])
    present = "The newest state can't be fully restored." if coverage.damage else ""
    sentences = (f"A check of the continuous backup found that {cause}.", lost, present)
    return f"{' '.join(filter(None, sentences))} Check the backup's storage."


def _failure(cause: str, error: str) -> Problem:
    text = f"The continuous backup is failing: {error}."
    return backup_failure(f"continuous backup {cause}", text, CHECKS_MIN)


def state_for_page(cluster: Cluster, *, is_refresh: bool) -> BackupState:
    """Like `backup_state`, but the automatic refreshes of open pages read a service's backup at
    most once a minute. That backup may be in an object store, which charges for each request."""
    if not cluster.backup_url:
        return backup_state(cluster)
    state = _service_states.get(cluster.pk)
    if not (is_refresh and state and abs(now() - state.read_at) < SERVICE_STATE_AGE_MAX):
        state = _service_states[cluster.pk] = backup_state(cluster)
    return state


def _timeline_notice(candidates: list[Period]) -> list[Problem]:
    """Report it if a restore would have to choose between several timelines (different histories of
    the cluster)."""
    if len(candidates) < 2:
        return []
    url = shlex.quote(candidates[-1].target.url)
    ended = candidates[-2].timeline
    text = (
        "A restore needs a choice between timelines, because the cluster may have lost data. "
        f"Compare them with `kvctl backup list {url}`. If data is lost, restore it from timeline "
        f"{ended}. When the cluster's data is right, delete that timeline with "
        f"`kvctl backup delete {url} {ended}`."
    )
    return [Problem(NEW_TIMELINE, Severity.WARN, "data may be lost", text, "snapshots")]


def _spans(extents: list[Extent]) -> list[TimeSpan]:
    spans: list[TimeSpan] = []
    for extent in extents:
        for span in _between_gaps(extent):
            if spans and spans[-1].end < span.start:
                spans.append(TimeSpan(spans[-1].end, span.start))
            spans.append(span)
    return spans[::-1]


def _between_gaps(extent: Extent) -> Iterator[TimeSpan]:
    """Yield the parts of an extent that remain without its gaps. The changes that were made during
    a gap count for the part after it."""
    start = datetime.fromtimestamp(extent.start, UTC)
    end = datetime.fromtimestamp(extent.end, UTC)
    if extent.is_lost:
        yield TimeSpan(start, end, is_lost=True)
        return
    first = extent.first_revision
    revision_at = {series.end.time: series.end.revision for series in extent.period.series}
    for since, until in extent.gaps:
        last = revision_at[since]
        yield TimeSpan(start, datetime.fromtimestamp(since, UTC), extent.period, first, last)
        start = datetime.fromtimestamp(until, UTC)
        first = min(last + 1, extent.last_revision)
    yield TimeSpan(start, end, extent.period, first, extent.last_revision)
