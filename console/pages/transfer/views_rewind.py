"""Views that restore all keys of a range to an earlier revision (a "rewind").

The user first sees a preview of the changes; for a large range, a background job computes it. After
confirmation, a job writes the changes (write_job.py)."""

from __future__ import annotations

from typing import Any

from django.http import Http404, HttpResponse
from django.shortcuts import redirect, render
from django.urls import reverse

from console.cluster_api import ClusterError, Reader
from console.commands.command import Command
from console.domain.records import Key
from console.domain.roles import Role
from console.domain.transfer.plan import Plan
from console.domain.transfer.revert import Revert
from console.domain.transfer.rewind import Rewind
from console.domain.values.diff import compare_bytes
from console.jobs.transfer.write_batch import command_of
from console.jobs.transfer.write_job import kept_plan, reader_for, rewind_plan, stages
from console.jobs.worker import Busy
from console.models import Job
from console.pages.keys.context import keys_context
from console.pages.keys.forms import range_of
from console.pages.transfer.jobs import begin, busy, planned
from console.web.access import ConsoleRequest, WriteRequest, allow
from console.web.confirmation import WRONG_NAME, is_confirmed
from console.web.errors import cluster_error, plain
from console.web.key_urls import BadAddress, list_url, number_of, page_url
from console.web.layout import page_context
from kvserver.admin.batches import OPS_MAX, Change, Leased
from kvserver.client.key_ranges import KeyRange

DETAILS_SHOWN = 5
"""The number of keys whose changes the preview of a rewind shows in detail."""
AT_ONCE_KEYS_MAX = 5_000
"""The most keys for which a rollback is previewed within the HTTP request instead of by a job."""
KEYS_MAX = 1_000_000
"""The maximum number of keys in a range that can be restored to an earlier revision."""

CurrentAndOld = list[Key | None]


@allow(Role.EDITOR, "GET", "POST", writes=True)
def rewind(request: WriteRequest) -> HttpResponse:
    """Preview or start a rewind of a range to revision `to`. `plan` is a comparison job's ID.

    With `revert`, only the keys that this revision has changed are restored.
    """
    page = keys_context("Rewind")
    keys, fields, prefix = range_of(request)
    to = number_of(request.POST.get("to") or request.GET.get("to", ""))
    base = number_of(request.POST.get("base", ""))
    page |= {"range": keys, "fields": fields, "prefix": prefix, "to": to}
    page["cancel_url"] = list_url(request.cluster, prefix)
    target = _revert_of(request, keys, page) or Rewind(keys, to)
    request.reader = reader_for(target, request.reader)
    if not target.to:
        return render(request, "transfer/rewind.html", page)
    try:
        return _rewind(request, target, base, page)
    except Busy:
        return busy(request)
    except ClusterError as error:
        extra = {**page, "newest_url": page["cancel_url"]}
        return cluster_error(request, error, f"Comparing with revision {target.to}", **extra)


def _revert_of(request: ConsoleRequest, keys: KeyRange, page: dict[str, Any]) -> Revert | None:
    """Read the parameters of a revert, if there are any, and add them to the page."""
    params = request.POST if request.method == "POST" else request.GET
    options = {name: params[name] for name in ("revert", "only", "overwrite") if params.get(name)}
    if "revert" not in options:
        return None
    revision = number_of(options["revert"])
    if revision < 2:
        raise BadAddress("the first revision that can be reverted is 2")
    revert = Revert(keys, revision - 1, options.get("only") == "deleted", "overwrite" in options)
    fields = page["fields"] | options
    page |= page_context("history", f"Revert revision {revision}") | {
        "revert": revert,
        "fields": fields,
        "to": revert.to,
        "cancel_url": reverse("revision", args=[request.cluster.slug, revision]),
        "overwrite_url": page_url(request.cluster, "rewind", **fields | {"overwrite": "1"}),
    }
    return revert


