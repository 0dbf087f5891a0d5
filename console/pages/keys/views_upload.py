"""A file as a value, byte for byte: for what a text field can't hold."""

from __future__ import annotations

from typing import Any

from django.http import HttpResponse
from django.shortcuts import redirect, render

from console.audit_log import etcdctl_for, recorded
from console.cluster_api import ClusterError
from console.domain.byte_text import parse, show
from console.domain.roles import Role
from console.pages.keys.views_key import key_context
from console.pages.keys.views_write import note_outcome, toast
from console.web.access import WriteRequest, allow
from console.web.errors import cluster_error, form_again
from console.web.key_urls import key_url, number_of


@allow(Role.EDITOR, "GET", "POST", writes=True)
def upload_value(request: WriteRequest) -> HttpResponse:
    """Stores the value of a new key, or of a key that still has the revision `base`."""
    given = request.POST if request.method == "POST" else request.GET
    page: dict[str, Any] = {
        "title": "Upload a value",
        "section": "keys",
        "crumbs": [("Keys", "keys"), ("Upload a value", None)],
        "key_text": given.get("key", ""),
        "base": given.get("base", ""),
        "command": etcdctl_for(request.cluster).put(
            b"KEY", b"VALUE", base=0, lease=0, keeps_lease=False
        ),
    }
    if request.method != "POST":
        if page["key_text"] and not page["base"]:
            try:
                found, _ = request.reader.key(parse(page["key_text"]))
            except (ClusterError, ValueError):
                found = None  # saving says what is wrong
            page["base"] = found.mod_revision if found else 0
        return render(request, "keys/upload.html", page)
    file, errors = request.FILES.get("file"), {}
    if file is None:
        errors["file"] = "Choose a file."
    try:
        key, base = parse(page["key_text"]), number_of(page["base"] or "0")
        if not key:
            errors["key"] = "A key has at least one byte."
    except ValueError as error:
        errors["key"] = f"{str(error).capitalize()}."
    if errors or file is None:
        return render(request, "keys/upload.html", page | {"errors": errors}, status=422)
    return _put(request, key, base, file.read(), page)


def _put(
    request: WriteRequest, key: bytes, base: int, value: bytes, page: dict[str, Any]
) -> HttpResponse:
    tool = etcdctl_for(request.cluster)
    command = tool.put(key, value, base=base, lease=0, keeps_lease=bool(base))
    try:
        with recorded(
            request, "upload value", show(key), command=command, revision_before=base or None
        ) as row:
            written = request.writer.put(
                key, value, base_mod_revision=base, lease=0, keeps_lease=bool(base)
            )
            note_outcome(row, written)
    except ClusterError as error:
        if error.code == "INVALID_ARGUMENT":  # larger than the cluster takes
            return cluster_error(request, error, f"Writing {show(key)}", **key_context(key))
        return form_again(request, "keys/upload.html", error, page)
    if not written.is_done:
        there = "It has been changed meanwhile." if base else "There is a key of this name already."
        errors = {"key": f"{there} Nothing was written."}
        return render(request, "keys/upload.html", page | {"errors": errors}, status=409)
    toast(request, "Put", key, mod=written.revision, to=base)
    return redirect(key_url(request.cluster, key))
