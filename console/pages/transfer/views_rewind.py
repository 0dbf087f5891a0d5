"""Restores all keys of a range to an earlier revision, with a plan, a review and an undo.

A small range is compared at once, a large one by a job whose page leads to the plan. A job writes
the changes in both cases (write_job.py).
"""

from __future__ import annotations

from typing import Any

from django.http import Http404, HttpResponse
from django.shortcuts import redirect, render

from console.cluster_api import ClusterError, Reader
from console.commands.command import Command
from console.domain.records import Key
from console.domain.roles import Role
from console.domain.transfer.plan import Plan
from console.domain.transfer.rewind import Rewind
from console.domain.values.diff import compare_bytes
from console.jobs.transfer.write_batch import command_of
from console.jobs.transfer.write_job import kept_plan, rewind_plan, stages
from console.jobs.worker import Busy
from console.models import Job
from console.pages.keys.context import keys_context
from console.pages.keys.forms import range_of
from console.pages.transfer.jobs import begin, busy, planned
from console.web.access import ConsoleRequest, WriteRequest, allow
from console.web.confirmation import WRONG_NAME, is_confirmed
from console.web.errors import cluster_error, plain
from console.web.key_urls import BadAddress, list_url, number_of
from kvserver.client.batches import OPS_MAX, Change

DETAILS_SHOWN = 5
"""Number of keys in the sample whose changes are shown in detail."""
AT_ONCE_KEYS_MAX = 5_000
"""A page that compares more could take seconds: a job does it."""
KEYS_MAX = 1_000_000
"""Maximum number of keys that are compared at each of the two revisions; for more, a narrower
prefix is needed."""

Both = list[Key | None]


@allow(Role.EDITOR, "GET", "POST", writes=True)
def rewind(request: WriteRequest) -> HttpResponse:
    """`to`: the revision. `plan`: the job that compared with it."""
    page = keys_context("Rewind")
    keys, fields, prefix = range_of(request)
    to = number_of(request.POST.get("to") or request.GET.get("to", ""))
    base = number_of(request.POST.get("base", ""))
    page |= {"range": keys, "fields": fields, "prefix": prefix, "to": to}
    page["cancel_url"] = list_url(request.cluster, prefix)
    if not to:
        return render(request, "transfer/rewind.html", page)
    try:
        return _rewind(request, Rewind(keys, to), base, page)
    except Busy:
        return busy(request)
    except ClusterError as error:
        more = {**page, "newest_url": page["cancel_url"]}
        return cluster_error(request, error, f"Comparing with revision {to}", **more)


def _rewind(
    request: ConsoleRequest, wanted: Rewind, base: int, page: dict[str, Any]
) -> HttpResponse:
    step = request.POST.get("step") if request.method == "POST" else ""
    if step == "start" and base and is_confirmed(request):
        return _start(request, wanted, base, page)
    more = {"confirm_error": WRONG_NAME} if step == "start" and base else {}
    if request.GET.get("plan") or request.POST.get("plan"):
        job = _compared_before(request, wanted)
        plan = kept_plan(job)
        return _show(request, wanted, plan, page, planned_by=job.pk, **more)
    key_count = _key_count(request.reader, wanted)
    if key_count > KEYS_MAX:
        text = f"There are more than {KEYS_MAX} keys in it. Choose a longer prefix."
        return plain(request, "This range is too large for one rewind", text, 422)
    if key_count > AT_ONCE_KEYS_MAX:
        if step == "compare":
            return _compare_by_job(request, wanted, key_count, page)
        return render(request, "transfer/rewind.html", page | {"key_count": key_count})
    base = request.reader.newest_revision(wanted.keys)
    *_, (_, plan) = rewind_plan(request.reader, wanted, base)
    return _show(request, wanted, plan, page, **more)


def _key_count(reader: Reader, wanted: Rewind) -> int:
    return max(reader.count(wanted.keys), reader.count(wanted.keys, wanted.to))


def _compare_by_job(
    request: ConsoleRequest, wanted: Rewind, key_count: int, page: dict[str, Any]
) -> HttpResponse:
    about = {"rewind": wanted.to_json(), "fields": page["fields"]}
    job = begin(request, Job.Kind.COMPARE, about, stages("Keys compared", key_count))
    return redirect("key_job", request.cluster.slug, job.pk)


def _compared_before(request: ConsoleRequest, wanted: Rewind) -> Job:
    job = planned(request, request.GET.get("plan") or request.POST.get("plan", ""))
    if job is None or job.result.get("rewind") != wanted.to_json():
        raise Http404("There is no such plan for this range.")
    return job


def _show(
    request: ConsoleRequest, wanted: Rewind, plan: Plan, page: dict[str, Any], **more: Any
) -> HttpResponse:
    detailed = [one.key for one in plan.sample[:DETAILS_SHOWN]]
    held = _held(request.reader, detailed, plan.base, wanted.to)
    diffs = {
        key: compare_bytes(*(one.value if one else None for one in held[key])) for key in detailed
    }
    context = {
        **page,
        "plan": plan,
        "sample": [(one, diffs.get(one.key)) for one in plan.sample],
        "leases": request.POST.get("leases", ""),
        "command": _command(request, plan, held),
        **more,
    }
    status = 422 if "confirm_error" in more else 200
    return render(request, "transfer/rewind.html", context, status=status)


def _held(reader: Reader, keys: list[bytes], base: int, to: int) -> dict[bytes, Both]:
    """The current and the earlier value of each key."""
    now, old = (reader.keys_at(keys, at) if keys else [] for at in (base, to))
    return {key: both for key, *both in zip(keys, now, old, strict=True)}


def _command(request: ConsoleRequest, plan: Plan, held: dict[bytes, Both]) -> Command | None:
    """The first batch, if the plan has read all of it."""
    changes = [
        Change(
            key,
            now.mod_revision if now else 0,
            old.value if old else None,
            keeps_lease=bool(now and old),
        )
        for key, (now, old) in held.items()
    ]
    return command_of(request.cluster, changes, min(plan.changes, OPS_MAX)) if changes else None


def _start(
    request: ConsoleRequest, wanted: Rewind, base: int, page: dict[str, Any]
) -> HttpResponse:
    try:
        total = number_of(request.POST.get("changes", ""))
    except BadAddress:
        total = 0
    about = {
        "rewind": wanted.to_json(),
        "fields": page["fields"],
        "base": str(base),
        "leases": request.POST.get("leases") == "old",
    }
    job = begin(request, Job.Kind.REWIND, about, stages("Keys written", total))
    return redirect("key_job", request.cluster.slug, job.pk)
