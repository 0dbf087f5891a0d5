"""Views that create, edit and delete one key, and undo such a change.

Each write is a transaction that checks the key's mod_revision. If someone else has changed the key
meanwhile, nothing is written and a conflict page shows both changes."""

from __future__ import annotations

from dataclasses import asdict, replace
from typing import Any

from django.contrib import messages
from django.http import HttpResponse, JsonResponse
from django.shortcuts import redirect, render

from console.audit_log import etcdctl_for, recorded, reveal
from console.cluster_api import ClusterError, Compacted
from console.domain.byte_text import show
from console.domain.durations import parse_seconds
from console.domain.keys.draft import Draft
from console.domain.keys.tree import base_of
from console.domain.keys.view_options import SEPARATOR
from console.domain.records import Key, Written
from console.domain.roles import Role
from console.domain.values.decoders import editable_text, line_endings_of, visible, why_not_editable
from console.domain.values.diff import Diff, compare, merge
from console.domain.values.masking import has_secrets
from console.domain.values.value_check import check, format_of, problem_of
from console.pages.keys.context import key_context, lease_of
from console.pages.keys.writes import put_command, put_key, remove_key, toast
from console.web.access import ConsoleRequest, WriteRequest, allow
from console.web.errors import attempt, cluster_error, form_again, plain
from console.web.key_urls import key_of, key_url, list_url, number_of
from console.web.layout import is_dialog, page_context
from kvserver.client.txn import Put


@allow(Role.EDITOR, "GET", "POST", writes=True)
def new_key(request: WriteRequest) -> HttpResponse:
    page: dict[str, Any] = page_context("keys", "New key")
    if request.method != "POST":
        draft = Draft(key_text=request.GET.get("key", ""))
        command = put_command(request, Put(b"KEY", b"VALUE"), 0)
        context = {**page, "draft": draft, "errors": {}, "command": command}
        return render(request, "keys/form.html", context)
    draft = Draft.from_post(request.POST)
    errors = draft.errors()
    problem = None
    if not errors and "anyway" not in request.POST:
        problem = problem_of(draft.key, None, draft.value_text)
    if errors or problem:
        context = {**page, "draft": draft, "errors": errors, "problem": problem}
        return render(request, "keys/form.html", context, status=422)
    return _put(request, draft, page)


@allow(Role.EDITOR, "POST")
def check_value(request: ConsoleRequest) -> HttpResponse:
    """Return the syntax error in the editor's value as JSON, or an empty object if it is valid."""
    problem = check(request.POST.get("format", ""), request.POST.get("value", ""))
    return JsonResponse(asdict(problem) if problem else {})


@allow(Role.EDITOR, "GET", "POST", writes=True)
def edit_key(request: WriteRequest) -> HttpResponse:
    name = key_of(request)
    page = key_context(name) | {"is_edit": True}
    if request.method == "POST":
        draft = Draft.from_post(request.POST, key_text=show(name))
        page["format"] = format_of(name, draft.value)
        errors = draft.errors()
        if errors or request.POST.get("step") == "edit":
            context = {**page, "draft": draft, "errors": errors}
            return render(request, "keys/form.html", context, status=422 if errors else 200)
        step = _put if request.POST.get("step") == "put" else _review
        return step(request, draft, page)
    with attempt(f"Reading the key {show(name)}", **page):
        found, _ = request.reader.key(name)
    if found is None:
        return render(request, "keys/absent.html", page, status=404)
    text = editable_text(found.value or b"")
    if text is None:
        reason = why_not_editable(found.value or b"")
        context = {**page, "found": found, "why": reason}
        return render(request, "keys/not_editable.html", context, status=409)
    _reveal_for_editing(request, found)
    draft = Draft(
        key_text=show(name),
        value_text=text,
        base=found.mod_revision,
        held_lease=found.lease,
        line_endings=line_endings_of(text),
    )
    context = {
        **page,
        "draft": draft,
        "errors": {},
        "lease": lease_of(request, found),
        "command": etcdctl_for(request.cluster).get(name),
        "format": format_of(name, found.value),
    }
    return render(request, "keys/form.html", context)


