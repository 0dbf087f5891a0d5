"""Views that create, edit and delete one key, and undo such a change.

Each write is a transaction that checks whether the key still has the mod_revision that the user saw
(`base`, or 0 for a new key). If another client has changed the key meanwhile, nothing is written.
The review then also shows that client's change ("theirs"). An edit keeps its `base` until its text
includes their change, so every later review shows the conflict again.

With the URL parameter `source=file`, the form asks for a file instead of text. A browser can't
carry a file from one page to the next. So a file is written without a review, and a conflict
returns the form."""

from __future__ import annotations

from dataclasses import asdict, replace
from typing import Any

from django.contrib import messages
from django.http import HttpResponse, JsonResponse
from django.shortcuts import redirect, render
from django.utils.html import format_html

from console.audit_log import reveal
from console.cluster_api import ClusterError, Compacted
from console.domain.byte_text import show
from console.domain.keys.tree import base_of
from console.domain.records import Key, Written
from console.domain.roles import Role
from console.domain.values.decoders import editable_text, line_endings_of, why_not_editable
from console.domain.values.diff import Diff, compare, merge
from console.domain.values.page_budget import within_budget
from console.pages.keys.context import key_context, lease_of, usual_options
from console.pages.keys.key_forms import CLUSTER_LIMIT, CheckForm, Draft, DraftForm, SeenForm
from console.pages.keys.writes import (
    new_lease,
    put_key,
    remove_key,
    revoke_unused,
    toast,
    value_problem,
)
from console.web.access import ConsoleRequest, WriteRequest, allow
from console.web.errors import attempt, cluster_error, form_again, plain
from console.web.key_urls import bytes_of, key_of, key_url, lease_id, list_url, number_of
from console.web.layout import page_context
from console.web.long_work import without_limit
from kvserver.admin.secrets.secret_masks import has_secrets
from kvserver.admin.values.value_check import apparent_format, check, format_of
from kvserver.client.txn import Put
from kvserver.limits import REQUEST_BYTES_MAX

FORM_TEMPLATE = "keys/form.html"


@allow(Role.EDITOR, "GET", "POST", writes=True)
def new_key(request: WriteRequest) -> HttpResponse:
    start = request.GET.get("key", "")
    form = DraftForm.posted(request, initial={"key": start, "source": request.GET.get("source")})
    page = page_context("keys", "New key") | {"form": form, "start": bytes_of(start)}
    if form["step"].value() == "file":
        page["form"] = DraftForm(request, initial=dict(form.data.items()) | {"source": "file"})
        return render(request, FORM_TEMPLATE, page)
    is_valid = form.is_valid()
    name = form.cleaned_data.get("key", b"") if form.is_bound else bytes_of(start)
    page["folder"] = base_of(name, usual_options(request).separator)
    if not is_valid:
        return render(request, FORM_TEMPLATE, page, status=form.status)
    return _put_unreviewed(request, None, page)


@allow(Role.EDITOR, "POST")
def check_value(request: ConsoleRequest) -> HttpResponse:
    """Return the error in the editor's value as JSON, or an empty object if it is valid."""
    form = CheckForm.posted(request)
    problem = None
    if form.is_valid() and form.cleaned_data["value"]:
        problem = without_limit(check, form.cleaned_data["format"], form.cleaned_data["value"])
    return JsonResponse(asdict(problem) if problem else {})


@allow(Role.EDITOR, "GET", "POST", writes=True)
def edit_key(request: WriteRequest) -> HttpResponse:
    name = key_of(request)
    page = key_context(name, usual_options(request)) | {"is_edit": True}
    if request.method != "POST":
        return _open_editor(request, name, page)
    form = page["form"] = DraftForm.posted(request, key=name)
    if not form.is_valid() or form.cleaned_data["step"] == "edit":
        return render(request, FORM_TEMPLATE, page, status=form.status)
    try:
        current, _ = request.reader.key(name)
    except ClusterError as error:
        return form_again(request, FORM_TEMPLATE, error, page)
    if form.is_file:
        return _put_unreviewed(request, current, page)
    if form.cleaned_data["step"] == "put":
        return _put(request, form.draft(), current, page)
    return _review(request, current, page)


def _open_editor(request: ConsoleRequest, name: bytes, page: dict[str, Any]) -> HttpResponse:
    """Show the editor with a key's value. If that isn't text, the editor asks for a file."""
    with attempt(f"Reading the key {show(name)}", **page):
        current, _ = request.reader.key(name)
    if current is None:
        return render(request, "keys/absent.html", page, status=404)
    value = current.value or b""
    text = editable_text(value)
    initial = {
        "base": current.mod_revision,
        "held_lease": current.lease_hex if current.lease else "",
        "source": "file" if text is None else request.GET.get("source"),
    }
    if text is None:
        page["why_not_editable"] = why_not_editable(value)
    elif initial["source"] != "file":
        _reveal_for_editing(request, current)
        initial |= {
            "value": text,
            "line_endings": line_endings_of(text),
            "format": within_budget(format_of, name, value) or apparent_format(text),
        }
    form = DraftForm(request, key=name, initial=initial)
    return render(
        request, FORM_TEMPLATE, page | {"form": form, "lease": lease_of(request, current)}
    )


