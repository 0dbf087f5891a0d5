"""Views that preview a compaction (the space freed and the history lost) and then run it."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from django.contrib import messages
from django.http import HttpResponse
from django.shortcuts import redirect, render

from console.audit_log import etcdctl_for, recorded
from console.cluster_api import maintenance
from console.domain.history.versions import window
from console.domain.maintenance.plan import proposed_revision
from console.domain.maintenance.prefixes import largest
from console.domain.maintenance.reclaim import Freed, Reclaim, suggestions
from console.domain.paging import EVERYTHING
from console.domain.records import History
from console.domain.roles import Role
from console.monitoring.past_samples import revisions_before
from console.monitoring.sampler import sampler
from console.web.access import ConsoleRequest, WriteRequest, allow
from console.web.confirmation import WRONG_NAME, is_confirmed
from console.web.errors import attempt
from console.web.key_urls import page_url
from console.web.layout import page_context

PREVIEW_SECONDS = 3.0
LONG_PREVIEW_SECONDS = 30.0
GROUPS_SHOWN = 12
LOST_SHOWN = 12


@dataclass(frozen=True, slots=True)
class Preview:
    """An estimate of what a compaction would free, from replaying the history."""

    reclaim: Reclaim
    covered: History

    @property
    def share_percent(self) -> int:
        """Return how complete the compaction estimate is: the percentage of revisions that were
        read."""
        span = self.covered.until - self.covered.first + 1
        return 100 * max(0, self.covered.read_to - self.covered.first + 1) // max(1, span)

    @property
    def groups(self) -> list[tuple[bytes, Freed]]:
        return largest(self.reclaim.groups, lambda freed: freed.size_bytes, GROUPS_SHOWN)

    @property
    def groups_left_out(self) -> int:
        return max(0, len(self.reclaim.groups) - GROUPS_SHOWN)

    @property
    def lost(self) -> list[Any]:
        return self.reclaim.lost(LOST_SHOWN)


@allow(Role.OPERATOR, "GET", "POST", writes=True)
def compact(request: WriteRequest) -> HttpResponse:
    """Preview a compaction at `revision`, or run it on POST.

    Without `revision`, the page proposes one. `physical` requests a physical compaction, and
    `preview=long` gives the preview more time.
    """
    params = request.POST if request.method == "POST" else request.GET
    with attempt("Reading the retained revisions", **page_context("maintenance", "Compact")):
        sampler.check_leader(request.cluster)
        newest, compacted = request.reader.retained(EVERYTHING)
    text = params.get("revision", "")
    errors: dict[str, str] = {}
    revision = _revision(text, newest, compacted, errors)
    is_physical = "physical" in params
    if request.method == "POST":
        if not is_confirmed(request):
            errors["confirm"] = WRONG_NAME
        if params.get("step") == "start" and not errors and text:
            return _compact(request, revision, compacted, is_physical)
        errors.setdefault("step", "Nothing was compacted.")
    return _render_plan(request, newest, compacted, revision, text, is_physical, errors)


def _revision(text: str, newest: int, compacted: int, errors: dict[str, str]) -> int:
    """Parse the revision to compact at, or propose one if `text` is empty. Return 0 if `text` is
    invalid or there is nothing to compact."""
    if not text:
        return proposed_revision(newest, compacted) if newest > max(compacted, 1) else 0
    is_number = text.isascii() and text.isdigit() and len(text) < 19
    if is_number and compacted < int(text) <= newest:
        return int(text)
    is_fully_compacted = newest <= compacted
    errors["revision"] = (
        "The history is already compacted up to the latest revision."
        if is_fully_compacted
        else f"Enter a revision from {compacted + 1} to {newest}."
    )
    return 0


def _render_plan(
    request: ConsoleRequest,
    newest: int,
    compacted: int,
    revision: int,
    text: str,
    is_physical: bool,
    errors: dict[str, str],
) -> HttpResponse:
    preview = None
    if revision:
        operation = f"Reading the history up to revision {revision}"
        with attempt(operation, **page_context("maintenance", "Compact")):
            preview = _preview(request, compacted, revision)
    context = page_context("maintenance", "Compact") | {
        "newest": newest,
        "compacted": compacted,
        "window": window(compacted, newest, (revision,) if revision else ()),
        "revision": revision,
        "revision_text": text or revision or "",
        "history_lost": revision - compacted,
        "kept": newest - revision,
        "is_physical": is_physical,
        "preview": preview,
        "suggestions": [
            (suggestion, _page_url(request, suggestion.revision, is_physical))
            for suggestion in suggestions(newest, compacted, revisions_before(request.cluster))
        ],
        "longer_url": _page_url(request, revision, is_physical, preview="long"),
        "is_long": request.GET.get("preview") == "long",
        "errors": errors,
        "confirm_error": errors.get("confirm", ""),
        "command": _command(request, revision, is_physical) if revision else "",
    }
    return render(request, "maintenance/compact.html", context, status=422 if errors else 200)


def _preview(request: ConsoleRequest, compacted: int, revision: int) -> Preview:
    seconds = LONG_PREVIEW_SECONDS if request.GET.get("preview") == "long" else PREVIEW_SECONDS
    scan = request.reader.scan(EVERYTHING, start=compacted + 1, until=revision, seconds=seconds)
    reclaim = Reclaim()
    reclaim.feed(scan)
    return Preview(reclaim, scan.covered())


def _page_url(request: ConsoleRequest, revision: int, is_physical: bool, **more: str) -> str:
    flags = {"physical": "on"} if is_physical else {}
    return page_url(request.cluster, "compact", revision=revision, **flags, **more)


def _command(request: ConsoleRequest, revision: int, is_physical: bool) -> str:
    return etcdctl_for(request.cluster).line("compaction", str(revision), physical=is_physical)


def _compact(
    request: WriteRequest, revision: int, compacted: int, is_physical: bool
) -> HttpResponse:
    command = _command(request, revision, is_physical)
    target = f"revision {revision}"
    with (
        attempt(f"Compacting at {revision}", **page_context("maintenance", "Compact")),
        recorded(
            request, "compact", target, command=command, revision_before=compacted or None
        ) as row,
    ):
        maintenance.compact(request.writer, revision, is_physical=is_physical)
        row.revision_after = revision
    messages.success(
        request,
        f"Compacted at revision {revision}. Files shrink when members are defragmented.",
    )
    return redirect("maintenance", request.cluster.slug)