def _reveal_for_editing(request: ConsoleRequest, *versions: Key | None) -> None:
    """Record that the editor shows a secret. It can't be edited while it is masked."""
    for version in versions:
        if version and has_secrets(version.value or b""):
            reveal(request, show(version.key), "open secret in editor")


def _review(request: ConsoleRequest, draft: Draft, page: dict[str, Any]) -> HttpResponse:
    """Show the diff of an edit without writing it."""
    with attempt(f"Reading the key {draft.key_text}", **page):
        current, newest = request.reader.key(draft.key)
    if (current.mod_revision if current else 0) != draft.base:
        return _conflict(request, draft, current, newest, page)
    _reveal_for_editing(request, current)
    context = {
        **page,
        "draft": draft,
        "found": current,
        "diff": compare(_text(current), visible(draft.value_text)),
        "problem": problem_of(draft.key, current.value if current else None, draft.value_text),
        "command": put_command(request, draft.put, draft.base),
    }
    return render(request, "keys/review.html", context)


def _put(request: WriteRequest, draft: Draft, page: dict[str, Any]) -> HttpResponse:
    action = "edit key" if draft.base else "put key"
    if draft.duration_text:
        try:
            draft = _with_lease(request, draft)
        except ClusterError as error:
            return _failed(request, draft, error, page)
    try:
        written = put_key(request, action, draft.put, base=draft.base, target=draft.key_text)
    except ClusterError as error:
        if error.code == "NOT_FOUND":  # spec/kv.md P2: nothing was written
            errors = {"lease": "No lease with this ID exists on the cluster."}
            context = {**page, "draft": draft, "errors": errors}
            return render(request, "keys/form.html", context, status=422)
        return _failed(request, draft, error, page)
    if not written.is_done:
        return _conflict(request, draft, written.found, written.revision, page)
    toast(request, "Put", draft.key, mod=written.revision, to=draft.base)
    return redirect(key_url(request.cluster, draft.key))


def _with_lease(request: WriteRequest, draft: Draft) -> Draft:
    """Grant a lease with the entered TTL, and return the draft with that lease."""
    seconds = parse_seconds(draft.duration_text)
    command = etcdctl_for(request.cluster).line("lease grant", str(seconds))
    with recorded(request, "grant lease", "", command=command) as row:
        granted = request.writer.grant_lease(seconds)
        row.target = granted.id_hex
    return replace(draft, lease_text=granted.id_hex, duration_text="")


def _failed(
    request: ConsoleRequest, draft: Draft, error: ClusterError, page: dict[str, Any]
) -> HttpResponse:
    """Show the key's edit form again, with the user's input and the error of the failed write.

    Resubmitting is always safe, because the put checks the key's original mod_revision."""
    return form_again(request, "keys/form.html", error, {**page, "draft": draft, "errors": {}})


def _conflict(
    request: ConsoleRequest, draft: Draft, theirs: Key | None, newest: int, page: dict[str, Any]
) -> HttpResponse:
    """Render the conflict page with the original value, the concurrent change and the edit."""
    original = _key_at(request, draft.key, draft.base)
    _reveal_for_editing(request, original, theirs)
    base = _text(original) if original else None
    their_text = _text(theirs)
    yours = visible(draft.value_text)
    their_revision = theirs.mod_revision if theirs else 0
    context = {
        **page,
        "command": put_command(request, replace(draft, base=their_revision).put, their_revision),
        "draft": draft,
        "base": base,
        "theirs": theirs,
        "their_text": their_text,
        "newest": newest,
        "their_diff": _diff(base, their_text),
        "your_text": yours,
        "your_diff": compare(their_text, yours),
        "merged": _merged(original, theirs, draft.value_text),
        "may_overwrite": theirs is None or editable_text(theirs.value or b"") is not None,
    }
    return render(request, "keys/conflict.html", context, status=409)


