"""The forms of the backups page."""

from __future__ import annotations

from typing import Any

from django import forms
from django.http import HttpRequest

from console.backups import snapshot_directory
from console.models import ContinuousBackup, Snapshot, SnapshotSchedule
from console.web.errors import sentence
from console.web.forms import CodeInput, Form, KeyField, NumberField, SettingsForm
from kvserver.backup import TargetError

UNITS = {"minutes": 1, "hours": 60, "days": 24 * 60}
EVERY_MINUTES_MAX = 366 * 24 * 60
COUNT_MAX = 10_000
CONTINUOUS_FIELDS = ("is_continuous", "days")
NEEDS_USER = "Automatic backups need a stored etcd user. Add one to this connection."


class BackupSettingsForm(SettingsForm):
    """The settings of both backups. A connection with a backup service has only the schedule."""

    is_continuous = forms.BooleanField(required=False, label="Back up continuously")
    days = forms.IntegerField(min_value=1, max_value=COUNT_MAX, label="Days to keep")
    is_on = forms.BooleanField(required=False, label="Take snapshots automatically")
    every = forms.IntegerField(min_value=1)
    unit = forms.ChoiceField(choices=[(unit, unit) for unit in UNITS])
    keep_count = forms.IntegerField(min_value=1, max_value=COUNT_MAX, label="Snapshots to keep")
    keep_days = forms.IntegerField(
        min_value=0,
        max_value=COUNT_MAX,
        required=False,
        label="Maximum age in days",
        help_text="0 for no limit",
    )

    def __init__(self, request: HttpRequest, *args: Any, **options: Any) -> None:
        super().__init__(request, *args, **options)
        if self.request.cluster.backup_url:
            for name in CONTINUOUS_FIELDS:
                del self.fields[name]

    def clean_keep_days(self) -> int:
        days: int = self.cleaned_data["keep_days"] or 0
        return days

    def clean(self) -> None:
        data = self.cleaned_data
        data["every_minutes"] = data.get("every", 0) * UNITS.get(data.get("unit", ""), 0)
        if data["every_minutes"] > EVERY_MINUTES_MAX:
            self.add_error("every", "Enter at most 366 days.")
        for switch in ("is_continuous", "is_on"):
            if data.get(switch) and not self.initial[switch]:
                self._prepare(switch)

    def _prepare(self, switch: str) -> None:
        """Check that a backup can be turned on, and create its directory."""
        try:
            if not self.request.cluster.is_monitored:
                self.add_error(switch, NEEDS_USER)
            elif not self.errors:
                snapshot_directory.prepare(self.request.cluster)
        except TargetError as error:
            self.add_error(switch, sentence(error))


def settings_values(schedule: SnapshotSchedule, continuous: ContinuousBackup) -> dict[str, Any]:
    every, unit = _in_largest_unit(schedule.every_minutes)
    return {
        "is_continuous": continuous.is_on,
        "days": continuous.keep_days,
        "is_on": schedule.is_on,
        "every": every,
        "unit": unit,
        "keep_count": schedule.keep_count,
        "keep_days": schedule.keep_days,
    }


def interval_text(minutes: int) -> str:
    """Return the words that follow "every", such as "hour" or "6 hours"."""
    count, unit = _in_largest_unit(minutes)
    return f"{count} {unit}" if count > 1 else unit.removesuffix("s")


def _in_largest_unit(minutes: int) -> tuple[int, str]:
    unit = next(unit for unit in reversed(UNITS) if minutes % UNITS[unit] == 0)
    return minutes // UNITS[unit], unit


class SnapshotFilterForm(Form):
    """`state` hides the other snapshots. A later page starts below the snapshot ID `before`."""

    state = forms.ChoiceField(required=False, choices=Snapshot.State.choices)
    before = NumberField(required=False)


class DownloadForm(Form):
    member = forms.CharField(required=False)
    allows_outdated = forms.BooleanField(
        required=False,
        label="Allow outdated data",
        help_text="A learner or a member without a quorum may lack recent writes.",
    )


class PrefixForm(Form):
    prefix = KeyField(  # type: ignore[assignment]
        required=False,
        widget=CodeInput({"type": "search", "placeholder": "All keys", "data-hotkey": "/"}),
    )


class _NameForm(Form):
    file = forms.CharField(required=False, strip=False)


def file_name_of(request: Any) -> str:
    """Return the snapshot's file name from the posted form or the URL, or "" if neither has it."""
    name: str = _NameForm.posted(request)["file"].value() or request.GET.get("file", "")
    return name
