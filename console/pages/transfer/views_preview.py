"""The preview of every change to many keys: lists a plan, keeps its selection, applies it."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any

from django.core.paginator import Paginator
from django.http import Http404, HttpResponse
from django.shortcuts import redirect, render
from django.urls import reverse

from console.domain.byte_text import parse
from console.domain.records import Key
from console.domain.roles import Role
from console.domain.transfer.differences import BadPlan, Caution, effect
from console.domain.transfer.prefixes import neighbour
from console.domain.values.diff import Diff, compare_bytes
from console.jobs import runner, worker
from console.jobs.transfer.comparisons import Differences, differences
from console.jobs.transfer.plan import (
    BYTES_MAX,
    Expired,
    Facts,
    Filter,
    Plan,
    Row,
    create_plan,
    open_plan,
)
from console.jobs.transfer.write_job import batches_of
from console.models import Job
from console.monitoring.sampler import sampler
from console.pages.keys.context import keys_context
from console.pages.transfer.forms import SelectionForm, ViewForm
from console.web.access import ConsoleRequest, WriteRequest, allow
from console.web.confirmation import WRONG_NAME, is_confirmed
from console.web.key_urls import list_url, query_url

AT_ONCE_KEYS_MAX = 2_000
"""The number of keys that are compared within a request. A job compares more."""
PAGE_ROWS = 50
DIFFED_BYTES_MAX = 64 * 1024
EXAMPLES = 3
POLL_SECONDS = 1.0
KINDS = {"delete": "Delete", "change": "Change", "create": "Create", "move": "Move"}


class _TooMany(Exception):
    """A comparison takes too long for a request."""


def _limited(found: Differences) -> Differences:
    for count, difference in enumerate(found, 1):
        if count > AT_ONCE_KEYS_MAX:
            raise _TooMany
        yield difference


def open_preview(
    request: ConsoleRequest, facts: Facts, source: Iterable[bytes] | None = None
) -> HttpResponse:
    """Compute a plan and redirect to its preview, or to the job that computes it. `source` is the
    content of the plan's source file. Raises `BadPlan`, `KeyFileError`, `Expired`, `ClusterError`
    or `OSError`, and passes on the errors of `source`."""
    facts.connection = request.cluster.pk
    with open_plan(create_plan(request.user.pk, facts)) as plan:
        try:
            if source is not None:
                _write_source(plan, source)
            try:
                plan.fill(_limited(differences(request.reader, plan)))
            except _TooMany:
                job = _create_job(request, plan, Job.Kind.COMPARE)
                runner.launch_and_wait(job)
                return redirect("key_job", request.cluster.slug, job.pk)
        except BaseException:
            plan.discard()
            raise
        return redirect("preview", request.cluster.slug, plan.token)


def _write_source(plan: Plan, chunks: Iterable[bytes]) -> None:
    plan.source_path.touch(mode=0o600)
    with plan.source_path.open("wb") as file:
        for chunk in chunks:
            file.write(chunk)
            if file.tell() > BYTES_MAX:
                raise BadPlan(f"this is more than {BYTES_MAX >> 30} GiB: choose a longer prefix")


def _create_job(request: ConsoleRequest, plan: Plan, kind: str) -> Job:
    total = sum(plan.counts(only_selected=True).values())
    steps = [worker.stage("Keys", "keys") | {"total": total}]
    result = {"plan": plan.token, "title": plan.facts.title, "folder": plan.facts.folder}
    result["first"] = plan.facts.resumes or plan.token
    try:
        return worker.create(request, kind, steps, result=result)
    except worker.Busy:
        raise BadPlan("another large preview is being computed: try again shortly") from None


@contextmanager
def _own_plan(request: ConsoleRequest, token: str) -> Iterator[Plan]:
    """Open a plan that the account has computed for this cluster. Raises `Expired`."""
    if not token.startswith(f"{request.user.pk}-") or len(token) > 64:
        raise Http404("Only the account that has opened a preview can use it.")
    with open_plan(token) as plan:
        if plan.facts.connection != request.cluster.pk or not plan.facts.is_ready:
            raise Expired
        yield plan


def _result(request: ConsoleRequest, plan: Plan) -> HttpResponse:
    job = Job.objects.filter(lane=Job.Lane.KEYS, result__plan=plan.token).first()
    if job is None:
        raise Expired
    return redirect("key_job", request.cluster.slug, job.pk)


@allow(Role.EDITOR, "GET", "POST", writes=True)
def preview(request: WriteRequest, token: str) -> HttpResponse:
    """List a plan. POST writes the selected keys."""
    with _own_plan(request, token) as plan:
        if request.method != "POST":
            return _result(request, plan) if plan.is_applied else _render(request, plan)
        given = SelectionForm.posted(request).checked()
        plan.tick(given["listed"], given["ticked"])
        if not plan.counts(only_selected=True):
            return _render(request, plan, 422, problem="Select at least one key.")
        if not is_confirmed(request):
            return _render(request, plan, 422, confirm_error=WRONG_NAME)
        job = None
        if set(given["ticked"]) <= set(given["counted"]):
            with plan.applying(given["listed"], given["ticked"], given["others"]) as is_accepted:
                if is_accepted:
                    job = _create_job(request, plan, plan.facts.kind)
        if job:
            runner.launch_and_wait(job)
        if plan.is_applied:  # also by the first request of a double click
            return _result(request, plan)
        problem = "Nothing was changed, because the selection has changed. Check it again."
        return _render(request, plan, 409, problem=problem)


@allow(Role.EDITOR, "POST")
def select_keys(request: ConsoleRequest, token: str) -> HttpResponse:
    """Store the checkboxes of a page, and carry out one of its buttons."""
    with _own_plan(request, token) as plan:
        form = SelectionForm.posted(request)
        given = form.checked()
        plan.tick(given["listed"], given["ticked"])
        if request.htmx:  # a checkbox has changed
            context = _effect(request, plan, _view(request)[0], given["listed"])
            return render(request, "transfer/_effect.html", context)
        if given["select"]:
            plan.select(_view(request)[0], given["select"])
        if given["include"]:
            plan.include(given["include"], is_included=True)
        elif given["exclude"]:
            plan.include(given["exclude"], is_included=False)
    # A button names only what it changes. Another filter starts on the first page.
    view = request.GET.dict() | {"text": given["text"]}
    if "kind" in form.data or given["caution"]:
        view |= {"kind": given["kind"], "caution": given["caution"]}
    view["page"] = given["page"]
    path = reverse("preview", args=[request.cluster.slug, token])
    return redirect(query_url(path, **{name: value for name, value in view.items() if value}))


def _view(request: ConsoleRequest) -> tuple[Filter, int]:
    given = ViewForm(request, request.GET).checked()
    return Filter(given["text"], given["kind"], given["caution"]), given["page"] or 1


def _effect(request: ConsoleRequest, plan: Plan, shown: Filter, page: list[int]) -> dict[str, Any]:
    """The context of everything that depends on the selection. `page` has the listed rows."""
    counts = plan.counts(only_selected=True)
    selected = sum(counts.values())
    batch = next(batches_of(plan, plan.selected()), [])
    return {
        "effect": effect(counts),
        "counted": plan.ticked(page),
        "others": plan.digest(page),
        "deletes": "delete" in counts,
        "selected": selected,
        "total": sum(plan.counts().values()),
        "hidden": selected - sum(plan.counts(shown, only_selected=True).values()),
        "is_atomic": len(batch) == selected and not plan.facts.is_split,
        "cautions": [found for caution in Caution if (found := _caution(plan, caution))],
    }


def _caution(plan: Plan, caution: Caution) -> dict[str, Any] | None:
    having = Filter(caution=caution.value)
    count = sum(plan.counts(having).values())
    if not count:
        return None
    names = [row.difference.key for row in plan.listed(having, 0, PAGE_ROWS)]
    if caution is Caution.NEIGHBOUR:
        prefix = parse(plan.facts.arguments["prefix"])
        names = list(dict.fromkeys(neighbour(prefix, name) for name in names))
    return {
        "name": str(caution.name).lower(),
        "value": caution.value,
        "count": count,
        "selected": sum(plan.counts(having, only_selected=True).values()),
        "examples": names[:EXAMPLES],
        "has_more": len(names) > EXAMPLES,
    }


def _render(request: ConsoleRequest, plan: Plan, status: int = 200, **errors: str) -> HttpResponse:
    shown, number = _view(request)
    page = Paginator(range(sum(plan.counts(shown).values())), PAGE_ROWS).get_page(number)
    rows = plan.listed(shown, (page.number - 1) * PAGE_ROWS, PAGE_ROWS)
    current = request.reader.keys_at([row.difference.change.key for row in rows], 0) if rows else []
    counts = plan.counts()
    [poll] = sampler.all_within([request.cluster], POLL_SECONDS)
    context = {
        **keys_context(Job.Kind(plan.facts.kind).label),
        **_effect(request, plan, shown, [row.number for row in rows]),
        **errors,
        "plan": plan,
        "is_full": poll and poll.health.has_finding("database-full") and set(counts) - {"delete"},
        "shown": shown,
        "page": page,
        "rows": [_row(row, now) for row, now in zip(rows, current, strict=True)],
        "kinds": [(kind, label, counts[kind]) for kind, label in KINDS.items() if kind in counts],
        "cancel_url": list_url(
            request.cluster, parse(plan.facts.arguments.get("prefix", plan.facts.folder))
        ),
    }
    return render(request, "transfer/preview.html", context, status=status)


def _row(row: Row, now: Key | None) -> dict[str, Any]:
    found = row.difference
    change = row.difference.change
    before = now.value if now and now.value else b""
    after = change.value or b""
    if found.kind == "delete" or (found.origin and not now):
        diff = None
    elif max(len(before), len(after)) > DIFFED_BYTES_MAX:
        diff = Diff((), 0, 0, is_too_long=True)
    else:
        diff = compare_bytes(before, after)
    return {
        "number": row.number,
        "is_selected": row.is_selected,
        "difference": found,
        "cautions": [str(caution.name).lower() for caution in found.cautions],
        "is_stale": (now.mod_revision if now else 0) != change.base,
        "now": now,
        "diff": diff,
    }
