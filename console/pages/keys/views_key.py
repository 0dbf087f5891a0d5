"""One key: its value at the newest or an older revision, and a download of the value."""

from __future__ import annotations

from typing import Any

from django.http import HttpResponse
from django.shortcuts import render

from console.audit_log import etcdctl_for, note
from console.cluster_api import ClusterError, Key, LeaseTime
from console.cluster_api.own_access import write_limits
from console.cluster_api.rules import rules_for
from console.domain.byte_text import show
from console.domain.keys.tree import base_of
from console.domain.keys.view_options import PLAIN, ViewOptions
from console.domain.roles import Role
from console.domain.users.spans import span_of
from console.domain.values.decoders import (
    SECRET_VALUES,
    Decoder,
    editable_text,
    fitting,
    why_not_editable,
)
from console.monitoring.authors import changes_of
from console.monitoring.sampler import sampler
from console.pages.keys.views_list import view_options_context
from console.pages.keys.views_tree import tree_url
from console.web.access import ConsoleRequest, allow
from console.web.errors import cluster_error, plain
from console.web.key_urls import BadAddress, key_of, key_url, path_parts
from console.web.visits import is_favourite, remember


@allow(Role.VIEWER)
def key(request: ConsoleRequest) -> HttpResponse:
    try:
        name, view_options = key_of(request), ViewOptions.from_query(request.GET)
    except BadAddress as error:
        return plain(request, "This address names no key", str(error), 400)
    page = key_context(name, view_options)
    reader = request.reader.reading(is_serializable=view_options.is_serializable)
    try:
        if not view_options.is_serializable:
            sampler.check_quorum(request.cluster)
        found, newest = reader.key(name, view_options.revision)
    except ClusterError as error:
        more = {**page, "newest_url": key_url(request.cluster, name)}
        return cluster_error(request, error, f"Reading the key {show(name)}", **more)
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
    if request.role >= Role.EDITOR and not request.cluster.is_read_only:
        page |= write_limits(request.reader, span_of(name, b""))
    if found is None:
        return render(request, "keys/absent.html", page, status=404)
    page["rules"] = [] if view_options.revision else rules_for(reader, name)
    remember(request.user, request.cluster, name)
    page["is_favourite"] = is_favourite(request.user, request.cluster, name, is_prefix=False)
    return render(request, "keys/key.html", {**page, **_value_context(request, found)})


def key_context(name: bytes, view_options: ViewOptions = PLAIN) -> dict[str, Any]:
    """The common content of all pages about this key."""
    return view_options_context(view_options) | {
        "title": show(name),
        "section": "keys",
        "crumbs": [("Keys", "keys"), (show(name), None)],
        "key": name,
        "parts": path_parts(name, view_options.separator),
        "folder": base_of(name, view_options.separator),
    }


def _value_context(request: ConsoleRequest, found: Key) -> dict[str, Any]:
    assert found.value is not None
    decoders = fitting(found.value)
    chosen = _chosen(decoders, request.GET.get("as", ""))
    if chosen.name == SECRET_VALUES:
        note(request, "show secret values", show(found.key), cluster=request.cluster)
    editable = editable_text(found.value) is not None
    return {
        "found": found,
        "changes": changes_of(request.cluster, [found.mod_revision]),
        "lease": lease_of(request, found),
        "decoders": decoders,
        "decoder": chosen,
        "decoded": chosen.decode(found.value),
        "why_not_editable": None if editable else why_not_editable(found.value),
    }


def _chosen(decoders: list[Decoder], name: str) -> Decoder:
    return next((decoder for decoder in decoders if decoder.name == name), decoders[0])


def lease_of(request: ConsoleRequest, found: Key) -> LeaseTime | None:
    """The lease's time to live, when it has one and it may be asked for."""
    if not found.lease:
        return None
    try:
        return request.reader.lease_time(found.lease)
    except ClusterError:
        return None


@allow(Role.VIEWER)
def raw(request: ConsoleRequest) -> HttpResponse:
    """The value's bytes as a download: hostile until proven otherwise, so never shown inline."""
    try:
        name, view_options = key_of(request), ViewOptions.from_query(request.GET)
    except BadAddress as error:
        return plain(request, "This address names no key", str(error), 400)
    reader = request.reader.reading(is_serializable=view_options.is_serializable)
    found, _ = reader.key(name, view_options.revision)
    if found is None:
        return plain(request, "There is no such key", show(name), 404)
    response = HttpResponse(found.value, content_type="application/octet-stream")
    response["Content-Disposition"] = f'attachment; filename="{file_name(name)}"'
    response["Content-Security-Policy"] = "default-src 'none'; sandbox"
    return response


def file_name(key: bytes) -> str:
    """A safe file name made of the last part of the key."""
    last = key.rstrip(b"/").rsplit(b"/", 1)[-1]
    text = "".join(chr(b) if (chr(b).isalnum() and b < 128) or b in b"._-" else "_" for b in last)
    return text.strip("._")[:80] or "value"
