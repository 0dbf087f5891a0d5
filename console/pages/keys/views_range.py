"""Deletes a range of keys.

The preview shows the exact `[key, range_end)`, the number of keys and a sample at one revision. The
deletion fails if a key in the range was written after that revision.
"""

from __future__ import annotations

from typing import Any

from django.http import HttpResponse
from django.shortcuts import render

from console.audit_log import etcdctl_for, recorded
from console.domain.byte_text import describe_range
from console.domain.keys.txn import none_newer
from console.domain.roles import Role
from console.pages.keys.context import keys_context
from console.pages.keys.forms import range_of
from console.pages.keys.writes import note_result
from console.web.access import ConsoleRequest, WriteRequest, allow
from console.web.confirmation import WRONG_NAME, is_confirmed
from console.web.errors import attempt
from console.web.key_urls import list_url, number_of, page_url
from kvserver.client.key_ranges import KeyRange
from kvserver.client.txn import Delete, Txn

SAMPLE_KEYS = 20


@allow(Role.EDITOR, "GET", "POST", writes=True)
def delete_range(request: WriteRequest) -> HttpResponse:
    page = keys_context("Delete range")
    keys, fields, prefix = range_of(request)
    base = number_of(request.POST.get("base", ""))
    page |= {"range": keys, "fields": fields, "prefix": prefix}
    with attempt(f"Deleting the range {describe_range(keys)}", **page):
        if request.method == "POST" and base and request.POST.get("step") == "start":
            if is_confirmed(request):
                is_guarded = "anyway" not in request.POST
                return _delete(request, keys, base, fields, page, is_guarded=is_guarded)
            return _delete_plan(request, keys, page, confirm_error=WRONG_NAME)
        return _delete_plan(request, keys, page)


def _delete_plan(
    request: ConsoleRequest, keys: KeyRange, page: dict[str, Any], **extra: Any
) -> HttpResponse:
    # Read the values too: without them, etcd 3.7 and later omit the lease (spec/kv.md R11).
    part = request.reader.part(keys, SAMPLE_KEYS, has_values=True)
    context = {
        **page,
        "count": part.count,
        "base": part.newest,
        "sample": part.keys,
        "cancel_url": list_url(request.cluster, page["prefix"]),
        "command": etcdctl_for(request.cluster).txn(_delete_txn(keys, part.newest)),
        **extra,
    }
    status = 422 if "confirm_error" in extra else 409 if "was_conflict" in extra else 200
    return render(request, "keys/delete_range.html", context, status=status)


def _delete_txn(keys: KeyRange, base: int) -> Txn:
    return Txn((none_newer(keys, base),), (Delete(keys.start, keys.end),))


def _delete(
    request: WriteRequest,
    keys: KeyRange,
    base: int,
    fields: dict[str, str],
    page: dict[str, Any],
    *,
    is_guarded: bool,
) -> HttpResponse:
    txn = _delete_txn(keys, base) if is_guarded else Txn((), (Delete(keys.start, keys.end),))
    command = etcdctl_for(request.cluster).txn(txn)
    with recorded(
        request, "delete range", describe_range(keys), command=command, revision_before=base
    ) as row:
        result = request.writer.txn(txn)
        note_result(row, result.succeeded, result.revision)
        if result.succeeded:
            row.detail = f"{result.answers[0].count} keys deleted"
    if not result.succeeded:
        return _delete_plan(request, keys, page, was_conflict=base)
    context = {
        **page,
        "deleted": result.answers[0].count,
        "revision": result.revision,
        "undo_url": page_url(request.cluster, "rewind", **fields, to=result.revision - 1),
        "back_url": list_url(request.cluster, b""),
        "command": command,
    }
    return render(request, "keys/delete_range_done.html", context)