def _rewind(
    request: ConsoleRequest, target: Rewind, base: int, page: dict[str, Any]
) -> HttpResponse:
    step = request.POST.get("step") if request.method == "POST" else ""
    if step == "start" and base and is_confirmed(request):
        return _start(request, target, base, page)
    extra = {"confirm_error": WRONG_NAME} if step == "start" and base else {}
    if request.GET.get("plan") or request.POST.get("plan"):
        job = _comparison_job(request, target)
        plan = kept_plan(job)
        return _show(request, target, plan, page, planned_by=job.pk, **extra)
    key_count = _key_count(request.reader, target)
    if key_count > KEYS_MAX:
        text = f"There are more than {KEYS_MAX} keys in this range. Choose a longer prefix."
        return plain(request, "This range is too large for one rewind", text, 422)
    if key_count > AT_ONCE_KEYS_MAX:
        if step == "compare":
            return _compare_by_job(request, target, key_count, page)
        return render(request, "transfer/rewind.html", page | {"key_count": key_count})
    base = request.reader.newest_revision(target.keys)
    *_, (_, plan) = rewind_plan(request.reader, target, base)
    return _show(request, target, plan, page, **extra)


def _key_count(reader: Reader, target: Rewind) -> int:
    if isinstance(target, Revert):
        reader.key(target.keys.start, target.revision)  # fails for a future revision
        return sum(1 for _ in reader.events_at(target.keys, target.revision))
    return max(reader.count(target.keys), reader.count(target.keys, target.to))


def _compare_by_job(
    request: ConsoleRequest, target: Rewind, key_count: int, page: dict[str, Any]
) -> HttpResponse:
    parameters = {"rewind": target.to_json(), "fields": page["fields"]}
    job = begin(request, Job.Kind.COMPARE, parameters, stages("Keys compared", key_count))
    return redirect("key_job", request.cluster.slug, job.pk)


def _comparison_job(request: ConsoleRequest, target: Rewind) -> Job:
    job = planned(request, request.GET.get("plan") or request.POST.get("plan", ""))
    if job is None or job.result.get("rewind") != target.to_json():
        raise Http404("This preview was not found for this range.")
    return job


def _show(
    request: ConsoleRequest, target: Rewind, plan: Plan, page: dict[str, Any], **extra: Any
) -> HttpResponse:
    detailed = [entry.key for entry in plan.sample[:DETAILS_SHOWN]]
    versions = _read_versions(request.reader, detailed, plan.base, target.to)
    diffs = {
        key: compare_bytes(*(version.value if version else None for version in versions[key]))
        for key in detailed
    }
    context = {
        **page,
        "plan": plan,
        "sample": [(entry, diffs.get(entry.key)) for entry in plan.sample],
        "leases": Leased(request.POST.get("leases", "")),
        "command": _command(request, plan, versions),
        "is_partial": isinstance(target, Revert) and target.is_partial(request.reader),
        **extra,
    }
    status = 422 if "confirm_error" in extra else 200
    return render(request, "transfer/rewind.html", context, status=status)


def _read_versions(
    reader: Reader, keys: list[bytes], base: int, to: int
) -> dict[bytes, CurrentAndOld]:
    """Read each key at the current revision `base` and at the earlier revision `to`."""
    current, old = (reader.keys_at(keys, at) if keys else [] for at in (base, to))
    return {key: pair for key, *pair in zip(keys, current, old, strict=True)}


def _command(
    request: ConsoleRequest, plan: Plan, versions: dict[bytes, CurrentAndOld]
) -> Command | None:
    """Return the etcdctl command for the first transaction of a rollback; None if nothing would
    change."""
    changes = [
        Change(
            key,
            current.mod_revision if current else 0,
            old.value if old else None,
            keeps_lease=bool(current and old),
        )
        for key, (current, old) in versions.items()
    ]
    return command_of(request.cluster, changes, min(plan.changes, OPS_MAX)) if changes else None


def _start(
    request: ConsoleRequest, target: Rewind, base: int, page: dict[str, Any]
) -> HttpResponse:
    try:
        total = number_of(request.POST.get("changes", ""))
    except BadAddress:
        total = 0
    parameters = {
        "rewind": target.to_json(),
        "fields": page["fields"],
        "base": str(base),
        "leases": Leased(request.POST.get("leases", "")),
    }
    job = begin(request, Job.Kind.REWIND, parameters, stages("Keys written", total))
    return redirect("key_job", request.cluster.slug, job.pk)
