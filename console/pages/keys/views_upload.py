"""Uploads a file as the value of a key, for values that a text field can't hold."""

from __future__ import annotations

from typing import Any

from django.http import HttpResponse
from django.shortcuts import redirect, render

from console.cluster_api import ClusterError
from console.domain.byte_text import parse, show
from console.domain.roles import Role
from console.pages.keys.context import key_context
from console.pages.keys.writes import put_command, put_key, toast
from console.web.access import WriteRequest, allow
from console.web.errors import cluster_error, form_again, sentence
from console.web.key_urls import key_url, number_of
from console.web.layout import page_context
from kvserver.client.txn import Put


@allow(Role.EDITOR, "GET", "POST", writes=True)
def upload_value(request: WriteRequest) -> HttpResponse:
    """Store an uploaded file as a key's value, unless the key was changed concurrently."""
    params = request.POST if request.method == "POST" else request.GET
    page: dict[str, Any] = {
        **page_context("keys", "Upload a value"),
        "key_text": params.get("key", ""),
        "base": params.get("base", ""),
        "command": put_command(request, Put(b"KEY", b"VALUE"), 0),
    }
    if request.method != "POST":
        if page["key_text"] and not page["base"]:
            try:
                current, _ = request.reader.key(parse(page["key_text"]))
            except (ClusterError, ValueError):
                current = None  # the error is reported when the form is submitted
            page["base"] = current.mod_revision if current else 0
        return render(request, "keys/upload.html", page)
    file, errors = request.FILES.get("file"), {}
    if file is None:
        errors["file"] = "Choose a file."
    try:
        key, base = parse(page["key_text"]), number_of(page["base"] or "0")
        if not key:
            errors["key"] = "Enter a key."
    except ValueError as error:
        errors["key"] = sentence(error)
    if errors or file is None:
        return render(request, "keys/upload.html", page | {"errors": errors}, status=422)
    return _put(request, key, base, file.read(), page)


def _put(
    request: WriteRequest, key: bytes, base: int, value: bytes, page: dict[str, Any]
) -> HttpResponse:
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
        errors = {"key": f"{reason} Nothing was written."}
        return render(request, "keys/upload.html", page | {"errors": errors}, status=409)
    toast(request, "Put", key, mod=written.revision, to=base)
    return redirect(key_url(request.cluster, key))
