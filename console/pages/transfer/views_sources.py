"""Views that prepare a change to many keys: restore, copy, import, move and delete.

None of these views writes to a cluster. Each passes a description of the change to `open_preview`,
which computes the affected keys and shows them to the user for confirmation."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import replace
from typing import Any

from django import forms
from django.http import HttpResponse
from django.shortcuts import redirect, render
from django.utils.timezone import now

from console.audit_log import note
from console.backups import continuous_backup
from console.backups.saved_snapshots import label_of, verified_file
from console.cluster_api import ClusterError, Compacted, Reader, snapshots
from console.cluster_api.limited_reader import try_limit_to_readable
from console.cluster_api.personal_credentials import recall
from console.domain.backups.archive import ArchiveError
from console.domain.byte_text import show
from console.domain.paging import EVERYTHING
from console.domain.records import Key
from console.domain.roles import Role
from console.domain.transfer.differences import BadPlan
from console.domain.transfer.prefixes import aligned, common_folder
from console.jobs.transfer.comparisons import walk
from console.jobs.transfer.plan import PlanFacts
from console.models import Cluster, Job
from console.monitoring.time_lookup import AFTER_THAT_SECOND, END_OF_SECOND, NoRevisionAtTime
from console.pages.keys.context import keys_context
from console.pages.transfer.forms import (
    FILE_BYTES_MAX,
    CopyForm,
    DeleteForm,
    ImportForm,
    MoveForm,
    RestoreForm,
    UndoRevisionForm,
)
from console.pages.transfer.views_preview import open_preview
from console.web.access import ConsoleRequest, allow
from console.web.change_filter import FilterForm
from console.web.errors import attempt, form_again, sentence
from console.web.forms import Form
from console.web.key_urls import InvalidInput, key_url, number_of, page_url
from console.web.layout import page_context
from console.web.revision_field import look_up, time_of
from console.web.uploads import receive_piece
from kvserver.admin.imports.key_files import KeyFileError, encode_entry, format_of_file
from kvserver.backup import Moment, time_text
from kvserver.client.key_ranges import after, one_key, prefix_range
from kvserver.errors import BackupError

TEMPLATE = "transfer/form.html"
ERRORS_SHOWN_IN_FORM = (
    BadPlan,
    KeyFileError,
    InvalidInput,
    NoRevisionAtTime,
    BackupError,
    ArchiveError,
    OSError,
)
COMPACTED = "This revision has been compacted. Choose a later one, or a backup."
NO_REVISION = {"revision": "Enter a revision, or a time such as 10 min ago."}
NO_TARGET = {"target": "Enter another prefix, or choose another source."}


def _form_page(
    request: ConsoleRequest, title: str, form: Form, submit: Callable[..., HttpResponse]
) -> HttpResponse:
    """Show a form, or pass the request and its cleaned values to `submit`."""
    page = keys_context(title) | {"form": form}
    try:
        if form.is_valid():
            return submit(request, **form.cleaned_data)
    except forms.ValidationError as error:
        form.add_error(None, error)
    except ERRORS_SHOWN_IN_FORM as error:
        form.add_error("file" if "file" in form.fields else None, sentence(error))
    except Compacted:
        form.add_error(None, COMPACTED)
    except ClusterError as error:
        return form_again(request, TEMPLATE, error, page)
    return render(request, TEMPLATE, page, status=form.status)


@allow(Role.EDITOR, "GET", "POST")
def import_keys(request: ConsoleRequest) -> HttpResponse:
    form = ImportForm.posted(request, initial=request.GET.dict())
    return _form_page(request, "Import keys", form, _preview_import)


@allow(Role.EDITOR, "POST")
def import_keys_piece(request: ConsoleRequest) -> HttpResponse:
    """Receive one piece of an import file that the browser uploads in several requests."""
    return receive_piece(request, FILE_BYTES_MAX)


def _preview_import(
    request: ConsoleRequest, file: Any, stripped: bytes, prefix: bytes, deletes: bool
) -> HttpResponse:
    folders = {"stripped": show(stripped), "prefix": show(prefix)}
    arguments = folders | {"kind": format_of_file(file.name), "deletes": deletes}
    title = f"Import {show(file.name[:200].encode())}"
    facts = PlanFacts(Job.Kind.IMPORT, title, "from_upload", arguments, show(prefix))
    facts.form_url = page_url(
        request.cluster, "import_keys", **folders, deletes="on" if deletes else ""
    )
    return open_preview(request, facts, file.chunks())


@allow(Role.EDITOR, "GET", "POST")
def move_keys(request: ConsoleRequest) -> HttpResponse:
    initial = {"target": request.GET.get("prefix")} | request.GET.dict()
    form = MoveForm.posted(request, initial=initial)
    return _form_page(request, "Move or rename a folder", form, _preview_move)


def _preview_move(request: ConsoleRequest, prefix: bytes, target: bytes) -> HttpResponse:
    arguments = {"prefix": show(prefix), "target": show(target)}
    title = f"Move {show(prefix)} to {show(target)}"
    facts = PlanFacts(Job.Kind.MOVE, title, "move_prefix", arguments, show(target))
    facts.source = show(prefix)
    facts.form_url = page_url(request.cluster, "move_keys", **arguments)
    return open_preview(request, facts)


@allow(Role.EDITOR, "GET", "POST")
def delete_keys(request: ConsoleRequest) -> HttpResponse:
    given = DeleteForm.previewed(request).cleaned_or_raise()
    if keys := given["key"]:
        title = "Delete the selected keys"
        listed = {"keys": [show(key) for key in keys]}
        facts = PlanFacts(
            Job.Kind.DELETE, title, "delete_listed", listed, show(common_folder(*keys))
        )
    else:
        prefix = show(given["prefix"])
        title = f"Delete {prefix or 'all keys'}"
        facts = PlanFacts(Job.Kind.DELETE, title, "delete_range", {"prefix": prefix}, prefix)
        facts.source = prefix
    return open_preview(request, facts)


@allow(Role.EDITOR)
def restore_previous(request: ConsoleRequest) -> HttpResponse:
    """Preview undoing one revision, which returns the keys it changed to their previous state. The
    URL may have History's filter, whose hidden keys are left out. The edit or deletion of one key
    needs no preview, and leads to that key's restore page."""
    given = UndoRevisionForm(request, request.GET).cleaned_or_raise()
    key = given["start"]
    revision = given["revision"]
    with attempt(f"Reading revision {revision}", **page_context("history")):
        if given["end"] == after(key) and _is_edit_or_deletion(request.reader, key, revision):
            url = key_url(request.cluster, key, "restore_key", rev=revision - 1, undoes=revision)
            return redirect(url)
    title = f"Restore keys to before revision {revision}"
    arguments = given | {name: show(given[name]) for name in ("start", "end")}
    change_filter = FilterForm(request).checked_filter()
    arguments["hidden_keys"] = [show(key) for key in change_filter.hidden_keys]
    arguments["hidden_prefixes"] = [show(prefix) for prefix in change_filter.hidden_prefixes]
    arguments["text"] = show(change_filter.text)
    folder = show(common_folder(given["start"], given["end"]))
    return open_preview(
        request, PlanFacts(Job.Kind.RESTORE, title, "before_revision", arguments, folder)
    )


