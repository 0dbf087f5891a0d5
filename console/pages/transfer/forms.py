"""Forms for the actions on many keys: import, move, restore, copy, delete and export.

A change takes two steps. First, a form such as `MoveForm` chooses the keys. Then a preview lists
one row for each key that would change, and `SelectionForm` says which rows to apply."""

from __future__ import annotations

from typing import Any

from django import forms

from console.backups import continuous_backup
from console.backups.saved_snapshots import archive, label_of
from console.domain.roles import Role
from console.domain.transfer.differences import Caution
from console.domain.transfer.prefixes import aligned
from console.models import Cluster, Snapshot
from console.web.access import ConsoleRequest
from console.web.forms import CodeInput, Form, KeyField, KeysField, NumberField, RevisionField
from console.web.uploads import UploadForm
from console.web.visibility import sees_all_results
from kvserver.admin.batches import OPS_MAX
from kvserver.admin.imports.naming import as_folder

FILE_BYTES_MAX = 80 * 1024 * 1024
CAUTIONS = [(caution.value, "") for caution in Caution]


class FolderField(KeyField):
    r"""A typed prefix. Surrounding spaces are removed, unless they are entered as `\x20`."""

    def clean(self, value: str | None) -> Any:
        return super().clean(value and value.strip())


class ImportForm(UploadForm):
    file = forms.FileField(
        widget=forms.FileInput({"accept": ".ndjson,.jsonl,.json,.yaml,.yml"}),
        help_text="A file from Export, the output of etcdctl get -w json, or a JSON or YAML "
        'mapping such as {"db": {"port": 5432}}, which is split into keys. To store a JSON '
        'document in one key, write [{"key": "db", "value": {"port": 5432}}].',
    )
    stripped = FolderField(
        label="Prefix in the file (optional)",
        required=False,
        help_text="To import an export into another folder, enter the folder that was exported.",
    )
    prefix = FolderField(  # type: ignore[assignment]
        label="Import to",
        required=False,
        widget=CodeInput({"placeholder": "The names in the file"}),
        help_text="With /app/, the file's db/port becomes /app/db/port.",
    )
    deletes = forms.BooleanField(
        label="Also delete keys that exist only in the target", required=False
    )

    def clean(self) -> None:
        if not self.errors:
            given = self.cleaned_data
            source = as_folder(given["stripped"])
            given["stripped"], prefix = aligned(source, given["prefix"] or source)
            given["prefix"] = as_folder(prefix)
            if given["deletes"] and not prefix:
                self.add_error("prefix", "Enter the folder in which other keys are deleted.")

    def clean_file(self) -> Any:
        """Return the file. Raises `ValidationError` if it is larger than `FILE_BYTES_MAX`."""
        if self.cleaned_data["file"].size > FILE_BYTES_MAX:
            raise forms.ValidationError(f"The file is larger than {FILE_BYTES_MAX >> 20} MiB.")
        return self.cleaned_data["file"]


class MoveForm(Form):
    prefix = FolderField(label="Folder")  # type: ignore[assignment]
    target = FolderField(label="New name", widget=CodeInput({"autofocus": True}))

    def clean(self) -> None:
        if not self.errors:
            given = self.cleaned_data
            given["prefix"], given["target"] = aligned(given["prefix"], given["target"])
            if given["prefix"] == given["target"]:
                self.add_error("target", "The new name is the same as the current one.")


class RestoreForm(Form):
    """Chooses the keys to restore. `source` is "cluster:SLUG", "snapshot:NAME" or "continuous".
    `revision` stays text, because its meaning depends on the source."""

    source = forms.ChoiceField(
        label="From", error_messages={"invalid_choice": "This source is not available."}
    )
    prefix = FolderField(  # type: ignore[assignment]
        label="Keys under", required=False, widget=CodeInput({"placeholder": "All keys"})
    )
    revision = forms.CharField(label="As of", required=False, widget=RevisionField.widget)
    deletes = forms.BooleanField(label="Also delete keys that were created later", required=False)

    def __init__(self, request: ConsoleRequest, *args: Any, **options: Any) -> None:
        super().__init__(request, *args, **options)
        source: Any = self.fields["source"]
        source.choices = self.clusters() + self._backups()
        # If a link from a folder has filled in the prefix, focus the field after the prefix.
        names = list(self.fields)
        after_prefix = names[names.index("prefix") + 1]
        focused = after_prefix if self["prefix"].value() else "prefix"
        self.fields[focused].widget.attrs["autofocus"] = True

    def clean_revision(self) -> str:
        """Return the text. Raises `ValidationError` if it is given for a snapshot."""
        revision: str = self.cleaned_data["revision"]
        if revision and self.cleaned_data.get("source", "").startswith("snapshot:"):
            raise forms.ValidationError(
                "A snapshot provides the keys as they were when it was taken. Leave this field "
                "empty, or choose another source."
            )
        return revision

    def clusters(self) -> list[tuple[str, str]]:
        """Return the clusters to offer as the source, as (value, label)."""
        cluster = self.request.cluster
        return [(f"cluster:{cluster.slug}", f"History of {cluster.name}")]

    def _backups(self) -> list[tuple[str, str]]:
        """Return the backups to offer as the source.

        The account needs at least the operator role, because a backup contains all values."""
        request = self.request
        cluster = self.request.cluster
        if request.role < Role.OPERATOR or not sees_all_results(cluster, request.user):
            return []
        choices = []
        if cluster.backup_url or continuous_backup.directory_of(cluster).is_dir():
            choices.append(("continuous", "Continuous backup"))
        for row in cluster.snapshots.filter(state=Snapshot.State.VERIFIED):
            if archive().has(row.file):
                choices.append((f"snapshot:{row.name}", f"Snapshot of {row.label}"))
        # A link may name an uploaded snapshot, which isn't among the choices yet.
        requested_source = str(self["source"].value())
        if requested_source.startswith("snapshot:") and requested_source not in dict(choices):
            label = label_of(cluster, requested_source.removeprefix("snapshot:"))
            choices.append((requested_source, f"Snapshot {label}"))
        return choices


