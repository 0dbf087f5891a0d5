"""Uploads a file as the value of a key, for values that a text field can't hold."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from django.http import HttpResponse
from django.shortcuts import redirect, render

from console.cluster_api import ClusterError
from console.domain.byte_text import parse, show
from console.domain.roles import Role
from console.pages.keys.context import key_context
from console.pages.keys.key_forms import UploadForm
from console.pages.keys.writes import put_key, toast, value_problem
from console.web.access import WriteRequest, allow
from console.web.errors import cluster_error, form_again
from console.web.key_urls import key_url
from console.web.layout import page_context
from kvserver.admin.values.value_check import is_text
from kvserver.client.txn import Put


@allow(Role.EDITOR, "GET", "POST", writes=True)
def upload_value(request: WriteRequest) -> HttpResponse:
    """Store an uploaded file as a key's value, unless the key was changed concurrently."""
    form = UploadForm.posted(request, initial={"key": request.GET.get("key", "")})
    if not form.is_bound and form.initial["key"]:
        with suppress(ClusterError, ValueError):  # reported when the form is submitted
            current, _ = request.reader.key(parse(form.initial["key"]))
            form.initial["base"] = current.mod_revision if current else None
    page = page_context("keys", "Upload a value") | {
        "form": form,
        "replaces": bool(form["base"].value()),
    }
    if not form.is_valid():
        return render(request, "keys/upload.html", page, status=form.status)
    data = form.cleaned_data
    value = data["file"].read()
    if is_text(value) and not data["anyway"]:
        try:
            current = request.reader.key(data["key"])[0] if data["base"] else None
        except ClusterError as error:
            return form_again(request, "keys/upload.html", error, page)
        if problem := value_problem(data["key"], current, value.decode()):
            return render(request, "keys/upload.html", page | {"problem": problem}, status=422)
    return _put(request, data["key"], data["base"], value, page)


def _put(
    request: WriteRequest, key: bytes, base: int, value: bytes, page: dict[str, Any]
) -> HttpResponse:
    """Write `value` if the key still has the mod_revision `base`, which the user saw. If `base` is
    0, the key must not exist. An existing key keeps its lease."""
    try:
        written = put_key(request, "upload value", Put(key, value, 0, bool(base)), base=base)
    except ClusterError as error:
        if error.code == "INVALID_ARGUMENT":  # over the cluster's request size limit
            return cluster_error(request, error, f"Writing {show(key)}", **key_context(key))
        return form_again(request, "keys/upload.html", error, page)
    if not written.is_done:
        reason = (
            "The key has changed since you opened this page."
            if base
            else "A key with this name already exists."
        )
        page["form"].add_error("key", f"{reason} Nothing was written.")
        return render(request, "keys/upload.html", page, status=409)
    toast(request, "Saved" if base else "Created", key, mod=written.revision, to=base)
    return redirect(key_url(request.cluster, key))
