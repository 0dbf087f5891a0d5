"""The base class and the shared fields of the console's forms.

A view never reads `request.POST`: it binds a `Form`. A template renders a field with its label,
help and error as `{% field form.name %}`, or only its input as `{% control form.name %}`
(templatetags/console.py). Both give the focus to the first error, so that the error is in view.

**Previews.** A page that shows the effect of an action before it is confirmed has two HTML forms
and one `Form`, which the view binds with `Form.previewed(request)` for both GET and POST:

    <form data-previews="preview">{% field form.prefix %}<button>Preview</button></form>
    <div id="preview">
      {% if plan %}<form method="post">{% confirmed form %}…</form>{% endif %}
    </div>

- `{% confirmed form %}` repeats the cleaned values that the preview was computed from, as hidden
  fields. So the POST acts on the values that were shown. A time such as "10 min ago" is replaced
  by the revision that the preview used.
- `data-previews` lists the ids of the elements that depend on the fields. They must always be
  rendered, even if empty. When a field changes, static/preview.js disables these elements at once,
  requests the page with the new values, and replaces the elements and the fields' errors. If that
  request fails, or the form with `data-previews` uses POST (as uploads do), the script empties the
  elements instead.
"""

from __future__ import annotations

import re
from hashlib import sha256
from typing import Any, Self

from django import forms
from django.http import HttpRequest

from console.domain.byte_text import show
from console.monitoring.time_lookup import NoRevisionAtTime
from console.web.errors import sentence
from console.web.key_urls import InvalidInput, bytes_of, lease_id, number_of
from console.web.revision_field import look_up
from kvserver.platform.times import AMBIGUOUS_UNIT, parse_amount_of_time

TTL_SECONDS_MAX = 9_000_000_000  # the longest lease that etcd grants (spec/lease.md G3)
OUTDATED = (
    "Nothing was saved, because these settings were changed after you opened the form. "
    "The form now shows the current settings. Make your change again."
)


class SecretTextarea(forms.Textarea):
    """An input for a secret of several lines, such as a private key. It is always empty."""

    def format_value(self, value: Any) -> None:
        return None


def is_never_shown(field: forms.Field) -> bool:
    """Whether the field is empty when its form is shown again: a password, a key or a file."""
    return isinstance(field.widget, forms.PasswordInput | SecretTextarea | forms.FileInput)


class Form(forms.Form):
    """A form that knows its request. The id of each input is the field's name."""

    def __init__(self, request: HttpRequest, *args: Any, **options: Any) -> None:
        super().__init__(*args, **{"auto_id": "%s", "label_suffix": "", **options})
        self.request: Any = request
        for field in self.fields.values():
            if isinstance(field, RevisionField):
                field.request = request

    @classmethod
    def posted(cls, request: HttpRequest, **options: Any) -> Self:
        """The form with the posted values. For a GET it is unbound, and so not valid."""
        if request.method == "POST":
            return cls(request, request.POST, request.FILES, **options)
        return cls(request, **options)

    @classmethod
    def previewed(cls, request: HttpRequest, **options: Any) -> Self:
        """Return the form, bound to the posted values or, for a GET, to the URL's parameters. If
        the URL lacks a required field, the form stays unbound and only shows the parameters as
        initial values."""
        if request.method == "POST":
            return cls.posted(request, **options)
        if all(name in request.GET for name, field in cls.base_fields.items() if field.required):
            return cls(request, request.GET, **options)
        options["initial"] = options.get("initial", {}) | request.GET.dict()
        return cls(request, **options)

    def cleaned_or_raise(self) -> dict[str, Any]:
        """Validate the form and return its cleaned values. Raises InvalidInput if it is invalid.
        Use this for forms that have no visible fields on which to show errors."""
        if not self.is_valid():
            raise InvalidInput("the form is incomplete. Reload the page and try again")
        return self.cleaned_data

    @property
    def status(self) -> int:
        """The HTTP status of a page that shows this form."""
        return 422 if self.errors else 200

    def confirmed_values(self) -> list[tuple[str, str]]:
        """Return the hidden fields of `{% confirmed form %}` as (name, text) pairs. Posting them
        later gives the same cleaned values as now. Passwords and files are left out."""
        pairs: list[tuple[str, str]] = []
        for name, field in self.fields.items():
            if is_never_shown(field):
                continue
            value = self[name].value()
            if isinstance(field, RevisionField):
                value = self.cleaned_data.get(name, value) or None
            values = value if isinstance(value, list) else [value]
            for item in values:
                if item is not None and item is not False:
                    pairs.append((name, str(item)))
        return pairs