class CopyForm(RestoreForm):
    target = FolderField(
        label="Copy to", required=False, widget=CodeInput({"placeholder": "The same prefix"})
    )
    deletes = forms.BooleanField(
        label="Also delete keys that exist only in the target", required=False
    )
    revision = forms.CharField(
        label="As of (optional)", required=False, widget=RevisionField.widget
    )
    field_order = ("source", "prefix", "target")

    def clusters(self) -> list[tuple[str, str]]:
        current_cluster = self.request.cluster
        user = self.request.user
        other_clusters = [
            cluster
            for cluster in Cluster.objects.exclude(pk=current_cluster.pk)
            if user.role_on(cluster) is not None
        ]
        return [
            (f"cluster:{cluster.slug}", cluster.name)
            for cluster in (current_cluster, *other_clusters)
        ]


class UndoRevisionForm(Form):
    """Chooses a revision whose changes to undo, in the key range from `start` to `end`."""

    revision = NumberField()
    start = KeyField()
    end = KeyField()
    only_deleted = forms.BooleanField(required=False)

    def clean_revision(self) -> int:
        """Return the revision. Raises `ValidationError` if no revision comes before it."""
        if self.cleaned_data["revision"] < 2:
            raise forms.ValidationError(
                "The revision must be 2 or higher. Revision 1 changed no keys."
            )
        return int(self.cleaned_data["revision"])


class DeleteForm(Form):
    """Chooses the keys to delete: all keys with a prefix, or the keys selected in a list."""

    prefix = KeyField(required=False)  # type: ignore[assignment]
    key = KeysField(required=False)

    def clean(self) -> None:
        """Raise `ValidationError` unless the form has a prefix, or 1 to `OPS_MAX` keys."""
        if "prefix" in self.data:
            return
        keys = self.cleaned_data.get("key", ())
        if not 1 <= len(keys) <= OPS_MAX:
            raise forms.ValidationError(f"Select 1 to {OPS_MAX} keys.")


class ExportForm(DeleteForm):
    key = KeysField()
    rev = NumberField(required=False)


class _NumberListField(NumberField):
    widget = forms.MultipleHiddenInput  # type: ignore[assignment]

    def clean(self, value: Any) -> list[int]:
        return [NumberField().clean(text) for text in value or ()]


class RowFilterForm(Form):
    """Chooses which rows of a preview are displayed: a filter, and the number of rows before the
    page (`skip`) or up to its end (`end`)."""

    text = forms.CharField(required=False)
    kind = forms.CharField(required=False)
    caution = NumberField(required=False)
    skip = NumberField(required=False)
    end = NumberField(required=False)


class SelectionForm(RowFilterForm):
    """The checkboxes on one page of a preview, and the button that the user pressed.

    - `listed` has the numbers of the rows on the page.
    - `ticked` has the numbers of the rows that are checked now.

    The Apply button shows how many keys are selected. Two fields record which keys were counted for
    the button, so that no other keys are written if the selection changes afterwards:

    - `counted` has the numbers of the counted rows on this page.
    - `others` is a digest of the selection on all other pages.

    Three fields are for the buttons that select many rows at once:

    - `select` selects "all", "none" or "only" the rows that match the filter.
    - `include` and `exclude` select and deselect the rows with a `Caution`. A caution is a reason
      not to select a key by default, for example that the key has a lease."""

    listed = _NumberListField()
    ticked = _NumberListField()
    counted = _NumberListField()
    others = forms.CharField()
    select = forms.ChoiceField(choices=[(x, x) for x in ("all", "none", "only")], required=False)
    include = forms.TypedChoiceField(choices=CAUTIONS, coerce=int, required=False)
    exclude = forms.TypedChoiceField(choices=CAUTIONS, coerce=int, required=False)
