"""Template data that the pages about keys share."""

from __future__ import annotations

from typing import Any

from django.http import HttpResponse
from django.shortcuts import redirect

from console.cluster_api import ClusterError
from console.domain.byte_text import show
from console.domain.keys.tree import base_of
from console.domain.keys.view_options import PLAIN, ViewOptions
from console.domain.records import Key, LeaseTime
from console.domain.values.decoders import copyable_text
from console.pages.keys.tree_pane import tree_url
from console.web.access import ConsoleRequest
from console.web.key_urls import path_parts, query_url
from console.web.layout import page_context


def view_options_context(view_options: ViewOptions) -> dict[str, Any]:
    """Data for the bar with the display options. `past` is the shown revision; 0 is the latest."""
    return {"view_options": view_options, "past": view_options.revision}


def usual_options(request: ConsoleRequest) -> ViewOptions:
    """Return the default view options, with the folder separator that the user chose last."""
    return ViewOptions.from_query({"sep": request.session.get(f"sep:{request.cluster.pk}", "")})


def keep_separator(request: ConsoleRequest, view_options: ViewOptions) -> HttpResponse | None:
    """Remember the user's folder separator from one page to the next.

    If the URL has a separator, save it in the session. Otherwise, if the saved separator isn't the
    default, return a redirect that adds it to the URL. That way, an open page isn't affected by a
    later choice in another browser tab."""
    usual = usual_options(request)
    if request.htmx or usual.separator == view_options.separator:
        return None
    if "sep" in request.GET:
        request.session[f"sep:{request.cluster.pk}"] = view_options.separator_text
        return None
    return redirect(query_url(request.path, **request.GET.dict() | usual.params()))


def keys_context(title: str, *crumbs: str) -> dict[str, Any]:
    return page_context("keys", title, *crumbs) | view_options_context(PLAIN)


def key_context(name: bytes, view_options: ViewOptions = PLAIN) -> dict[str, Any]:
    """Return the template context that all pages about this key share."""
    return view_options_context(view_options) | {
        **page_context("keys", show(name)),
        "key": name,
        "key_text": copyable_text(name),
        "parts": path_parts(name, view_options.separator),
        "folder": base_of(name, view_options.separator),
    }


def key_tab_context(request: ConsoleRequest, name: bytes, tab: str) -> dict[str, Any]:
    """Return the template context for one tab of a key's page, such as its history."""
    options = usual_options(request)
    page = key_context(name, options)
    return page | {"tab": tab, "tree_url": tree_url(request.cluster, options, page["folder"], name)}


def lease_of(request: ConsoleRequest, key: Key) -> LeaseTime | None:
    """Return the TTL of the key's lease, or None if there is no lease or the request fails."""
    if not key.lease:
        return None
    try:
        return request.reader.lease_time(key.lease)
    except ClusterError:
        return None
