"""The forms that create, edit, upload, copy and delete one key."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any

from django import forms

from console.domain.byte_text import show
from console.domain.records import Key
from console.domain.values.decoders import submitted_bytes
from console.web.forms import DurationField, Form, KeyField, LeaseField, NumberField
from kvserver.client.txn import Put

KEY_HELP = r"Enter text as it is, other bytes as \xNN, and a backslash as \\."
NO_SUCH_LEASE = "No lease with this ID exists on the cluster."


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

    def put(self, lease: int) -> Put:
        keeps_lease = bool(self.base) and self.choice == "keep"
        return Put(self.key, self.value, lease, keeps_lease)


class DraftForm(LeaseChoiceForm):
    """Creates or edits a key. To edit, pass the existing `key`; its name can't be changed."""

    key = KeyField(help_text=KEY_HELP, error_messages={"required": "Enter a key."})
    value = forms.Field(required=False)
    line_endings = forms.CharField(required=False)
    """The line endings to save: "crlf" or "lf". The field is empty if the stored value has no CRLF.
    It is "mixed" if the value has both kinds and the user hasn't chosen yet."""
    held_lease = LeaseField(required=False, widget=forms.HiddenInput)
    """The key's lease when the edit began."""
    draft_name = forms.CharField(required=False, strip=False, widget=forms.HiddenInput)
    """The name under which the browser keeps the unsaved input (static/pages/editor.js)."""
    format = forms.CharField(required=False, widget=forms.HiddenInput)
    """The format in which the editor shows and checks the value."""
    step = forms.CharField(required=False)
    """The next step of an edit: "edit" shows the editor, "put" writes, anything else reviews."""
    anyway = forms.BooleanField(required=False)
    """Create the key although its value has a problem, such as a syntax error."""

    def __init__(self, *args: Any, key: bytes = b"", **options: Any) -> None:
        super().__init__(*args, **options)
        if key:
            self.fields["key"].disabled = True
            self.initial["key"] = show(key)

    def rebased(self, theirs: Key | None) -> Draft:
        """Return the draft after a conflict, and update the form's input to match.

        `theirs` is the key as another client has written it, or None if it was deleted. By choosing
        "keep", the user meant the lease that the key had when the edit began. If `theirs` has a
        different lease, the choice becomes "attach" for the original lease, or "detach" if the key
        had no lease."""
        draft = self.draft()
        held = self.cleaned_data["held_lease"] or 0
        their_lease = theirs.lease if theirs else 0
        if draft.choice != "keep" or held == their_lease:
            return draft
        choice = "attach" if held else "detach"
        self.data = {name: self[name].value() for name in self.fields}
        self.data |= {"choice": choice, "lease": self.data["held_lease"]}
        return replace(draft, choice=choice, lease=held)

    def draft(self) -> Draft:
        data = self.cleaned_data
        line_end = "\r\n" if data["line_endings"] == "crlf" else "\n"
        value = submitted_bytes(data["value"] or "", line_end)
        return Draft(data["key"], value, data["base"], data["choice"], data["lease"], data["lasts"])


class CheckForm(Form):
    """A value that the editor sends for a syntax check."""

    format = forms.CharField()
    value = forms.Field()


class UploadForm(SeenForm):
    key = KeyField(error_messages={"required": "Enter a key."})
    file = forms.FileField(allow_empty_file=True, error_messages={"required": "Choose a file."})
    anyway = forms.BooleanField(required=False)
    """Whether to store the file even if it has a syntax error."""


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
