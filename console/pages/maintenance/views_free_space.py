"""The confirmation that starts the job that frees up space."""

from __future__ import annotations

from django import forms
from django.http import HttpResponse
from django.shortcuts import redirect, render

from console.audit_log import etcdctl_for
from console.domain.roles import Role
from console.jobs import runner, worker
from console.jobs.maintenance.free_space import defragment_command, space_steps
from console.models import Cluster, Job
from console.pages.maintenance.space_plan import SpaceForm, SpacePlan, Usage
from console.web.access import WriteRequest, allow
from console.web.confirmation import WRONG_NAME, is_confirmed
from console.web.errors import plain
from console.web.forms import Form
from console.web.key_urls import page_url
from console.web.layout import page_context


class SeenForm(Form):
    seen = forms.CharField()
    """The `SpacePlan.identity` of the confirmation that was shown."""


@allow(Role.OPERATOR, "GET", "POST", writes=True)
def free_space(request: WriteRequest) -> HttpResponse:
    """Show the steps that the fields of `SpaceForm` choose; on POST, start them."""
    is_posted = request.method == "POST"
    form = SpaceForm(request, request.POST if is_posted else request.GET, usage=Usage.read(request))
    plan = form.plan()
    back = page_url(request.cluster, "maintenance")
    if plan is None:
        text = " ".join(str(errors[0]) for errors in form.errors.values())
        return plain(request, "Nothing was changed", text, 422, back=back)
    if not plan.revision and not plan.members:
        text = "No step was chosen, or the members to defragment are not responding."
        return plain(request, "Nothing to do", text, 409, back=back)
    seen = SeenForm.posted(request)
    has_changed = is_posted and not (seen.is_valid() and seen.cleaned_data["seen"] == plan.identity)
    if is_posted and is_confirmed(request) and not has_changed:
        return _start(request, plan)
    context = page_context("maintenance", "Free up space") | {
        "form": form,
        "plan": plan,
        "has_changed": has_changed,
        "confirm_error": WRONG_NAME if is_posted and not is_confirmed(request) else "",
        "command": _commands(request.cluster, plan),
    }
    return render(request, "maintenance/free_space.html", context, status=422 if is_posted else 200)


def _commands(cluster: Cluster, plan: SpacePlan) -> str:
    etcdctl = etcdctl_for(cluster)
    lines = [
        *[etcdctl.line("compaction", str(plan.revision), physical=True)] * bool(plan.revision),
        *(defragment_command(cluster, member) for member in plan.members),
        *[etcdctl.line("alarm disarm")] * plan.disarms,
    ]
    return "\n".join(lines)


def _start(request: WriteRequest, plan: SpacePlan) -> HttpResponse:
    steps = space_steps(plan.members, compacts=bool(plan.revision), disarms=plan.disarms)
    result = {
        "revision": plan.revision,
        "despite": list(plan.despite),
        "expected": {member.hex_id: after for member, _, after in plan.sizes},
        "left_out": [row.member.label for row in plan.left_out],
    }
    try:
        job = worker.create(request, Job.Kind.SPACE, steps, result=result)
    except worker.Busy:
        text = "Wait for it to finish. You can follow its progress under Maintenance."
        return plain(request, "Another job is freeing up space", text, 409)
    runner.launch(job)
    return redirect("job", request.cluster.slug, job.pk)
