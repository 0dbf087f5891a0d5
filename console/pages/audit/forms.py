"""The filter of the audit log."""

from __future__ import annotations

import re
from datetime import date, datetime, time

from django import forms
from django.core.validators import MaxValueValidator, MinValueValidator
from django.db.models import Case, F, Max, Q, QuerySet, Value, When
from django.db.models.functions import Coalesce, NullIf
from django.utils.timezone import make_aware

from console.models import AuditRow
from console.web.forms import Form

CHOICES_MAX = 200
MENUS = ("account", "cluster", "action")
SEARCHED_COLUMNS = (
    *(f"current_{menu}" for menu in MENUS),
    *("account_name", "address", "cluster_name", "target", "detail"),
)


def _all_rows() -> QuerySet[AuditRow]:
    """Return the log with two more columns for each menu: `current_MENU` is the present or last
    name, and `MENU_choice` the value that selects the row. That is an ID, or a name for an action
    and for an author such as the schedule."""
    return AuditRow.objects.annotate(
        current_account=Case(
            When(account_uid=F("account__uid"), then="account__username"), default="account_name"
        ),
        current_cluster=Coalesce("cluster__name", "cluster_name"),
        current_action=Case(
            When(action="grant role", then=Value("grant etcd role")), default=F("action")
        ),
        account_choice=Coalesce(NullIf("account_uid", Value("")), "account_name"),
        cluster_choice=Coalesce(NullIf("cluster_uid", Value("")), "cluster_name"),
        action_choice=F("current_action"),
    )


def _choice(row: AuditRow, menu: str) -> tuple[str, str]:
    """Return the value and the label with which a menu offers the row."""
    is_removed = getattr(row, f"{menu}_uid", "") and not getattr(row, f"{menu}_id")
    name = getattr(row, f"current_{menu}")
    return getattr(row, f"{menu}_choice"), f"{name} (removed)" if is_removed else name


class _DayField(forms.DateField):
    """A date that every time zone can represent."""

    widget = forms.DateInput({"type": "date"})
    default_validators = [MinValueValidator(date(2, 1, 1)), MaxValueValidator(date(9998, 1, 1))]
    default_error_messages = dict.fromkeys(
        ("invalid", "min_value", "max_value"), "Enter a date such as 2026-01-31."
    )


class FilterForm(Form):
    """Filters the audit log. `since` and `until` are inclusive dates in the user's time zone."""

    q = forms.CharField(
        required=False,
        max_length=200,
        widget=forms.SearchInput(
            {
                "placeholder": "Account, action, key or reason",
                "autocomplete": "off",
                "data-hotkey": "/",
            }
        ),
    )
    account = forms.CharField(required=False, widget=forms.Select)
    cluster = forms.CharField(required=False, widget=forms.Select)
    action = forms.CharField(required=False, widget=forms.Select)
    outcome = forms.ChoiceField(
        required=False, choices=[("", "All outcomes"), *AuditRow.Outcome.choices]
    )
    since = _DayField(required=False)
    until = _DayField(required=False)

    def load_choices(self) -> dict[str, int]:
        """Offer the accounts, clusters and actions that occur in the log. Return the number of
        omitted choices for each field that has too many."""
        unlisted = {}
        for name in MENUS:
            groups = _all_rows().exclude(**{f"{name}_choice": ""}).values(f"{name}_choice")
            newest = _all_rows().filter(id__in=groups.annotate(last=Max("id")).values("last"))
            rows = newest.order_by(f"current_{name}", "-id")
            choices = [_choice(row, name) for row in rows[:CHOICES_MAX]]
            if len(choices) == CHOICES_MAX and (count := rows[CHOICES_MAX:].count()):
                unlisted[name] = count
            if (chosen := self[name].value()) and chosen not in dict(choices):
                others = [(value, label) for value, label in choices if label != chosen]
                choices = [*others, (chosen, chosen)]
            self.fields[name].widget.choices = [("", f"All {name}s"), *choices]
        return unlisted

    def rows(self) -> QuerySet[AuditRow]:
        """The rows that match the valid fields, newest first."""
        self.is_valid()  # fills `cleaned_data`
        given = self.cleaned_data
        rows = _all_rows()
        if text := given.get("q"):
            # SQLite's icontains is faster, but ignores the case only of ASCII letters.
            lookup, pattern = ("icontains", text) if text.isascii() else ("iregex", re.escape(text))
            conditions = [(f"{column}__{lookup}", pattern) for column in SEARCHED_COLUMNS]
            rows = rows.filter(Q(*conditions, _connector=Q.OR))
        for name in MENUS:
            if value := given.get(name):
                rows = rows.filter(Q((f"{name}_choice", value)) | Q((f"current_{name}", value)))
        if outcome := given.get("outcome"):
            rows = rows.filter(outcome=outcome)
        if since := given.get("since"):
            rows = rows.filter(at__gte=make_aware(datetime.combine(since, time.min)))
        if until := given.get("until"):
            rows = rows.filter(at__lte=make_aware(datetime.combine(until, time.max)))
        return rows