class SettingsForm(Form):
    """A form that saves several settings at once, and so could undo another person's change.

    If the stored settings have changed since the form was opened, the posted values are discarded,
    and the form shows the current settings with an error. Its template must include
    `_settings_check.html`, and the view must pass the stored settings for a POST too. The form
    element needs `autocomplete="off"`, or the browser's Back button puts the old values into a
    newly loaded form."""

    shown = forms.CharField(widget=forms.HiddenInput, required=False)
    """A digest of the settings that were stored when the form was opened."""

    def stored_settings(self) -> dict[str, Any]:
        """Return the stored values that saving the form would overwrite."""
        return {name: value for name, value in self.initial.items() if name in self.fields}

    def is_outdated(self) -> bool:
        return self.is_bound and self["shown"].data not in (None, self._digest())

    def get_initial_for_field(self, field: forms.Field, field_name: str) -> Any:
        if field_name == "shown":
            return self._digest()
        return super().get_initial_for_field(field, field_name)

    def full_clean(self) -> None:
        if not self.is_outdated():
            super().full_clean()
            return
        self.is_bound = False  # an unbound form shows its initial values
        super().full_clean()
        self.cleaned_data = {}
        self.add_error(None, OUTDATED)

    def describe_changes(self) -> str:
        """Describe a valid form's changes for the audit log, such as "Days to keep: 7 → 3". Returns
        "" if nothing has changed."""
        return "; ".join(self.changes().values())

    def changes(self) -> dict[str, str]:
        """Return a description of each changed setting, by the name of its field."""
        changes = {}
        for field in self.visible_fields():
            old = _setting_text(field.field, field.initial)
            new = _setting_text(field.field, self.cleaned_data[field.name])
            if old != new:
                changes[field.name] = f"{field.label}: {self.describe_change(field.name, old, new)}"
        return changes

    def describe_change(self, name: str, old: str, new: str) -> str:
        """Describe the change of one field, without revealing a secret."""
        if is_never_shown(self.fields[name]):
            return "changed"
        return f"{old or 'none'} → {new or 'none'}"

    def _digest(self) -> str:
        return sha256(repr(sorted(self.stored_settings().items())).encode()).hexdigest()


def _setting_text(field: forms.Field, value: Any) -> str:
    """Return a setting as the form shows it. Lines are joined, because browsers change their
    endings."""
    if isinstance(field, forms.BooleanField):
        return "on" if value else "off"
    text = "" if value is None else str(value)
    labels = {str(choice): str(label) for choice, label in getattr(field, "choices", ())}
    return labels.get(text) or ", ".join(text.strip().splitlines())


class CodeInput(forms.TextInput):
    """An input for text that browsers must not correct or complete."""

    def __init__(self, attrs: dict[str, Any] | None = None) -> None:
        plain = {"autocomplete": "off", "autocapitalize": "off", "spellcheck": "false"}
        super().__init__({"class": "mono", **plain, **(attrs or {})})


class PasswordField(forms.CharField):
    """A password field that keeps leading and trailing spaces. Its value is never sent back to the
    browser."""

    widget = forms.PasswordInput

    def __init__(self, **options: Any) -> None:
        super().__init__(strip=False, **options)


class ParsedField(forms.Field):
    """The base class of fields that parse their text. Subclasses implement `parse`, which raises
    `InvalidInput` for invalid text. `clean` turns that error into a `ValidationError`, and returns
    `empty` if there is no text."""

    widget = CodeInput
    empty: Any = 0

    def parse(self, text: str) -> Any:
        raise NotImplementedError

    def clean(self, value: str | None) -> Any:
        self.validate(value)
        try:
            return self.parse(value) if value else self.empty
        except InvalidInput as error:
            raise forms.ValidationError(sentence(error)) from None


class KeyField(ParsedField):
    r"""A key or a prefix, as bytes. Any byte can be entered as `\xNN`. Spaces are kept."""

    empty = b""

    def parse(self, text: str) -> bytes:
        return bytes_of(text)

    def prepare_value(self, value: bytes | str | None) -> str | None:
        return show(value) if isinstance(value, bytes) else value


class KeysField(KeyField):
    """Any number of keys under one name, such as checkboxes, as a sorted list without repeats."""

    widget = forms.MultipleHiddenInput  # type: ignore[assignment]

    def clean(self, value: Any) -> list[bytes]:
        keys = sorted({KeyField(required=False).clean(text) for text in value or ()} - {b""})
        self.validate(keys)
        return keys


class NumberField(ParsedField):
    """A revision, a count or an ID from 0 to 2**63 - 1, usually hidden. Unlike `RevisionField`, it
    doesn't accept a time."""

    def parse(self, text: str) -> int:
        return number_of(text.strip())


class RevisionField(ParsedField):
    """Accepts a revision, or a time in the user's zone, and returns a revision of the request's
    cluster. After cleaning, `note` says which revision a time stands for."""

    widget = CodeInput({"placeholder": "Revision, or a time: 10 min ago"})  # type: ignore[assignment]
    request: Any
    note = ""

    def parse(self, text: str) -> int:
        """Return the revision. Raises `ValidationError` if no revision is known for the entered
        time, and `InvalidInput` if the text is neither a time nor a number."""
        try:
            found = look_up(self.request.reader, text)
        except NoRevisionAtTime as error:
            raise forms.ValidationError(str(error)) from None
        if found is None:
            return number_of(text.strip())
        self.note = found.description
        return found.revision


class DurationField(ParsedField):
    """A duration such as `90`, `10m`, `2h` or `1d`, as seconds from 1 to `seconds_max`."""

    def __init__(self, *, seconds_max: int = TTL_SECONDS_MAX, **options: Any) -> None:
        super().__init__(**options)
        self.seconds_max = seconds_max

    def parse(self, text: str) -> int:
        """Return the seconds. Raises `InvalidInput` if the text isn't a duration in the allowed
        range."""
        if re.search(AMBIGUOUS_UNIT, text):
            raise InvalidInput("M can mean minutes or months. Enter minutes as 3m, or days as 90d")
        text = text.strip().lower()
        if text.isdecimal():
            text += "s"
        try:
            seconds = int(parse_amount_of_time(text).total_seconds())
        except ValueError:
            raise InvalidInput("enter a duration such as 90s, 10m, 2h or 1d") from None
        except OverflowError:
            seconds = self.seconds_max + 1
        if not seconds:
            raise InvalidInput("enter at least 1 second")
        if seconds > self.seconds_max:
            raise InvalidInput(f"enter at most {self.seconds_max:,} seconds")
        return seconds


class LeaseField(ParsedField):
    """A lease ID in hexadecimal, as an integer."""

    def parse(self, text: str) -> int:
        return lease_id(text.strip())
