"""Reports which times a connection's continuous backup can restore, and whether it lags or fails.

The state is read from the backup's files and the console's database, so it is also available in
processes that don't run the backup. `kvserver.backup` defines periods and gaps."""

from __future__ import annotations

import shlex
from collections.abc import Iterator
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from functools import cached_property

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
from kvserver.backup import Catalog, Loss, Period, list_losses
from kvserver.errors import BackupError

SERVICE_STATE_AGE_MAX = timedelta(seconds=60)
LAGGING = backup_delay(
    "continuous backup",
    f"The continuous backup is more than {LAG_MAX.seconds // 60} minutes behind.",
)

_service_states: dict[int, BackupState] = {}
"""The last result of `state_for_page` for each connection with a backup service, by its ID."""


@dataclass(frozen=True, slots=True)
class TimeSpan:
    """A recorded period, or a gap if `period` is None."""

    start: datetime
    end: datetime
    period: Period | None = None
    first_revision: int = 0
    last_revision: int = 0


@dataclass(frozen=True)
class BackupState:
    setting: ContinuousBackup
    spans: list[TimeSpan]
    """The periods and gaps, newest first."""
    found: list[Problem]
    """The problems that were found while reading the backup; `problems` has all."""
    is_readable: bool = True
    read_at: datetime = field(default_factory=now)

    @property
    def status(self) -> str:
        """One of "off", "damaged", "lagging", "failing", "starting" and "on"."""
        if not self.setting.is_on:
            return "off"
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
        if self.damage:
            problems.append(_failure("incomplete", self.damage))
        return [*problems, LAGGING] if self.is_lagging else problems

    @property
    def restorable_until(self) -> datetime | None:
        return self.spans[0].end if self.spans else None

    @cached_property
    def damage(self) -> str:
        """Why the newest state can't be restored, or "" if it can. This can be slow, because it
        lists the stored changes of the last hours."""
        newest = next((span.period for span in self.spans if span.period), None)
        if newest is None:
            return ""
        try:
            newest.at_revision(newest.last_revision)
        except BackupError as error:
            return str(error)
        return ""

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
        periods = continuous_backup.periods(cluster)
        spans = _spans(periods)
        users = periods[-1].users_problem(now().timestamp()) if periods and setting.is_on else ""
    except (BackupError, OSError) as error:
        return BackupState(setting, [], [_failure("unreadable", str(error))], is_readable=False)
    runner_error, _, damage = setting.error.partition(continuous_backup.DAMAGE_SEPARATOR)
    errors = {"failing": runner_error, "damaged": damage, "missing users": users}
    failures = [_failure(cause, error) for cause, error in errors.items() if error]
    return BackupState(setting, spans, [*failures, *_timeline_notice(periods)])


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


def _timeline_notice(periods: list[Period]) -> list[Problem]:
    """Report it if a restore would have to choose between several timelines (different histories of
    the cluster)."""
    if not periods:
        return []
    target = periods[-1].target
    catalog = Catalog(target, tuple(period for period in periods if period.target == target), {})
    if len(catalog.candidates) == 1:
        return []
    url, ended = shlex.quote(target.url), catalog.candidates[-2].timeline
    text = (
        "A restore needs a choice between timelines, because the cluster may have lost data. "
        f"Compare them with `kvctl backup list {url}`. If data is lost, restore it from timeline "
        f"{ended}. When the cluster's data is right, delete that timeline with "
        f"`kvctl backup delete {url} {ended}`."
    )
    return [Problem(NEW_TIMELINE, Severity.WARN, "data may be lost", text, "snapshots")]


def _spans(periods: list[Period]) -> list[TimeSpan]:
    targets = {period.target for period in periods}
    losses = {target: list_losses(target) for target in targets}
    spans: list[TimeSpan] = []
    for period in periods:
        for span in _recorded_spans(period, losses[period.target]):
            if spans and spans[-1].end < span.start:
                spans.append(TimeSpan(spans[-1].end, span.start))
            spans.append(span)
    return spans[::-1]


def _recorded_spans(period: Period, losses: list[Loss]) -> Iterator[TimeSpan]:
    """Yield the parts of a period that remain without its losses and its gaps."""
    for snapshot, end in period.split_at_losses(losses):
        is_first = snapshot == period.snapshots[0]
        start = period.start if is_first else snapshot.time
        first_revision = period.first_revision if is_first else snapshot.revision
        # For example, a part from 1 to 9 with a gap from 4 to 6 has the edges [1, 4, 6, 9], and the
        # restorable spans (1, 4) and (6, 9).
        gaps = [gap for gap in period.gaps if is_first or start <= gap[0]]
        edges = [start, *(edge for gap in gaps if gap[0] < end.time for edge in gap), end.time]
        times = [datetime.fromtimestamp(edge, UTC) for edge in edges]
        for since, until in zip(times[::2], times[1::2], strict=True):
            yield TimeSpan(since, until, period, first_revision, end.revision)
