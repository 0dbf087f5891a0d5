"""Views that preview the defragmentation of one or all members, and start it as a background
job."""

from __future__ import annotations

from typing import Any

from django.http import HttpResponse
from django.shortcuts import redirect, render

from console.domain.maintenance.plan import (
    FRAGMENTED_PERCENT,
    Sizes,
    blockers,
    in_order,
    is_due,
    stops_writes,
)
from console.domain.roles import Role
from console.jobs import runner, worker
from console.jobs.maintenance.defragmentation import defragment_command, steps_of
from console.models import Job
from console.monitoring.sampler import sampler
from console.web.access import ConsoleRequest, WriteRequest, allow
from console.web.confirmation import WRONG_NAME, is_confirmed
from console.web.errors import plain
from console.web.layout import page_context
from kvserver.admin.diagnosis import Health, MemberHealth


@allow(Role.OPERATOR, "GET", "POST", writes=True)
def defragment(request: WriteRequest) -> HttpResponse:
    """Show the plan for defragmenting one member; on POST, start the job."""
    health = sampler.poll(request.cluster).health
    member_id = request.POST.get("member") or request.GET.get("member", "")
    row = next((r for r in health.rows if member_id and r.member.hex_id == member_id), None)
    if row is None:
        return plain(
            request, "Member not available", "This member was not found in the cluster.", 400
        )
    if row.member.status is None:
        text = f"{row.member.label} isn't responding: {row.member.failure or row.state}."
        return plain(request, "This member can't be defragmented right now", text, 409)
    if request.method == "POST":
        if request.POST.get("step") == "start" and is_confirmed(request):
            return _start(request, Job.Kind.DEFRAGMENT, [row], 0)
        return _plan_one(request, health, row, WRONG_NAME)
    return _plan_one(request, health, row, "")


def _plan_one(
    request: ConsoleRequest, health: Health, row: MemberHealth, error: str
) -> HttpResponse:
    assert row.member.status
    context = page_context("maintenance", f"Defragment {row.member.label}") | {
        "row": row,
        "member": row.member,
        "sizes": Sizes.of(row.member.status),
        "stops_writes": stops_writes(health, row.member),
        "is_alone": len(health.rows) == 1,
        "others": [other for other in health.rows if other.member.id != row.member.id],
        "confirm_error": error,
        "command": defragment_command(request.cluster, row.member),
    }
    status = 422 if error else 200
    return render(request, "maintenance/defragment.html", context, status=status)


@allow(Role.OPERATOR, "GET", "POST", writes=True)
def rolling(request: WriteRequest) -> HttpResponse:
    """Defragment all members, one after the other, the leader last."""
    health = sampler.poll(request.cluster).health
    errors: dict[str, str] = {}
    threshold = _threshold(request, errors)
    if request.method == "POST":
        if not is_confirmed(request):
            errors["confirm"] = WRONG_NAME
        if request.POST.get("step") == "start" and not errors:
            return _start(request, Job.Kind.ROLLING, in_order(health.rows), threshold)
        errors.setdefault("step", "Nothing was started.")
    return _plan_rolling(request, health, threshold, errors)


def _threshold(request: ConsoleRequest, errors: dict[str, str]) -> int:
    text = request.POST.get("threshold") or request.GET.get("threshold", "")
    if not text:
        return FRAGMENTED_PERCENT
    if not text.isascii() or not text.isdigit() or int(text) > 100:
        errors["threshold"] = "Enter a whole number from 0 to 100."
        return FRAGMENTED_PERCENT
    return int(text)


def _plan_rolling(
    request: ConsoleRequest, health: Health, threshold: int, errors: dict[str, str]
) -> HttpResponse:
    steps: list[dict[str, Any]] = []
    for row in in_order(health.rows):
        sizes = Sizes.of(row.member.status) if row.member.status else None
        due = is_due(row, threshold)
        steps.append({"row": row, "member": row.member, "sizes": sizes, "is_due": due})
    commands = [defragment_command(request.cluster, s["member"]) for s in steps if s["is_due"]]
    context = page_context("maintenance", "Defragment all members") | {
        "steps": steps,
        "due": sum(1 for step in steps if step["is_due"]),
        "free_bytes": sum(step["sizes"].free_bytes for step in steps if step["is_due"]),
        "blockers": blockers(health),
        "voters": health.voters,
        "threshold": threshold,
        "errors": errors,
        "confirm_error": errors.get("confirm", ""),
        "command": "\n".join(commands) or "# no member is fragmented enough",
    }
    status = 422 if errors else 200
    return render(request, "maintenance/rolling.html", context, status=status)


def _start(
    request: ConsoleRequest, kind: str, rows: list[MemberHealth], threshold: int
) -> HttpResponse:
    try:
        steps = steps_of([row.member for row in rows])
        job = worker.create(request, kind, steps, threshold_percent=threshold)
    except worker.Busy:
        text = "Wait for it to finish. You can follow its progress under Maintenance."
        return plain(request, "Another job is running on this cluster", text, 409)
    runner.launch(job)
    return redirect("job", request.cluster.slug, job.pk)
