"""The forms that create, edit, copy and delete one key."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any

from django import forms
from django.conf import settings
from django.utils.html import format_html

from console.cluster_api import ClusterError, TooLarge
from console.domain.byte_size import bytesize
from console.domain.byte_text import show
from console.domain.records import Key
from console.domain.values.decoders import submitted_bytes
from console.web.forms import DurationField, Form, KeyField, LeaseField, NumberField
from console.web.key_urls import key_url
from kvserver.client.txn import Put
from kvserver.limits import REQUEST_BYTES_MAX

KEY_HELP = r"Enter text as it is, other bytes as \xNN, and a backslash as \\."
CLUSTER_LIMIT = (
    f"A cluster accepts about {bytesize(REQUEST_BYTES_MAX)} per request, unless its members set "
    "--max-request-bytes."
)
LINE_ENDINGS = {"crlf": "CRLF (Windows)", "lf": "LF (Unix)"}


class SeenForm(Form):
    """A form that detects concurrent changes to a key.

    `base` is the mod_revision that the user saw, or 0 if the key didn't exist."""

    base = NumberField(required=False, widget=forms.HiddenInput)


class LeaseChoiceForm(SeenForm):
    """Chooses the lease of a key that is written (keys/_lease_choice.html).

    `choice` is "keep" (the current lease), "detach" (no lease), "ttl" (a new lease for `lasts`
    seconds) or "attach" (the existing `lease`). A field that the choice doesn't use is set to 0."""

    choice = forms.ChoiceField(
        choices=[(name, name) for name in ("keep", "detach", "ttl", "attach")], required=False
    )
    lasts = DurationField(required=False, label="Time to live")
    lease = LeaseField(required=False, label="Lease ID in hexadecimal")

    def clean(self) -> None:
        choice = self.cleaned_data.get("choice") or "keep"
        self.cleaned_data["choice"] = choice
        for name, needed_by, missing in (
            ("lasts", "ttl", "Enter a duration such as 90s, 10m, 2h or 1d."),
            ("lease", "attach", "Enter a lease ID."),
        ):
            if choice != needed_by:
                self.errors.pop(name, None)
                self.cleaned_data[name] = 0
            elif self.cleaned_data.get(name) == 0:
                self.add_error(name, missing)

    def add_refusal(self, error: ClusterError) -> bool:
        """Show the cluster's error next to the field that caused it. Return False if none did."""
        if error.code != "NOT_FOUND" or not self.cleaned_data["lease"]:  # spec/kv.md P2
            return False
        self.add_error("lease", "No lease with this ID exists on the cluster.")
        return True

    def add_taken_name(self, field_name: str) -> None:
        """Show that the key which is named in this field exists already."""
        url = key_url(self.request.cluster, self.cleaned_data[field_name])
        message = 'This key already exists. Enter another name, or <a href="{}">open the key</a>.'
        self.add_error(field_name, format_html(message, url))


@dataclass(frozen=True, slots=True)
class Draft:
    """A new or edited key that isn't written yet: the cleaned input of a `DraftForm`."""

    key: bytes
    value: bytes
    base: int
    choice: str
    lease: int
    lasts_seconds: int

    @property
    def text(self) -> str:
        return self.value.decode()

    def changes_lease(self, current: Key) -> bool:
        return self.choice != "keep" and bool(self.lasts_seconds or self.lease != current.lease)

    def put(self, lease: int) -> Put:
        keeps_lease = bool(self.base) and self.choice == "keep"
        return Put(self.key, self.value, lease, keeps_lease)


