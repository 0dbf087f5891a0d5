"""Searches the keys below a prefix at one revision, in steps that report their progress."""

from __future__ import annotations

import hashlib
import time
from functools import partial
from typing import Any

from django.http import HttpResponse
from django.shortcuts import render
from django.urls import reverse

from console.audit_log import etcdctl_for, note_read
from console.domain.byte_text import describe_range, show
from console.domain.keys.search import Needle, SearchStep, scan
from console.domain.keys.tree import base_of
from console.domain.keys.view_options import PLAIN, ViewOptions
from console.domain.roles import Role
from console.pages.keys.context import view_options_context
from console.pages.keys.tree_pane import tree_url
from console.web.access import ConsoleRequest, allow
from console.web.errors import attempt
from console.web.key_urls import BadAddress, bytes_of, list_url, number_of, query_url
from console.web.layout import page_context
from kvserver.client.key_ranges import KeyRange, prefix_range

STEP_SECONDS_MAX = 1.0


@allow(Role.VIEWER, own_ranges=True)
def search(request: ConsoleRequest) -> HttpResponse:
    query = request.GET
    page: dict[str, Any] = {
        **page_context("keys", "Search keys", "Search"),
        "prefix_text": query.get("prefix", ""),
        "needle_text": query.get("q", ""),
        "in_values": query.get("in") == "values",
        "ignores_case": bool(query.get("case")),
    }
    try:
        view_options = ViewOptions.from_query(query)
        prefix = bytes_of(page["prefix_text"])
        needle = Needle.parse(page["needle_text"], page["ignores_case"], page["in_values"])
        last_key = bytes_of(query["after"]) if query.get("after") else None
        pin, scanned_before, found_before = (
            number_of(query.get(n, "")) for n in ("pin", "scanned", "found")
        )
    except BadAddress as error:
        context = {**page, **view_options_context(PLAIN), "bad_search": str(error)}
        return render(request, "keys/search.html", context, status=400)
    keys = prefix_range(prefix)
    folder = base_of(prefix, view_options.separator)
    page |= view_options_context(view_options) | {
        "prefix": prefix,
        "range": keys,
        "found_before": found_before,
        "folder": folder,
        "tree_url": tree_url(request.cluster, view_options, folder),
    }
    if not page["needle_text"]:
        return render(request, "keys/search.html", page)
    operation = f"Searching the keys {show(prefix)} after {scanned_before} of them"
    error_context = {
        "newest_url": list_url(request.cluster, prefix, view_options=view_options.at(0)),
        **{name: page[name] for name in ("section", "crumbs")},
    }
    with attempt(operation, **error_context):
        step = _step(request, view_options, keys, needle, last_key, view_options.revision or pin)
    context = page | _context(request, view_options, step, scanned_before, found_before)
    return render(request, "keys/search.html", context)


def _step(
    request: ConsoleRequest,
    view_options: ViewOptions,
    keys: KeyRange,
    needle: Needle,
    last_key: bytes | None,
    revision: int,
) -> SearchStep:
    reader = request.reader.reading(is_serializable=view_options.is_serializable)
    if needle.in_values:
        _audit(request, keys, needle)
    deadline = time.monotonic() + STEP_SECONDS_MAX
    return scan(
        partial(reader.part, has_values=needle.in_values),
        keys,
        needle,
        last_key=last_key,
        revision=revision,
        is_out_of_time=lambda: time.monotonic() > deadline,
    )


def _audit(request: ConsoleRequest, keys: KeyRange, needle: Needle) -> None:
    """Record a search in values once for all its steps. Even a masked match says something about a
    secret. The search text isn't stored, because it may be one."""
    digest = hashlib.sha256(repr((request.cluster.pk, keys, needle)).encode()).hexdigest()
    if not request.GET.get("after") or request.session.get("searched") != digest:
        note_read(request, "search values", describe_range(keys))
        request.session["searched"] = digest


def _context(
    request: ConsoleRequest,
    view_options: ViewOptions,
    step: SearchStep,
    scanned_before: int,
    found_before: int,
) -> dict[str, Any]:
    cluster = request.cluster
    scanned, total = scanned_before + step.scanned, scanned_before + step.left
    params = {n: request.GET[n] for n in ("prefix", "q", "in", "case") if request.GET.get(n)}
    base_url = reverse("key_search", args=[cluster.slug])
    next_url = None
    if step.last_key is not None:
        pin = {} if view_options.revision else {"pin": step.revision}
        next_url = query_url(
            base_url,
            **params,
            **view_options.params(),
            **pin,
            after=show(step.last_key),
            scanned=scanned,
            found=found_before + len(step.matches),
        )
    return {
        "step": step,
        "scanned": scanned,
        "total": total,
        "found": found_before + len(step.matches),
        "is_continued": scanned_before > 0,
        "start_url": query_url(base_url, **params, **view_options.params()),
        "next_url": next_url,
        "command": etcdctl_for(cluster).list(
            bytes_of(params.get("prefix", "")),
            0,
            step.revision,
            consistency=view_options.consistency,
        ),
    }
