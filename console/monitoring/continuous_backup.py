"""The state of a connection's continuous backup, as any process of the console can read it."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

from django.utils.timezone import now

from console.cluster_api import continuous_backup
from console.domain.alerts import LAG_MAX
from console.models import Cluster, ContinuousBackup
from kvserver.backup import CLOCK_SKEW_SECONDS_MAX, Period
from kvserver.errors import BackupError


@dataclass(frozen=True, slots=True)
class Span:
    """A restorable period, or a gap if `period` is None."""

    start: datetime
    end: datetime
    period: Period | None = None


@dataclass(frozen=True, slots=True)
class BackupState:
    setting: ContinuousBackup
    spans: list[Span]
    """The most recent one is first."""
    error: str

    @property
    def restorable_until(self) -> datetime | None:
        """A period that ends in the future is ignored, because it would hide the lag."""
        return _latest_past(span.end for span in self.spans)

    @property
    def lag_seconds(self) -> float | None:
        until = self.restorable_until
        return max(0.0, (now() - until).total_seconds()) if until else None

    @property
    def is_lagging(self) -> bool:
        """A backup that has just been turned on gets time for its first snapshot."""
        since = _latest_past((self.setting.changed_at, self.restorable_until))
        return self.setting.is_on and (since is None or now() - since > LAG_MAX)


def backup_state(cluster: Cluster) -> BackupState:
    setting = ContinuousBackup.of(cluster)
    try:
        return BackupState(setting, _spans(continuous_backup.periods(cluster)), setting.error)
    except (BackupError, OSError) as error:
        return BackupState(setting, [], str(error))


def _latest_past(times: Iterable[datetime | None]) -> datetime | None:
    limit = now() + timedelta(seconds=CLOCK_SKEW_SECONDS_MAX)
    return max((time for time in times if time and time <= limit), default=None)


def _spans(periods: list[Period]) -> list[Span]:
    spans: list[Span] = []
    for period in sorted(periods, key=lambda period: period.start):
        start, end = (datetime.fromtimestamp(time, UTC) for time in (period.start, period.end))
        covered_until = max((span.end for span in spans), default=start)
        if covered_until < start:
            spans.append(Span(covered_until, start))
        spans.append(Span(start, end, period))
    return spans[::-1]
