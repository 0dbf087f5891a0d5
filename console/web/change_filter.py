"""The filter of the History and Watch pages, which is stored in these URL parameters:

- `hide`, `hide_prefix`: a key or a prefix to leave out. Both can be repeated.
- `text`: show only the keys that contain this text.
- `author`: show only the changes by this author.
- `hide_field`: leave out the changes that touch no other fields than these. It can be repeated."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from django import forms
from django.http import HttpRequest

from console.domain.byte_text import show
from console.domain.history.changes import LEFT_OUT, changed_fields, compared_lines, is_unchanged
from console.domain.history.key_filter import KeyFilter
from console.domain.history.timeline import TimelineEntry
from console.web.forms import CodeInput, Form, KeyField, KeysField
from console.web.key_urls import Pairs, pairs_url
from console.web.long_work import without_limit

MAIN_INPUT = {"type": "search", "placeholder": "All keys", "data-hotkey": "/"}
"""The attributes of the first input of a filter."""
LABELS = {
    "prefix": "Prefix",
    "key": "Key",
    "text": "Key contains",
    "author": "Author",
    "since": "From",
    "until": "To",
    "show": "Only",
    "hide": "Hidden key",
    "hide_prefix": "Hidden folder",
    "hide_field": "Hidden field",
}
"""How the list of active filters names each URL parameter."""


@dataclass(frozen=True, slots=True)
class ChangeFilter(KeyFilter):
    hidden_fields: tuple[str, ...] = ()
    author: str = ""

    def changes_only_hidden_fields(self, entry: TimelineEntry) -> bool:
        """Whether fields are hidden and the entry changes nothing else, in a single key. The masked
        values are compared, so the filter can't be used to guess the content of a secret.

        Values of any size are compared, so this raises `Busy` like `without_limit`."""
        if not self.hidden_fields or not entry.is_one_key:
            return False
        [(event, lines)] = entry.described
        if lines == [LEFT_OUT] and event.prev and event.prev.value and event.now:
            lines = without_limit(compared_lines, event.prev.value, event.now.value or b"")
        fields = set(changed_fields(lines))
        return fields.issubset(self.hidden_fields) if fields else is_unchanged(event)

    @property
    def hidden_pairs(self) -> Pairs:
        return [
            *(("hide", show(key)) for key in self.hidden_keys),
            *(("hide_prefix", show(prefix)) for prefix in self.hidden_prefixes),
            *(("hide_field", name) for name in self.hidden_fields),
        ]

    @property
    def pairs(self) -> Pairs:
        """The whole filter as (name, value) pairs for a URL."""
        pairs = self.hidden_pairs
        if self.text:
            pairs.append(("text", show(self.text)))
        if self.author:
            pairs.append(("author", self.author))
        return pairs


class FilterForm(Form):
    """The fields that History and Watch share, bound to the request's URL."""

    text = KeyField(
        label="Key contains",
        required=False,
        widget=CodeInput({"type": "search", "placeholder": "Any text"}),
    )
    author = forms.CharField(
        label="Author",
        required=False,
        widget=CodeInput({"placeholder": "Anyone", "list": "authors"}),
    )
    hide = KeysField(label=LABELS["hide"], required=False)
    hide_prefix = KeysField(label=LABELS["hide_prefix"], required=False)
    hide_field = forms.Field(required=False, widget=forms.MultipleHiddenInput)

    def __init__(self, request: HttpRequest) -> None:
        super().__init__(request, request.GET)

    @property
    def valid(self) -> dict[str, Any]:
        """The cleaned values of the fields that have no error."""
        self.is_valid()
        return self.cleaned_data

    @property
    def change_filter(self) -> ChangeFilter:
        """The filter, without its invalid parts."""
        return ChangeFilter(
            hidden_keys=tuple(self.valid.get("hide", ())),
            hidden_prefixes=tuple(self.valid.get("hide_prefix", ())),
            hidden_fields=tuple(filter(None, dict.fromkeys(self.valid["hide_field"]))),
            text=self.valid.get("text", b""),
            author=self.valid.get("author", ""),
        )

    def checked_filter(self) -> ChangeFilter:
        """The filter, for a page without inputs for it. Raises InvalidInput if it is invalid."""
        self.cleaned_or_raise()
        return self.change_filter


def active_filters(path: str, address: Pairs, filters: Pairs) -> list[tuple[str, str, str]]:
    """Return the label and text of each of `filters`, and the URL of the page without it. `path`
    and `address` are the page's path and URL parameters."""
    return [
        (LABELS[name], text, pairs_url(path, [pair for pair in address if pair != (name, text)]))
        for name, text in dict.fromkeys(filters)
        if name in LABELS
    ]


def filter_url(path: str, address: Pairs) -> str:
    """Return a page's URL, ending with `?` or `&`, so that a template can append a filter."""
    return pairs_url(path, address) + ("&" if address else "?")
