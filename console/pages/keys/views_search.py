"""The page that searches the names or values of the keys under a prefix.

A search scans the keys at one revision, which can take long. So each request scans only some of
them (one step), and its response has the progress and the URL of the next step. The links to other
pages of the results have that revision too, so that they number the matches in the same way."""

from __future__ import annotations

import hashlib
from contextlib import suppress
from typing import Any

from django import forms
from django.http import HttpResponse
from django.shortcuts import render
from django_htmx.http import push_url

from console.audit_log import etcdctl_for, note_read
from console.cluster_api import Denied
from console.domain.byte_text import describe_range, show
from console.domain.keys.search import Needle, SearchStep
from console.domain.keys.tree import base_of
from console.domain.keys.view_options import ViewOptions
from console.domain.paging import PAGE_KEYS
from console.domain.roles import Role
from console.monitoring.authors import changes_of
from console.pages.keys.context import view_options_context
from console.pages.keys.tree_pane import tree_url
from console.web.access import ConsoleRequest, allow
from console.web.errors import attempt, sentence
from console.web.forms import Form, KeyField
from console.web.key_search import Search, next_step_url
from console.web.key_urls import InvalidInput, number_of, query_url
from console.web.layout import page_context
from kvserver.client.key_ranges import KeyRange, prefix_range


class SearchForm(Form):
    """The input of `q` is the box above the tree, and the other inputs belong to its HTML form."""

    q = forms.CharField(required=False, strip=False)
    prefix = KeyField(label="Prefix", required=False)  # type: ignore[assignment]
    case = forms.BooleanField(
        label="Match case",
        required=False,
        widget=forms.CheckboxInput({"value": "match"}),
    )

    def __init__(self, request: ConsoleRequest) -> None:
        super().__init__(request, request.GET)
        places = {"": "Names", "values": "Values"}
        self.fields["in"] = forms.ChoiceField(label="In", required=False, choices=places)

    def clean(self) -> None:
        try:
            Needle.parse(self.data.get("q", ""), in_values=self.data.get("in") == "values")
        except InvalidInput as error:
            self.add_error("q", sentence(error))


@allow(Role.VIEWER, own_ranges=True)
def search(request: ConsoleRequest) -> HttpResponse:
    """Show one step of a search. The box above the tree requests this page as the user types."""
    is_typing = request.htmx.trigger == "search-text"
    response = _search(request, is_typing)
    if is_typing and request.path not in (request.htmx.current_url or ""):
        # Add a browser history entry, so that Back returns to the page before the search.
        push_url(response, request.get_full_path())
    return response


def _search(request: ConsoleRequest, is_typing: bool) -> HttpResponse:
    query = request.GET
    in_values = query.get("in") == "values"
    form = SearchForm(request)
    without_revision = {name: one for name, one in _search_params(request).items() if name != "rev"}
    newest_url = query_url(request.path, **without_revision)
    page: dict[str, Any] = {
        **page_context("keys", "Search keys", "Search"),
        "is_search": True,
        "search_form": form,
        "needle_text": query.get("q", ""),
        "in_values": in_values,
        "newest_url": newest_url,
    }
    if not form.is_valid():
        context = page | view_options_context(ViewOptions.from_query(query))
        return render(request, "keys/search.html", context, status=200 if is_typing else 400)
    wanted = Search.from_query(query, in_values=in_values)
    skip = number_of(query.get("skip", ""))
    prefix = wanted.prefix
    view_options = wanted.view_options
    folder = base_of(prefix, view_options.separator)
    page |= view_options_context(view_options) | {
        "prefix": prefix,
        "range": prefix_range(prefix),
        "folder": folder,
        "tree_url": tree_url(request.cluster, view_options, folder),
    }
    # Search values only after the user presses Enter, because that search is costly and audited.
    if not page["needle_text"] or (in_values and is_typing):
        return render(request, "keys/search.html", page)
    if in_values:
        _audit_value_search(request, page["range"], wanted.needle)
    operation = f"Searching the keys {show(prefix)} ({wanted.progress.scanned} scanned so far)"
    with attempt(operation, newest_url=newest_url, section=page["section"], crumbs=page["crumbs"]):
        step = wanted.step(request.reader, range(skip, skip + PAGE_KEYS))
        page["typed_prefix"] = _typed_prefix(request, wanted)
    page |= _pagination_context(request, step, skip) | {
        "step": step,
        "has_writable_key": any(match.key.key in request.writable for match in step.matches),
        "next_step_url": next_step_url(request, step),
        "changes": changes_of(request.cluster, [match.key for match in step.matches]),
        "command": etcdctl_for(request.cluster).list(
            prefix, 0, step.progress.revision, consistency=view_options.consistency
        ),
    }
    return render(request, "keys/search.html", page)


def _typed_prefix(request: ConsoleRequest, wanted: Search) -> bytes:
    """Return the search text if any key starts with it, or else b"".

    The page can then link to the list of those keys, which needs no scan. This is checked only in
    the first step of a search in all key names, and only if the text has no wildcard."""
    needle = wanted.needle
    has_parts = needle.following or needle.other_words
    if wanted.progress.scanned or wanted.prefix or needle.in_values or has_parts:
        return b""
    reader = request.reader.reading(is_serializable=wanted.view_options.is_serializable)
    with suppress(Denied):
        if reader.count(prefix_range(needle.data), wanted.view_options.revision):
            return needle.data
    return b""


def _audit_value_search(request: ConsoleRequest, keys: KeyRange, needle: Needle) -> None:
    """Add a search in values to the audit log, once for all its steps.

    The search is audited because a match reveals something about a secret, even if the value is
    masked. The search text isn't stored, because it may itself be a secret."""
    digest = hashlib.sha256(repr((request.cluster.pk, keys, needle)).encode()).hexdigest()
    if not request.GET.get("after") or request.session.get("searched") != digest:
        note_read(request, "search values", describe_range(keys))
        request.session["searched"] = digest


def _search_params(request: ConsoleRequest) -> dict[str, str]:
    """The URL parameters of the search, without its progress and its page."""
    names = ("q", "prefix", "in", "case", "sep", "rev", "read")
    return {name: request.GET[name] for name in names if request.GET.get(name)}


def _pagination_context(request: ConsoleRequest, step: SearchStep, skip: int) -> dict[str, Any]:
    """The numbers of the matches on this page, and the URLs of the pages around it."""
    params = _search_params(request) | {"pin": str(step.progress.revision)}
    match_count = step.progress.found
    pages: dict[str, Any] = {
        "first_number": skip + 1,
        "last_number": min(match_count, skip + PAGE_KEYS),
    }
    if skip:
        pages["previous_url"] = query_url(request.path, **params, skip=max(0, skip - PAGE_KEYS))
    if match_count > skip + PAGE_KEYS:
        pages["next_url"] = query_url(request.path, **params, skip=skip + PAGE_KEYS)
    return pages
