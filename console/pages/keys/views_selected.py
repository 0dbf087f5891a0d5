"""Deletes the keys that are selected in a list, in one transaction."""

from __future__ import annotations

from typing import Any

from django.http import HttpResponse
from django.shortcuts import render

from console.audit_log import etcdctl_for, recorded
from console.domain.byte_text import show
from console.domain.roles import Role
from console.domain.transfer.batches import result_of
from console.pages.keys.context import keys_context
from console.pages.keys.forms import selected_keys
from console.pages.keys.writes import note_result
from console.web.access import ConsoleRequest, WriteRequest, allow
from console.web.confirmation import WRONG_NAME, is_confirmed
from console.web.errors import attempt, plain, sentence
from console.web.key_urls import BadAddress, list_url, number_of, page_url
from kvserver.admin.batches import Change, txn_of
from kvserver.client.key_ranges import after


@allow(Role.EDITOR, "GET", "POST", writes=True)
def delete_selected(request: WriteRequest) -> HttpResponse:
    """Preview the deletion of the selected keys. With `step=start`, delete them if they haven't
    changed since the preview."""
    page = keys_context("Delete keys")
    try:
        keys = selected_keys(request)
        bases = [number_of(text) for text in request.POST.getlist("base")]
    except BadAddress as error:
        return plain(request, "Nothing to delete", sentence(error), 400)
    page["cancel_url"] = list_url(request.cluster, folder_of(keys))
    with attempt(f"Deleting {len(keys)} keys", **page):
        if request.POST.get("step") != "start" or len(bases) != len(keys):
            return _render_preview(request, keys, page)
        if not is_confirmed(request):
            return _render_preview(request, keys, page, confirm_error=WRONG_NAME)
        changes = [Change(key, base, None) for key, base in zip(keys, bases, strict=True)]
        return _delete(request, changes, page)


def folder_of(keys: list[bytes]) -> bytes:
    """Return the deepest folder that contains all `keys`, which must be sorted."""
    first, last = keys[0], keys[-1]
    common_length = next(
        (at for at, (a, b) in enumerate(zip(first, last, strict=False)) if a != b),
        min(len(first), len(last)),
    )
    return first[: first.rfind(b"/", 0, common_length) + 1]


def _render_preview(
    request: ConsoleRequest, keys: list[bytes], page: dict[str, Any], **extra: Any
) -> HttpResponse:
    existing = [key for key in request.reader.keys_at(keys, 0) if key]
    changes = [Change(key.key, key.mod_revision, None) for key in existing]
    context = {
        **page,
        "found": existing,
        "missing": len(keys) - len(existing),
        "command": etcdctl_for(request.cluster).txn(txn_of(changes)) if existing else "",
        **extra,
    }
    status = 422 if "confirm_error" in extra else 409 if "conflicts" in extra else 200
    return render(request, "keys/delete_selected.html", context, status=status)


def _delete(request: WriteRequest, changes: list[Change], page: dict[str, Any]) -> HttpResponse:
    txn = txn_of(changes)
    command = etcdctl_for(request.cluster).txn(txn)
    keys = [change.key for change in changes]
    text = ", ".join(show(key) for key in keys)
    with recorded(request, "delete keys", text, command=command) as row:
        result = request.writer.txn(txn)
        note_result(row, result.succeeded, result.revision)
    if not result.succeeded:
        conflicts = result_of(1, changes, result).conflicts
        return _render_preview(request, keys, page, conflicts=conflicts)
    undo = {"start": show(keys[0]), "end": show(after(keys[-1])), "revert": result.revision}
    context = {
        **page,
        "deleted": len(keys),
        "revision": result.revision,
        "undo_url": page_url(request.cluster, "rewind", **undo),
        "back_url": page["cancel_url"],
        "command": command,
    }
    return render(request, "keys/delete_range_done.html", context)