def _reveal_for_editing(request: ConsoleRequest, *versions: Key | None) -> None:
    """Unmask the secrets in these versions of a key for editing, and record that in the audit
    log. A value that is too large to be searched counts as having secrets."""
    for version in versions:
        if version and within_budget(has_secrets, version.value or b"") is not False:
            reveal(request, show(version.key), "open secret in editor")


def _is_as_seen(request: ConsoleRequest, current: Key | None, base: int) -> bool:
    """Whether the key is known to have the value and the lease of its version `base`."""
    if current is None or base in (0, current.mod_revision):
        return base == (current.mod_revision if current else 0)
    try:
        seen, _ = request.reader.version(current.key, base)
    except ClusterError:
        return False
    # After a restore of the cluster, another version may have been current at that revision.
    wanted = (base, current.value, current.lease)
    return seen is not None and (seen.mod_revision, seen.value, seen.lease) == wanted


def _review(request: ConsoleRequest, current: Key | None, page: dict[str, Any]) -> HttpResponse:
    """Show what saving the edit would change in the `current` key, without writing it."""
    form: DraftForm = page["form"]
    draft = form.draft()
    base = form.cleaned_data["base"]
    is_conflict = not _is_as_seen(request, current, base)
    is_unchanged = current is not None and current.value == draft.value
    changes_lease = current is not None and draft.changes_lease(current)
    has_other_lease = current is not None and current.lease != form.cleaned_data["held_lease"]
    replaces_their_lease = has_other_lease and changes_lease
    overwrites = is_conflict and (replaces_their_lease or not is_unchanged)
    if overwrites:
        draft = form.offer_overwriting(current)
    if is_conflict and not is_unchanged:
        page = page | _their_change(request, replace(draft, base=base), current)
    _reveal_for_editing(request, current)
    current_text = _text_of(current)
    context = {
        **page,
        "draft": draft,
        "found": current,
        "is_conflict": is_conflict,
        "overwrites": overwrites,
        "has_other_lease": has_other_lease,
        "changes_lease": changes_lease,
        "is_unchanged": is_unchanged,
        "merged": None if replaces_their_lease else page.get("merged"),
        "diff": None if current_text is None else _diff(current_text, draft),
        "problem": without_limit(value_problem, draft.key, current, draft.value),
        "size_limit": CLUSTER_LIMIT if _is_oversized(draft) else "",
    }
    return render(request, "keys/review.html", context, status=409 if is_conflict else 200)


def _their_change(request: ConsoleRequest, draft: Draft, theirs: Key | None) -> dict[str, Any]:
    """Return the template context with the diff of a concurrent change, and with the text that
    has both changes if they can be merged."""
    if theirs is None or not draft.base:
        return {}
    try:
        original, _ = request.reader.version(draft.key, draft.base)
    except ClusterError as error:  # an error page would lose the edit
        return {"why_not_compared": error.message}
    original_text, their_text = _text_of(original), _text_of(theirs)
    if original is None or original_text is None or their_text is None:
        return {}
    _reveal_for_editing(request, original)
    return {
        "their_diff": without_limit(compare, original_text, their_text),
        "merged": merge(original_text, their_text, draft.text),
    }


def _text_of(key: Key | None) -> str | None:
    """Return a key's value as text: "" for a missing key, and None for a binary value."""
    return editable_text(key.value or b"") if key else ""


def _is_oversized(draft: Draft) -> bool:
    return len(draft.value) > REQUEST_BYTES_MAX


def _diff(before: str, draft: Draft) -> Diff:
    """Compare a text with an edit. An edit that the cluster will probably refuse gets no more than
    the page's budget."""
    run = within_budget if _is_oversized(draft) else without_limit
    return run(compare, before, draft.text) or Diff((), 0, 0, is_too_long=True)


def _put_unreviewed(
    request: WriteRequest, current: Key | None, page: dict[str, Any]
) -> HttpResponse:
    """Write a new key or a file, unless the value has a problem that the user hasn't confirmed."""
    form: DraftForm = page["form"]
    draft = form.draft()
    if form.keeps_value:  # if `current` isn't the version that the user saw, the put fails
        draft = replace(draft, value=(current.value or b"") if current else b"")
    elif not form.cleaned_data["anyway"]:
        page["problem"] = without_limit(value_problem, draft.key, current, draft.value)
        if page["problem"]:
            return render(request, FORM_TEMPLATE, page, status=422)
    return _put(request, draft, current, page)