class DraftForm(LeaseChoiceForm):
    """Creates or edits a key. To edit, pass the existing `key`; its name can't be changed.

    `source` is "file" if the value is the content of `file` instead of the text in `value`. The
    link that opens the editor decides that."""

    key = KeyField(help_text=KEY_HELP, error_messages={"required": "Enter a key."})
    source = forms.CharField(required=False, widget=forms.HiddenInput)
    value = forms.Field(
        required=False,
        widget=forms.Textarea(
            {"class": "mono", "rows": 16, "spellcheck": "false", "autocapitalize": "off"}
        ),
    )
    file = forms.FileField(required=False, allow_empty_file=True)
    line_endings = forms.CharField(required=False, widget=forms.Select)
    """The line endings to save: "crlf" or "lf". The field is empty if the stored value has no CRLF.
    It is "mixed" if the value has both kinds and the user hasn't chosen yet."""
    held_lease = LeaseField(required=False, widget=forms.HiddenInput)
    """The key's lease when the edit began."""
    overwrites = NumberField(required=False, widget=forms.HiddenInput)
    """The mod_revision of another client's change, or 0 for a deletion. The write compares it
    instead of `base`, so only a form whose button says that it overwrites may have this field."""
    format = forms.CharField(required=False, widget=forms.HiddenInput)
    """The format in which the editor shows and checks the value."""
    step = forms.CharField(required=False)
    """The next step of an edit: "edit" shows the editor, "put" writes, anything else reviews. For
    a new key, "file" asks for a file instead of text."""
    anyway = forms.BooleanField(required=False)
    """Write without a review although the value has a problem, such as a syntax error."""

    def __init__(self, *args: Any, key: bytes = b"", **options: Any) -> None:
        super().__init__(*args, **options)
        if key:
            self.fields["key"].disabled = True
            self.initial["key"] = show(key)
        is_mixed = self["line_endings"].value() == "mixed"
        undecided = {"mixed": "Mixed: choose CRLF or LF"} if is_mixed else {}
        self.fields["line_endings"].widget.choices = undecided | LINE_ENDINGS
        # The web server rejects a larger request before it reaches a view, so editor.js checks.
        request_bytes_max = settings.DATA_UPLOAD_MAX_MEMORY_SIZE
        self.fields["file"].widget.attrs |= {
            "data-request-bytes-max": request_bytes_max,
            "data-too-large": f"This file is too large. {CLUSTER_LIMIT} The console accepts less "
            f"than {bytesize(request_bytes_max)}.",
            # Browsers empty the input when a form returns. Saving must not omit the file then.
            "required": not key or "file" in self.files,
        }

    @property
    def is_file(self) -> bool:
        return bool(self["source"].value() == "file")

    @property
    def _compared_field(self) -> str:
        return "overwrites" if self["overwrites"].value() else "base"

    def clean(self) -> None:
        super().clean()
        data = self.cleaned_data
        changes_expiry = data.get(self._compared_field) and data["choice"] != "keep"
        if self.is_file and not data.get("file") and (data["anyway"] or not changes_expiry):
            self.add_error("file", "Choose a file.")
        if data.get("line_endings", "") not in ("", *LINE_ENDINGS):
            self.add_error("line_endings", "Choose CRLF or LF. All lines are saved with it.")

    def add_refusal(self, error: ClusterError) -> bool:
        if not isinstance(error, TooLarge):
            return super().add_refusal(error)
        size = bytesize(len(self.draft().value))
        message = f"This value has {size}, which is too large for the cluster. {CLUSTER_LIMIT}"
        self.add_error("file" if self.is_file else "value", message)
        return True

    def offer_overwriting(self, theirs: Key | None) -> Draft:
        """Prepare the form's input for a button that overwrites `theirs`, and return the draft.

        `theirs` is the key as another client has written it, or None if it was deleted. "keep"
        means the key's present lease. A deleted key has none, so the choice then becomes the lease
        that the key had, or creating it again would make it permanent."""
        draft = self.draft()
        held = self.cleaned_data["held_lease"]
        if draft.choice == "keep" and held and theirs is None:
            draft = replace(draft, choice="attach", lease=held)
            self._change_input(choice=draft.choice, lease=self["held_lease"].value())
        self._change_input(overwrites=str(theirs.mod_revision if theirs else 0))
        if self.is_file:  # no review shows which lease is kept
            self._change_input(held_lease=theirs.lease_hex if theirs and theirs.lease else "")
        return draft

    def _change_input(self, **values: object) -> None:
        self.data = {name: self[name].value() for name in self.fields} | values

    @property
    def keeps_value(self) -> bool:
        """Whether only the expiry changes, because no file was chosen."""
        return self.is_file and not self.cleaned_data["file"]

    def draft(self) -> Draft:
        data = self.cleaned_data
        if self.is_file and not self.keeps_value:
            value = b"".join(data["file"].chunks())
        else:
            line_end = "\r\n" if data["line_endings"] == "crlf" else "\n"
            value = submitted_bytes(data["value"] or "", line_end)
        base = data[self._compared_field]
        return Draft(data["key"], value, base, data["choice"], data["lease"], data["lasts"])


class CheckForm(Form):
    """A value that the editor sends for a syntax check."""

    format = forms.CharField()
    value = forms.Field()


class CopyForm(LeaseChoiceForm):
    """Renames or duplicates a key. The initial value of `new` is the key's current name."""

    new = KeyField(
        label="New name", help_text=KEY_HELP, error_messages={"required": "Enter a key."}
    )

    def clean_new(self) -> bytes:
        """Raise `ValidationError` if the new name equals the current name."""
        new: bytes = self.cleaned_data["new"]
        if new == self.initial["new"]:
            raise forms.ValidationError("Enter a different name.")
        return new


class RestoreForm(SeenForm):
    """Restores an old version of a key.

    `lease` is "keep" (the key's current lease), "old" (the old version's lease) or "none"."""

    lease = forms.CharField(required=False)
