"""The key browser page, which shows a folder tree next to a paginated list of keys.

The tree and the list show the same revision. An open page updates when keys change, unless its URL
names a revision."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from django.http import HttpResponse
from django.shortcuts import redirect, render

from console.audit_log import etcdctl_for
from console.cluster_api import ClusterError, Denied, Reader
from console.cluster_api.limited_reader import LimitedReader
from console.domain.byte_text import show
from console.domain.keys.tree import base_of, natural_order
from console.domain.keys.view_options import PLAIN, SEPARATOR, ViewOptions
from console.domain.paging import EVERYTHING, PAGE_KEYS, Page
from console.domain.records import Listing
from console.domain.roles import Role
from console.domain.values.page_budget import if_small, until_spent
from console.domain.values.value_summary import Summary, summary_of
from console.models import GettingStarted
from console.monitoring.authors import changes_of
from console.monitoring.sampler import sampler
from console.pages.keys.context import keep_separator, view_options_context
from console.pages.keys.tree_pane import read_tree, tree_url
from console.web.access import ConsoleRequest, allow, write_limits
from console.web.errors import cluster_error
from console.web.key_urls import InvalidInput, bytes_of, list_url, page_of, page_url, path_parts
from console.web.layout import page_context
from console.web.view_options_form import with_view_options
from console.web.visits import is_favourite


@allow(Role.VIEWER, own_ranges=True)
@with_view_options
def keys(request: ConsoleRequest) -> HttpResponse:
    common: dict[str, Any] = {
        **page_context("keys"),
        "prefix_text": request.GET.get("prefix", ""),
        "shows": "list" if request.GET.get("show") == "list" else "tree",
    }
    try:
        view_options = ViewOptions.from_query(request.GET)
        prefix, page = page_of(request, view_options)
        start = bytes_of(request.GET.get("start", "")) or None
        until = bytes_of(request.GET.get("until", ""))
    except InvalidInput as error:
        context = common | {
            "bad_prefix": str(error),
            "shows": "list",
            "view_options": PLAIN,
            "range": EVERYTHING,
        }
        return render(request, "keys/list.html", context, status=_error_status(request, 400))
    if redirection := keep_separator(request, view_options):
        return redirection
    common |= _prefix_context(request, view_options, prefix, page)
    reader = request.reader.reading(is_serializable=view_options.is_serializable)
    try:
        if not view_options.is_serializable:
            sampler.check_quorum(request.cluster)
        if "back" in request.GET:
            before = reader.page_before(page)
            query = {"show": "list", "until": request.GET.get("after", "")}
            return redirect(
                list_url(request.cluster, prefix, before, page.revision, view_options, **query)
            )
        listing = reader.keys(page)
        if common["is_by_change"]:
            listing = _recently_changed(reader, page, listing)
        elif until:
            listing, common["summaries"] = _summarized_until(listing, until)
            page = replace(page, last_key=listing.page.last_key)
            common["is_first"] = page.is_first
        else:
            listing, common["summaries"] = _summarized(listing)
    except Denied as error:
        context = {**common, "denied": error, "shows": "list"}
        if isinstance(reader, LimitedReader):
            context["tree_url"] = tree_url(request.cluster, view_options, b"")
        return render(request, "keys/list.html", context, status=_error_status(request, 403))
    except ClusterError as error:
        operation = f"Reading a page of {PAGE_KEYS} keys"
        if page.revision:
            operation += f" at revision {page.revision}"
        error_context = {k: common[k] for k in ("section", "crumbs", "newest_url")}
        return cluster_error(request, error, operation, **error_context)
    common |= _listing_context(request, view_options, prefix, listing, page)
    common["rows"] = listing.keys
    if page.is_first and not listing.has_more and not common["is_by_change"]:
        common["rows"] = sorted(listing.keys, key=lambda key: natural_order(key.key))
    if prefix:
        common["is_favourite"] = is_favourite(request.user, request.cluster, prefix, is_prefix=True)
    if not listing.total:
        common["shows"] = "list"
        shows_checklist = GettingStarted.of(request.cluster).shows_checklist(request.role)
        common["offers_sample_data"] = shows_checklist and not request.cluster.is_production
    common |= _tree_context(request, view_options, prefix, start, listing.revision)
    return render(request, "keys/list.html", common)


def _prefix_context(
    request: ConsoleRequest, view_options: ViewOptions, prefix: bytes, page: Page
) -> dict[str, Any]:
    """Return the part of the template context that doesn't depend on the listed keys."""
    cluster = request.cluster
    prefix_params = {"prefix": show(prefix)} if prefix else {}
    context: dict[str, Any] = view_options_context(view_options) | {
        "prefix": prefix,
        "parts": path_parts(prefix, view_options.separator),
        "range": page.range,
        "is_first": page.is_first,
        "newest_url": list_url(cluster, prefix, view_options=view_options.at(0)),
        "is_by_change": request.GET.get("order") == "changed" and not page.revision,
        "search_url": page_url(cluster, "key_search", **prefix_params, **view_options.params()),
        "tree_here_url": list_url(cluster, prefix, view_options=view_options),
        "list_here_url": list_url(cluster, prefix, view_options=view_options, show="list"),
        "command": etcdctl_for(cluster).list(
            prefix, PAGE_KEYS, page.revision, consistency=view_options.consistency
        ),
    }
    context |= write_limits(request, page.range)
    if prefix and request.role >= Role.OPERATOR:
        context["access_url"] = page_url(cluster, "permissions", shape="prefix", key=show(prefix))
    return context