def _is_edit_or_deletion(reader: Reader, key: bytes, revision: int) -> bool:
    """Whether `revision` edited or deleted `key`, as opposed to creating or moving it.

    History's filter can hide the other half of a move, and replaying the revision is expensive on
    etcd. So this counts all keys: a deletion that doesn't lower the count may be a move, and so may
    an edit that does."""
    reader = try_limit_to_readable(reader)
    if not reader.count(one_key(key), revision - 1):
        return False
    is_deleted = not reader.count(one_key(key), revision)
    has_fewer_keys = reader.count(EVERYTHING, revision) < reader.count(EVERYTHING, revision - 1)
    return is_deleted == has_fewer_keys


@allow(Role.EDITOR, "GET", "POST")
def restore_keys(request: ConsoleRequest) -> HttpResponse:
    initial = {"deletes": "source" not in request.GET} | request.GET.dict()
    return _form_page(
        request, "Restore keys", RestoreForm.posted(request, initial=initial), _preview_copy
    )


@allow(Role.EDITOR, "GET", "POST")
def copy_keys(request: ConsoleRequest) -> HttpResponse:
    form = CopyForm.posted(request, initial=request.GET.dict())
    return _form_page(request, "Copy keys", form, _preview_copy)


@continuous_backup.local_times()
def _preview_copy(
    request: ConsoleRequest,
    source: str,
    prefix: bytes,
    revision: str,
    deletes: bool,
    target: bytes | None = None,
) -> HttpResponse:
    """Preview copying the keys under `prefix` in `source` to the prefix `target`.

    If `target` is None, the copy is a restore: the keys keep their names and leases. The other
    parameters are the fields of `RestoreForm`."""
    is_restore = target is None
    prefix, target = aligned(prefix, target or prefix)
    fields = {"source": source, "prefix": show(prefix), "revision": revision}
    fields["deletes"] = "on" if deletes else ""
    if not is_restore:
        fields["target"] = show(target)
    kind = Job.Kind.RESTORE if is_restore else Job.Kind.COPY
    arguments = {"prefix": show(target), "deletes": deletes}
    facts = PlanFacts(kind, "", "from_backup", arguments, folder=show(target))
    if not is_restore:
        facts.comparison = "from_copy"
        facts.arguments = arguments | {"source_prefix": show(prefix), "spared": []}
    facts.form_url = page_url(request.cluster, f"{kind}_keys", **fields)
    keys_text = show(prefix) or "all keys"
    origin = request.cluster
    source_kind, _, name = source.partition(":")
    keys: Iterable[Key]
    if source_kind == "cluster":
        origin = _source_cluster(request, name)
        reader = Reader(origin)
        is_same_cluster = origin.pk == request.cluster.pk
        number = _resolve_revision(reader, revision, prefix, facts.notes)
        if is_same_cluster and prefix == target and not number:
            raise forms.ValidationError(NO_REVISION if is_restore else NO_TARGET)
        if is_restore:
            facts.title = f"Restore {keys_text} to revision {number}"
            facts.comparison = "to_revision"
            facts.arguments = arguments | {"revision": number}
            return open_preview(request, facts)
        if deletes and is_same_cluster and prefix != target and prefix.startswith(target):
            facts.arguments["spared"] = [show(prefix)]
            facts.notes.append(f"The source {show(prefix)} is inside the target, and is kept.")
        keys, source_text = _keys_from_cluster(
            reader, prefix, number, is_same_cluster=is_same_cluster
        )
    elif source_kind == "snapshot":
        keys = snapshots.keys_under(str(verified_file(origin, name)), prefix)
        source_text = f"from the snapshot {label_of(origin, name)}"
    else:
        moment = _backup_moment(origin, revision)
        keys = continuous_backup.keys_at(origin, moment, prefix)
        facts.notes = list(moment.notes)
        source_text = f"from the backup of {time_text(moment.time)} (revision {moment.revision})"
    destination = "" if is_restore else f"to {show(target) or request.cluster.name}"
    facts.title = " ".join(filter(None, [kind.label, keys_text, source_text, destination]))
    note(request, "compare keys", facts.title, cluster=origin)
    return open_preview(request, facts, (encode_entry(key, "ndjson") for key in keys))


