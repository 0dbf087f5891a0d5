"""Deletes the keys that are selected in a list, in one transaction."""

from __future__ import annotations

from typing import Any

from django.http import HttpResponse
from django.shortcuts import render
from django.urls import reverse

from console.audit_log import Outcome, etcdctl_for, recorded
from console.cluster_api import ClusterError
from console.domain.byte_text import show
from console.domain.roles import Role
from console.domain.transfer.batches import result_of
from console.pages.keys.views_range import keys_context
from console.web.access import ConsoleRequest, WriteRequest, allow
from console.web.confirmation import WRONG_NAME, is_confirmed
from console.web.errors import cluster_error, plain
from console.web.key_urls import BadAddress, bytes_of, list_url, number_of, query_url
from kvserver.client.batches import OPS_MAX, Change, txn_of
from kvserver.client.key_ranges import after


def selected_keys(request: ConsoleRequest) -> list[bytes]:
    """The keys that a form or an address names, in order. Raises BadAddress."""
    fields = request.POST if request.method == "POST" else request.GET
    keys = sorted({bytes_of(text) for text in fields.getlist("key")} - {b""})
    if not keys:
        raise BadAddress("no key is selected")
    if len(keys) > OPS_MAX:
        raise BadAddress(f"more than {OPS_MAX} keys are selected")
    return keys


@allow(Role.EDITOR, "GET", "POST", writes=True)
def delete_selected(request: WriteRequest) -> HttpResponse:
    """The plan, and with `step=start` the deletion of exactly what the plan showed."""
    page = keys_context("Delete keys")
    try:
        keys = selected_keys(request)
        bases = [number_of(text) for text in request.POST.getlist("base")]
    except BadAddress as error:
        return plain(request, "Nothing to delete", f"{error}.".capitalize(), 400)
    page["cancel_url"] = list_url(request.cluster, folder_of(keys))
    try:
        if request.POST.get("step") != "start" or len(bases) != len(keys):
            return _plan(request, keys, page)
        if not is_confirmed(request):
            return _plan(request, keys, page, confirm_error=WRONG_NAME)
        changes = [Change(key, base, None) for key, base in zip(keys, bases, strict=True)]
        return _delete(request, changes, page)
    except ClusterError as error:
        return cluster_error(request, error, f"Deleting {len(keys)} keys", **page)


def folder_of(keys: list[bytes]) -> bytes:
    """The deepest folder that holds all keys, which are sorted."""
    first, last = keys[0], keys[-1]
    same = next(
        (at for at, (a, b) in enumerate(zip(first, last, strict=False)) if a != b),
        min(len(first), len(last)),
    )
    return first[: first.rfind(b"/", 0, same) + 1]


def _plan(
    request: ConsoleRequest, keys: list[bytes], page: dict[str, Any], **more: Any
) -> HttpResponse:
    found = [key for key in request.reader.keys_at(keys, 0) if key]
    changes = [Change(key.key, key.mod_revision, None) for key in found]
    context = {
        **page,
        "found": found,
        "missing": len(keys) - len(found),
        "command": etcdctl_for(request.cluster).txn(txn_of(changes)) if found else "",
        **more,
    }
    status = 422 if "confirm_error" in more else 409 if "conflicts" in more else 200
    return render(request, "keys/delete_selected.html", context, status=status)


def _delete(request: WriteRequest, changes: list[Change], page: dict[str, Any]) -> HttpResponse:
    txn = txn_of(changes)
    command = etcdctl_for(request.cluster).txn(txn)
    keys = [change.key for change in changes]
    text = ", ".join(show(key) for key in keys)
    with recorded(request, "delete keys", text, command=command) as row:
        result = request.writer.txn(txn)
        row.outcome = Outcome.DONE if result.succeeded else Outcome.CONFLICT
        row.revision_after = result.revision
    if not result.succeeded:
        conflicts = result_of(1, changes, result).conflicts
        return _plan(request, keys, page, conflicts=conflicts)
    undo = {"start": show(keys[0]), "end": show(after(keys[-1])), "to": result.revision - 1}
    context = {
        **page,
        "deleted": len(keys),
        "revision": result.revision,
        "undo_url": query_url(reverse("rewind", args=[request.cluster.slug]), **undo),
        "back_url": page["cancel_url"],
        "command": command,
    }
    return render(request, "keys/delete_range_done.html", context)