def _tree_context(
    request: ConsoleRequest, view_options: ViewOptions, prefix: bytes, start: bytes | None, pin: int
) -> dict[str, Any]:
    """Return the template context of the tree, which lists the folder of `prefix` from the key
    `start` on. The tree is read at the revision `pin`, unless `view_options` has a revision."""
    if view_options.is_flat or request.headers.get("X-Without-Tree"):
        return {}
    reader = request.reader.reading(is_serializable=view_options.is_serializable)
    folder = base_of(prefix, view_options.separator)
    return {"tree": read_tree(reader, view_options, folder, start=start, pin=pin)}


def _summarized(listing: Listing) -> tuple[Listing, dict[bytes, Summary]]:
    """Summarize the values, and end the listing when the page's time is used up."""
    summaries = {
        key.key: summary_of(key.value or b"", key.key, if_small)
        for key in until_spent(listing.keys)
    }
    has_more = listing.has_more or len(summaries) < len(listing.keys)
    return replace(listing, keys=listing.keys[: len(summaries)], has_more=has_more), summaries


def _summarized_until(listing: Listing, last_key: bytes) -> tuple[Listing, dict[bytes, Summary]]:
    """Like `_summarized`, for a page that must end with `last_key`. It starts later instead."""
    backwards = tuple(key for key in reversed(listing.keys) if key.key <= last_key)
    fitting, summaries = _summarized(replace(listing, keys=backwards))
    left_out = backwards[len(summaries) :]
    earlier = listing.earlier + len(left_out)
    return replace(
        listing,
        page=replace(listing.page, last_key=left_out[0].key) if left_out else listing.page,
        keys=fitting.keys[::-1],
        earlier=earlier,
        has_more=earlier + len(summaries) < listing.total,
    ), summaries


def _recently_changed(reader: Reader, page: Page, listing: Listing) -> Listing:
    """Return the listing with the most recently changed keys of the range, newest first."""
    newest = reader.changed_last(page.range, PAGE_KEYS)
    with_values = reader.keys_at([key.key for key in newest], listing.revision) if newest else []
    keys = tuple(key for key in with_values if key)
    return replace(listing, keys=keys, earlier=0, has_more=False, has_values=True)


def _error_status(request: ConsoleRequest, status: int) -> int:
    """Return the HTTP error `status`, but 200 for htmx requests. The browser then shows the error
    next to the tree."""
    return 200 if request.htmx else status


def _listing_context(
    request: ConsoleRequest, view_options: ViewOptions, prefix: bytes, listing: Listing, page: Page
) -> dict[str, Any]:
    cluster = request.cluster
    next_url = None
    if listing.next_page:
        next_url = list_url(
            cluster, prefix, listing.next_page, view_options=view_options, show="list"
        )
    back_url = list_url(cluster, prefix, page, view_options=view_options, back=1)
    return {
        "previous_url": None if page.is_first else back_url,
        "listing": listing,
        "has_writable_key": any(key.key in request.writable for key in listing.keys),
        "changes": changes_of(cluster, listing.keys),
        "folder": base_of(prefix, view_options.separator or SEPARATOR),
        "first_number": listing.earlier + 1,
        "last_number": listing.earlier + len(listing.keys),
        "next_url": next_url,
        "is_pinned": bool(page.revision),
        "live_key": None if page.revision else request.reader.parts(page.range)[0].start,
        "is_everything_empty": not listing.total and not prefix,
    }
