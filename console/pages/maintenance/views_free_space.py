"""The page that previews and starts the job that frees space in a full database."""

from __future__ import annotations

from dataclasses import dataclass

from django.http import HttpResponse
from django.shortcuts import redirect, render

from console.audit_log import etcdctl_for
from console.domain.maintenance.plan import blockers, in_order
from console.domain.paging import EVERYTHING
from console.domain.roles import Role
from console.jobs import runner, worker
from console.jobs.maintenance.free_space import space_steps
from console.models import Job
from console.monitoring.past_samples import revisions_before
from console.monitoring.sampler import sampler
from console.web.access import ConsoleRequest, WriteRequest, allow
from console.web.confirmation import WRONG_NAME, is_confirmed
from console.web.errors import attempt, plain
from console.web.layout import page_context
from kvserver.admin.observation import Member

TITLE = "Free up space"


@dataclass(frozen=True, slots=True)
class Choice:
    """An option for how much history to keep. `revision` is the revision to compact at."""

    name: str
    text: str
    revision: int


@allow(Role.OPERATOR, "GET", "POST", writes=True)
def free_space(request: WriteRequest) -> HttpResponse:
    """Show the plan for freeing space in a full database; on POST, start the job."""
    with attempt("Reading the retained revisions", **page_context("maintenance", TITLE)):
        sampler.check_leader(request.cluster)
        newest, compacted = request.reader.retained(EVERYTHING)
    choices = _choices(request, newest, compacted)
    chosen = next((c for c in choices if c.name == request.POST.get("keep")), choices[0])
    health = sampler.poll(request.cluster).health
    error_text = ""
    if request.method == "POST":
        if request.POST.get("step") == "start" and is_confirmed(request):
            members = [row.member for row in in_order(health.rows)]
            return _start(request, members, chosen.revision)
        error_text = WRONG_NAME
    context = page_context("maintenance", TITLE) | {
        "health": health,
        "rows": in_order(health.rows),
        "choices": choices,
        "chosen": chosen,
        "blockers": blockers(health),
        "alarms": [alarm for alarm in health.alarms if alarm.kind == "NOSPACE"],
        "confirm_error": error_text,
        "command": _commands(request, chosen.revision),
    }
    status = 422 if error_text else 200
    return render(request, "maintenance/free_space.html", context, status=status)


def _choices(request: ConsoleRequest, newest: int, compacted: int) -> list[Choice]:
    """Return the choices that the user gets for how much history to keep when compacting a full
    database."""
    last_hour = [
        Choice("hour", "Keep the last hour", revision)
        for words, revision in revisions_before(request.cluster)
        if words == "keep 1 h" and compacted < revision < newest
    ]
    revision = newest if newest > max(compacted, 1) else 0
    return [*last_hour, Choice("none", "Keep only the current values", revision)]


def _commands(request: ConsoleRequest, revision: int) -> str:
    etcdctl = etcdctl_for(request.cluster)
    lines = [etcdctl.line("defrag", cluster=True), etcdctl.line("alarm disarm")]
    if revision:
        lines.insert(0, etcdctl.line("compaction", str(revision), physical=True))
    return "\n".join(lines)


def _start(request: ConsoleRequest, members: list[Member], revision: int) -> HttpResponse:
    try:
        steps = space_steps(members)
        job = worker.create(request, Job.Kind.SPACE, steps, result={"revision": revision})
    except worker.Busy:
        text = "Only one job at a time can change the members. Wait until it has finished."
        return plain(request, "Another job is running on this cluster", text, 409)
    runner.launch(job)
    return redirect("job", request.cluster.slug, job.pk)
