"""The filter of the History page."""

from __future__ import annotations

import re
from datetime import datetime

from django import forms
from django.http import HttpRequest

from console.monitoring.time_lookup import END_OF_SECOND
from console.pages.transfer.forms import FolderField
from console.web.change_filter import MAIN_INPUT, FilterForm
from console.web.forms import CodeInput, NumberField, ParsedField
from console.web.key_urls import number_of
from console.web.revision_field import time_of
from kvserver.client.key_ranges import KeyRange, one_key, prefix_range

WHOLE_MINUTE = re.compile(r"(?<![\d:+-])\d\d?:\d\d(?![\d:])")


class PeriodField(ParsedField):
    """One end of a period, as a revision or a time. None if the period is open at this end."""

    empty = None

    def __init__(self, label: str, *, is_since: bool = False) -> None:
        widget = CodeInput({"placeholder": "Revision or time", "list": "time-examples"})
        super().__init__(label=label, required=False, widget=widget)
        self.is_since = is_since

    def parse(self, text: str) -> int | datetime | None:
        if not text.strip():
            return None
        time = time_of(text, is_since=self.is_since)
        if time and not self.is_since and WHOLE_MINUTE.search(text):
            return time.replace(second=59, microsecond=END_OF_SECOND)
        return time or number_of(text.strip())


class HistoryForm(FilterForm):
    """The page is about `key` if it is given, and otherwise about `prefix`. `at` and `older` say
    where a later page begins (older.py)."""

    prefix = FolderField(label="Prefix", required=False, widget=CodeInput(MAIN_INPUT))  # type: ignore[assignment]
    key = FolderField(label="Key", required=False, widget=CodeInput(MAIN_INPUT))
    since = PeriodField("From", is_since=True)
    until = PeriodField("To")
    at = NumberField(label="Page", required=False, widget=forms.HiddenInput)
    older = NumberField(label="Page", required=False, widget=forms.HiddenInput)

    def __init__(self, request: HttpRequest) -> None:
        super().__init__(request)
        self.fields["prefix" if request.GET.get("key") else "key"].widget = forms.HiddenInput()

    def clean(self) -> None:
        since = self.cleaned_data.get("since")
        until = self.cleaned_data.get("until")
        # A revision and a time can't be compared without the cluster's records.
        if since and until and type(since) is type(until) and since > until:
            self.add_error("until", "To must not be earlier than From.")

    @property
    def keys(self) -> KeyRange:
        key = self.cleaned_data["key"]
        return one_key(key) if key else prefix_range(self.cleaned_data["prefix"])