def _key_at(request: ConsoleRequest, key: bytes, revision: int) -> Key | None:
    """Return the key at `revision`, or None if it didn't exist or the revision is compacted."""
    if not revision:
        return None
    try:
        return request.reader.key(key, revision)[0]
    except Compacted:
        return None


def _merged(original: Key | None, theirs: Key | None, yours: str) -> str | None:
    """Merge two edits of a value. Return None if they conflict or a value is not text."""
    sides = [
        editable_text(version.value or b"") if version else None for version in (original, theirs)
    ]
    if sides[0] is None or sides[1] is None:
        return None
    return merge(sides[0], sides[1], yours)


def _text(key: Key | None) -> str:
    """Return a key's value as text, only for display."""
    return visible((key.value or b"").decode(errors="replace")) if key else ""


def _diff(base: str | None, theirs: str) -> Diff | None:
    return None if base is None else compare(base, theirs)


@allow(Role.EDITOR, "GET", "POST", writes=True)
def delete_key(request: WriteRequest) -> HttpResponse:
    """Ask for confirmation, then delete the key if it still has the revision that was shown."""
    name, base = key_of(request), number_of(request.POST.get("base", ""))
    page = key_context(name)
    if request.method == "POST":
        return _delete(request, name, base, page)
    with attempt(f"Reading the key {show(name)}", **page):
        found, _ = request.reader.key(name)
    if found is None:
        return render(request, "keys/absent.html", page, status=404)
    context = {
        **page,
        "found": found,
        "is_dialog": is_dialog(request),
        "command": etcdctl_for(request.cluster).delete(name, base=found.mod_revision),
    }
    template = "keys/_delete.html" if is_dialog(request) else "keys/delete.html"
    return render(request, template, context)


def _delete(request: WriteRequest, name: bytes, base: int, page: dict[str, Any]) -> HttpResponse:
    if not base:
        return plain(request, "This form is incomplete", "The revision is missing.", 400)
    with attempt(f"Deleting the key {show(name)}", **page):
        written = remove_key(request, "delete key", name, base=base)
    if not written.is_done:
        context = {**page, "found": written.found, "base": base, "newest": written.revision}
        return render(request, "keys/delete_conflict.html", context, status=409)
    toast(request, "Deleted", name, mod=written.revision, to=base)
    return redirect("keys", request.cluster.slug)


@allow(Role.EDITOR, "POST", writes=True)
def undo_put(request: WriteRequest) -> HttpResponse:
    """Undo the last write of a key, unless the key has changed since.

    The query parameter `mod` is the expected mod_revision (0: the key was deleted), and `to` is the
    revision to restore (0: delete the key)."""
    name = key_of(request)
    mod, to = number_of(request.GET.get("mod", "")), number_of(request.GET.get("to", ""))
    page = key_context(name)
    try:
        written = _undo(request, name, mod, to)
    except Compacted:
        messages.error(request, f"{show(name)}: the earlier value has been compacted.")
        return redirect(key_url(request.cluster, name))
    except ClusterError as error:
        return cluster_error(request, error, f"Undoing the write to {show(name)}", **page)
    if not written.is_done:
        messages.error(request, f"{show(name)} has changed again, so nothing was undone.")
    else:
        messages.success(request, f"Undone: {show(name)} is back to its previous state.")
        if not to:  # the key is deleted, so show its folder
            return redirect(list_url(request.cluster, base_of(name, SEPARATOR)))
    return redirect(key_url(request.cluster, name))


def _undo(request: WriteRequest, name: bytes, mod: int, to: int) -> Written:
    if not to:
        return remove_key(request, "undo put", name, base=mod)
    old, _ = request.reader.key(name, to)
    current, newest = request.reader.key(name)
    if old is None or (current.mod_revision if current else 0) != mod:
        return Written(False, newest, current)
    assert old.value is not None, "read with its value"
    keeps_lease = current is not None and current.lease == old.lease
    lease = 0 if keeps_lease else old.lease
    return put_key(request, "undo", Put(name, old.value, lease, keeps_lease), base=mod)