def _keys_from_cluster(
    reader: Reader, prefix: bytes, revision: int, *, is_same_cluster: bool
) -> tuple[Iterable[Key], str]:
    """Return the keys at `revision` (0: the newest), and a text such as "as of revision 7".

    `is_same_cluster` is true if the keys are copied within one cluster."""
    parts = []
    if not is_same_cluster:
        parts.append(f"on {reader.cluster.name}")
    if revision:
        parts.append(f"as of revision {revision}")
    else:
        revision = reader.newest_revision(prefix_range(prefix))
    keys = walk(reader, prefix_range(prefix), revision, has_values=True)
    return keys, " ".join(parts)


def _backup_moment(cluster: Cluster, text: str) -> Moment:
    """Find the revision or the time that `text` names in the continuous backup."""
    if not text:
        raise forms.ValidationError(NO_REVISION)
    current_time = now()
    time = time_of(text, current_time)
    if time is None:
        return continuous_backup.find(cluster, time=None, revision=number_of(text))
    if time == current_time:  # "now" means the newest state in the backup
        return continuous_backup.find(cluster, time=None, revision=0)
    is_whole_second = time.microsecond == END_OF_SECOND
    moment = continuous_backup.find(cluster, time, revision=0, is_whole_second=is_whole_second)
    if is_whole_second and not moment.notes:
        return replace(moment, notes=(AFTER_THAT_SECOND,))
    return moment


def _source_cluster(request: ConsoleRequest, slug: str) -> Cluster:
    cluster = Cluster.objects.get(slug=slug)
    if cluster.asks_sign_in:
        cluster.credentials = recall(request.session, cluster)
        if cluster.credentials is None:
            raise forms.ValidationError({"source": f"Sign in to {cluster.name} first."})
    return cluster


def _resolve_revision(reader: Reader, text: str, prefix: bytes, notes: list[str]) -> int:
    """Return the revision that `text` names as a number or as a time, or 0 if `text` is empty.

    For a time, a description of the result is appended to `notes`."""
    try:
        at_time = look_up(reader, text)
        number = at_time.revision if at_time else number_of(text)
    except (InvalidInput, NoRevisionAtTime) as error:
        raise forms.ValidationError({"revision": sentence(error)}) from None
    if at_time:
        notes.append(at_time.description)
    if number:
        newest = reader.newest_revision(prefix_range(prefix))
        if number > newest:
            raise forms.ValidationError(
                {"revision": f"Enter at most {newest}, which is the newest revision."}
            )
    return number
