"""Views that rename or duplicate a key in one transaction, which fails on a concurrent change."""

from __future__ import annotations

from typing import Any

from django.contrib import messages
from django.http import HttpResponse
from django.shortcuts import redirect, render

from console.audit_log import etcdctl_for, recorded
from console.cluster_api import ClusterError
from console.domain.byte_text import show
from console.domain.records import Key
from console.domain.roles import Role
from console.pages.keys.context import key_context, lease_of, usual_options
from console.pages.keys.key_forms import CopyForm
from console.pages.keys.writes import new_lease, note_result, toast
from console.web.access import WriteRequest, allow
from console.web.errors import cluster_error, form_again, plain
from console.web.key_urls import key_of, key_url
from kvserver.client.txn import Delete, Get, Put, Txn, unchanged


@allow(Role.EDITOR, "GET", "POST", writes=True)
def rename_key(request: WriteRequest) -> HttpResponse:
    return _copy(request, is_rename=True)


@allow(Role.EDITOR, "GET", "POST", writes=True)
def duplicate_key(request: WriteRequest) -> HttpResponse:
    return _copy(request, is_rename=False)


def _copy(request: WriteRequest, *, is_rename: bool) -> HttpResponse:
    name = key_of(request)
    verb = "Rename" if is_rename else "Duplicate"
    form = CopyForm.posted(request, initial={"new": name})
    page = key_context(name, usual_options(request))
    page |= {"is_rename": is_rename, "verb": verb, "form": form}
    try:
        original, _ = request.reader.key(name)
        if original is None:
            if is_rename and form.is_valid() and request.reader.key(form.cleaned_data["new"])[0]:
                # The user may be repeating a rename whose outcome was unknown.
                text = (
                    f"Nothing was written. {show(name)} is gone, and the new name exists already."
                )
                messages.info(request, text)
                return redirect(key_url(request.cluster, form.cleaned_data["new"]))
            return render(request, "keys/absent.html", page, status=404)
        page |= {
            "found": original,
            "held": original.lease_hex if original.lease else "",
            "lease": lease_of(request, original),
        }
        if not form.is_valid():
            return render(request, "keys/copy.html", page, status=form.status)
        if not form.cleaned_data["base"]:
            return plain(request, "This form is incomplete", "Reload the page and try again.", 400)
        return _apply(request, original, form, page)
    except ClusterError as error:
        if form.is_valid() and form.add_refusal(error):
            return render(request, "keys/copy.html", page, status=422)
        if request.method == "POST" and "found" in page:
            return form_again(request, "keys/copy.html", error, page)
        return cluster_error(request, error, f"{verb} {show(name)}", **page)


def _apply(
    request: WriteRequest, original: Key, form: CopyForm, page: dict[str, Any]
) -> HttpResponse:
    data = form.cleaned_data
    new = data["new"]
    base = data["base"]
    chosen_lease = original.lease if data["choice"] == "keep" else data["lease"]
    action = "rename key" if page["is_rename"] else "duplicate key"
    with new_lease(request, data["lasts"]) as granted:
        txn = copy_txn(original, new, base, granted or chosen_lease, is_rename=page["is_rename"])
        with recorded(
            request,
            action,
            f"{show(original.key)} → {show(new)}",
            command=etcdctl_for(request.cluster).txn(txn),
            revision_before=base,
        ) as row:
            result = request.writer.txn(txn)
            note_result(row, result.succeeded, result.revision)
    if not result.succeeded:
        source, target = (
            response.keys[0] if response.keys else None for response in result.answers
        )
        if target:
            form.add_taken_name("new")
        context = page | {
            "source": source,
            "has_changed": not source or source.mod_revision != base,
        }
        return render(request, "keys/copy.html", context, status=409)
    if page["is_rename"]:
        text = f"Renamed {show(original.key)} to {show(new)} at revision {result.revision}."
        messages.success(request, text)
    else:
        toast(request, "Created", new, mod=result.revision, to=0, granted=granted)
    return redirect(key_url(request.cluster, new))


def copy_txn(source: Key, new: bytes, base: int, lease: int, *, is_rename: bool) -> Txn:
    """Return a transaction that copies or renames the key `source` to `new`. It fails if `new`
    exists or if the mod_revision of `source` is no longer `base`."""
    assert source.value is not None
    then: list[Put | Delete] = [Put(new, source.value, lease)]
    if is_rename:
        then.append(Delete(source.key))
    reads = (Get(source.key, keys_only=True), Get(new, keys_only=True))
    return Txn((unchanged(source.key, base), unchanged(new, 0)), tuple(then), reads)
