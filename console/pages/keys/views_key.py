"""Views that show one key at the newest or an older revision, and download its value."""

from __future__ import annotations

from typing import Any

from django.http import HttpResponse
from django.shortcuts import redirect, render
from django.utils import timezone

from console.audit_log import etcdctl_for, note_read
from console.domain.byte_text import show
from console.domain.keys.tree import base_of
from console.domain.keys.view_options import ViewOptions
from console.domain.records import Key
from console.domain.roles import Role
from console.domain.values.decoders import (
    SHOWN_BYTES_MAX,
    Decoded,
    Decoder,
    copyable_text,
    editable_text,
    fitting,
    why_not_editable,
)
from console.domain.values.page_budget import within_budget
from console.models import VisitedKey
from console.monitoring.authors import changes_of
from console.monitoring.sampler import sampler
from console.pages.keys.context import keep_separator, key_context, lease_of
from console.pages.keys.tree_pane import tree_url
from console.web.access import ConsoleRequest, allow, write_limits
from console.web.errors import attempt, plain
from console.web.file_download import as_download, file_name
from console.web.key_urls import key_of, key_url, list_url
from console.web.long_work import without_limit
from console.web.redirects import referring_path
from console.web.view_options_form import with_view_options
from console.web.visits import FAVOURITES_MAX, can_store, is_favourite, remember
from kvserver.client.key_ranges import one_key


@allow(Role.VIEWER, own_ranges=True)
@with_view_options
def key(request: ConsoleRequest) -> HttpResponse:
    name = key_of(request)
    view_options = ViewOptions.from_query(request.GET)
    if redirection := keep_separator(request, view_options):
        return redirection
    page = key_context(name, view_options)
    reader = request.reader.reading(is_serializable=view_options.is_serializable)
    error_context = {**page, "newest_url": key_url(request.cluster, name)}
    with attempt(f"Reading the key {show(name)}", **error_context):
        if not view_options.is_serializable:
            sampler.check_quorum(request.cluster)
        stored, newest = reader.key(name, view_options.revision)
    if request.htmx.target == "peek":  # the preview of a value in the key browser
        value = _value_context(request, stored) if stored else {}
        return render(request, "keys/_peek.html", page | value)
    page |= {
        "revision": view_options.revision,
        "newest": newest,
        "newest_url": key_url(request.cluster, name, **view_options.at(0).params()),
        "tree_url": tree_url(
            request.cluster, view_options, base_of(name, view_options.separator), name
        ),
        "command": etcdctl_for(request.cluster).get(
            name, view_options.revision, consistency=view_options.consistency
        ),
    }
    page |= write_limits(request, one_key(name))
    page["is_favourite"] = is_favourite(request.user, request.cluster, name, is_prefix=False)
    is_automatic_refresh = bool(request.headers.get("X-Refresh"))
    if stored is None:
        status = 200 if is_automatic_refresh else 404
        return render(request, "keys/absent.html", page, status=status)
    if not is_automatic_refresh:
        remember(request.user, request.cluster, name)
    return render(request, "keys/key.html", {**page, **_value_context(request, stored)})


def _value_context(request: ConsoleRequest, stored: Key) -> dict[str, Any]:
    """Return the template context of a value. It lacks `decoded` if the page's budget doesn't
    suffice. The page then links to itself with the URL parameter `whole`."""
    assert stored.value is not None
    run = without_limit if request.GET.get("whole") else within_budget
    shown = run(_decoded_context, stored.value, request.GET.get("as", ""))
    editable = editable_text(stored.value) is not None
    return (shown or {}) | {
        "found": stored,
        "changes": changes_of(request.cluster, [stored]),
        "lease": lease_of(request, stored),
        "whole": request.GET.get("whole"),
        "why_not_editable": None if editable else why_not_editable(stored.value),
    }


def _decoded_context(value: bytes, decoder_name: str) -> dict[str, Any]:
    decoders = fitting(value)
    chosen = _decoder_named(decoders, decoder_name)
    decoded = chosen.decode(value)
    context = {"decoders": decoders, "decoder": chosen, "decoded": decoded}
    return _texts_to_copy(value, decoded) | context


def _texts_to_copy(value: bytes, decoded: Decoded) -> dict[str, Any]:
    """Return what the Copy buttons give: the stored value if it is text, and the decoded value if
    that differs. Neither includes a masked secret."""
    if decoded.is_masked:
        return {}
    stored_text = copyable_text(value) if len(value) <= SHOWN_BYTES_MAX else None
    is_other_text = not decoded.is_cut and decoded.unescaped != stored_text
    return {
        "stored_text": stored_text,
        "decoded_text": decoded.unescaped if is_other_text else None,
    }


def _decoder_named(decoders: list[Decoder], name: str) -> Decoder:
    return next((decoder for decoder in decoders if decoder.name == name), decoders[0])


@allow(Role.VIEWER)
def raw(request: ConsoleRequest) -> HttpResponse:
    """Send a key's value as a download. It is untrusted data, so it is never shown inline."""
    name = key_of(request)
    view_options = ViewOptions.from_query(request.GET)
    reader = request.reader.reading(is_serializable=view_options.is_serializable)
    stored, _ = reader.key(name, view_options.revision)
    if stored is None:
        return plain(request, "Key not found", show(name), 404)
    note_read(request, "download value", show(name), f"revision {stored.mod_revision}")
    response = HttpResponse(stored.value, content_type="application/octet-stream")
    return as_download(response, file_name(name))


@allow(Role.VIEWER, "POST")
def favourite(request: ConsoleRequest) -> HttpResponse:
    """Add the key or prefix to the account's favourites, or remove it if it is one already."""
    name = key_of(request)
    is_prefix = request.GET.get("is") == "prefix"
    favourites = VisitedKey.objects.filter(
        account=request.user, cluster=request.cluster, is_favourite=True
    )
    removed_count, _ = favourites.filter(key=show(name), is_prefix=is_prefix).delete()
    if not removed_count:
        if not can_store(name):
            return plain(request, "This key is too long to be a favorite", "", 400)
        if favourites.count() >= FAVOURITES_MAX:
            message = f"You can have up to {FAVOURITES_MAX} favorites. Remove one first."
            return plain(request, "Too many favorites", message, 409)
        VisitedKey.objects.update_or_create(
            defaults={"at": timezone.now(), "is_favourite": True},
            account=request.user,
            cluster=request.cluster,
            key=show(name),
            is_prefix=is_prefix,
        )
    own_url = list_url(request.cluster, name) if is_prefix else key_url(request.cluster, name)
    return redirect(referring_path(request) or own_url)