def _put(
    request: WriteRequest, draft: Draft, current: Key | None, page: dict[str, Any]
) -> HttpResponse:
    form: DraftForm = page["form"]
    if current and _is_as_seen(request, current, draft.base):
        draft = replace(draft, base=current.mod_revision)
    action = "edit key" if draft.base else "put key"
    try:
        with new_lease(request, draft.lasts_seconds) as granted:
            written = put_key(request, action, draft.put(granted or draft.lease), base=draft.base)
    except ClusterError as error:
        if form.add_refusal(error):
            return render(request, FORM_TEMPLATE, page, status=422)
        # Resubmitting is safe, because the put checks the key's original mod_revision.
        return form_again(request, FORM_TEMPLATE, error, page)
    if not written.is_done:
        if not page.get("is_edit"):
            form.add_taken_name("key")
        elif form.is_file:
            return _file_conflict(request, draft, written.found, page)
        else:
            return _review(request, written.found, page | {"has_failed": True})
        return render(request, FORM_TEMPLATE, page, status=409)
    verb = "Saved" if draft.base else "Created"
    if form.keeps_value:
        verb = "Changed the expiry of"
    toast(request, verb, draft.key, mod=written.revision, to=draft.base, granted=granted)
    return redirect(key_url(request.cluster, draft.key))


def _file_conflict(
    request: ConsoleRequest, draft: Draft, theirs: Key | None, page: dict[str, Any]
) -> HttpResponse:
    form: DraftForm = page["form"]
    url = key_url(request.cluster, draft.key)
    if theirs is None:
        text = "Nothing was written, because the key was deleted."
    elif theirs.value != draft.value or form.keeps_value:
        text = 'Nothing was written, because <a href="{}">the key</a> has changed.'
    elif draft.changes_lease(theirs):
        text = 'Nothing was written. <a href="{}">The key</a> has your value, but check its expiry.'
    else:
        messages.info(request, f"Your value is already saved, at revision {theirs.mod_revision}.")
        return redirect(url)
    form.offer_overwriting(theirs)
    form.add_error("file", format_html(text, url))
    return render(request, FORM_TEMPLATE, page, status=409)


@allow(Role.EDITOR, "GET", "POST", writes=True)
def delete_key(request: WriteRequest) -> HttpResponse:
    """Ask for confirmation, then delete the key if it still has the revision that was shown."""
    name = key_of(request)
    page = key_context(name, usual_options(request))
    if request.method == "POST":
        return _delete(request, name, SeenForm.posted(request).cleaned_or_raise()["base"], page)
    with attempt(f"Reading the key {show(name)}", **page):
        current, _ = request.reader.key(name)
    if current is None:
        return render(request, "keys/absent.html", page, status=404)
    return render(request, "keys/delete.html", page | {"found": current})


def _delete(request: WriteRequest, name: bytes, base: int, page: dict[str, Any]) -> HttpResponse:
    if not base:
        return plain(request, "This form is incomplete", "Reload the page and try again.", 400)
    with attempt(f"Deleting the key {show(name)}", **page):
        written = remove_key(request, "delete key", name, base=base)
    if not written.is_done:
        template = "keys/delete.html" if written.found else "keys/absent.html"
        context = {**page, "found": written.found, "has_changed": True}
        return render(request, template, context, status=409)
    toast(request, "Deleted", name, mod=written.revision, to=base)
    return redirect(list_url(request.cluster, page["folder"], show="list"))


@allow(Role.EDITOR, "POST", writes=True)
def undo_put(request: WriteRequest) -> HttpResponse:
    """Undo the last write of a key, unless the key has changed since.

    The query parameter `mod` is the expected mod_revision (0: the key was deleted), and `to` is the
    revision to restore (0: delete the key). `lease` is the lease that was granted for the write."""
    name = key_of(request)
    expected_revision = number_of(request.GET.get("mod", ""))
    old_revision = number_of(request.GET.get("to", ""))
    granted = lease_id(request.GET.get("lease", "0"))
    page = key_context(name, usual_options(request))
    try:
        written = _undo(request, name, expected_revision, old_revision)
    except Compacted:
        messages.error(
            request, f"{show(name)}: the earlier value has been compacted, so nothing was undone."
        )
        return redirect(key_url(request.cluster, name))
    except ClusterError as error:
        if error.code == "NOT_FOUND":  # a put fails if its lease is missing (spec/kv.md P2)
            messages.error(
                request,
                f"{show(name)}: its lease has expired or was revoked, so nothing was undone.",
            )
            return redirect(key_url(request.cluster, name))
        return cluster_error(request, error, f"Undoing the write to {show(name)}", **page)
    if not written.is_done:
        messages.error(request, f"{show(name)} has changed again, so nothing was undone.")
    else:
        messages.success(request, f"Undone: {show(name)} is back to its previous state.")
        if granted:
            revoke_unused(request, granted)
        if not old_revision:  # the key is deleted, so show its folder
            return redirect(list_url(request.cluster, page["folder"]))
    return redirect(key_url(request.cluster, name))


def _undo(request: WriteRequest, name: bytes, expected_revision: int, old_revision: int) -> Written:
    if not old_revision:
        return remove_key(request, "undo put", name, base=expected_revision)
    old, _ = request.reader.version(name, old_revision)
    current, newest = request.reader.key(name)
    current_revision = current.mod_revision if current else 0
    if old is None or current_revision != expected_revision:
        return Written(False, newest, current)
    assert old.value is not None, "the old version must include its value"
    keeps_lease = current is not None and current.lease == old.lease
    lease = 0 if keeps_lease else old.lease
    return put_key(
        request, "undo", Put(name, old.value, lease, keeps_lease), base=expected_revision
    )
