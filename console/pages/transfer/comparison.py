"""The pages of a comparison: every difference, each with a checkbox.

The form carries the selection of all pages, so a browser tab copies what it shows, whatever other
tabs do. The session keeps the last selection for the next page that is opened.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Any

from django.core.paginator import Page, Paginator
from django.http import HttpResponse
from django.shortcuts import redirect, render

from console.domain.records import Key
from console.domain.values.diff import Diff, compare_bytes
from console.domain.values.masking import labelled
from console.jobs.transfer import differences
from console.jobs.transfer.import_file import Source
from console.pages.keys.context import keys_context
from console.web.access import ConsoleRequest
from console.web.key_urls import BadAddress, list_url, page_url
from kvserver.admin.batches import Change

PAGE_DIFFERENCES = 50
DIFFED_BYTES_MAX = 64 * 1024


@dataclass(frozen=True, slots=True)
class Comparison:
    """The result of comparing `source` with the cluster at revision `base`."""

    source: Source
    base: int
    counts: dict[str, int]
    leased: list[str]

    @property
    def total(self) -> int:
        return sum(self.counts.get(kind, 0) for kind in ("create", "change", "delete"))

    @property
    def everything(self) -> int:
        """The selection of all differences."""
        return (1 << self.total) - 1

    def page(self, number: str | None) -> Page[int]:
        return Paginator(range(self.total), PAGE_DIFFERENCES).get_page(number)


def posted_selection(request: ConsoleRequest, comparison: Comparison) -> int:
    """The form's selection, updated with the checkboxes of its page. Raises `BadAddress`."""
    post = request.POST
    if "select" in post:
        return comparison.everything if post["select"] == "all" else 0
    if not re.fullmatch("[0-9a-f]+", post.get("selection", "")):
        raise BadAddress("the form doesn't say which keys are selected")
    selection, checked = int(post["selection"], 16), set(post.getlist("difference"))
    for number in comparison.page(post.get("page")):
        bit = 1 << number
        selection = selection | bit if str(number) in checked else selection & ~bit
    return selection & comparison.everything


def go_to_page(request: ConsoleRequest, source: Source, number: str = "1") -> HttpResponse:
    return redirect(page_url(request.cluster, "copy_keys", comparison=source.token, page=number))


def render_page(
    request: ConsoleRequest, comparison: Comparison, selection: int, **errors: Any
) -> HttpResponse:
    page = comparison.page(request.POST.get("page") or request.GET.get("page"))
    start = (page.number - 1) * PAGE_DIFFERENCES
    changes = differences.between(comparison.source, start, start + PAGE_DIFFERENCES)
    keys = [change.key for change in changes]
    current = request.reader.keys_at(keys, comparison.base) if keys else []
    rows = [
        {
            "number": number,
            "change": change,
            "diff": _diff(now, change),
            "is_selected": selection >> number & 1,
        }
        for number, change, now in zip(page, changes, current, strict=True)
    ]
    context = {
        **keys_context("Compare and copy"),
        "cancel_url": list_url(request.cluster, b""),
        "comparison": comparison,
        "page": page,
        "rows": rows,
        "selection": f"{selection:x}",
        "selected": selection.bit_count(),
        **errors,
    }
    return render(request, "transfer/comparison.html", context, status=422 if errors else 200)


def _diff(now: Key | None, change: Change) -> Diff:
    before, after = (now.value if now else None) or b"", change.value or b""
    if max(len(before), len(after)) > DIFFED_BYTES_MAX:
        return Diff((), 0, 0, is_too_long=True)
    return compare_bytes(before, labelled(change.key, after))
