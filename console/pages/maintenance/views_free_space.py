"""The view that asks the user to confirm a plan to free up space, and then starts the job."""

from __future__ import annotations

from typing import Any

from django import forms
from django.contrib import messages
from django.http import HttpResponse
from django.shortcuts import redirect, render

from console.domain.job_data import SpaceResult
from console.domain.maintenance.plan import in_order
from console.domain.roles import Role
from console.jobs import runner, worker
from console.jobs.maintenance.free_space import space_steps
from console.models import Job
from console.pages.maintenance.space_plan import ALREADY_COMPACTED, SpaceForm, SpacePlan, Usage
from console.pages.maintenance.views import maintenance_page
from console.web.access import WriteRequest, allow
from console.web.confirmation import WRONG_NAME, is_confirmed
from console.web.errors import AlreadyDone, plain
from console.web.forms import Form
from console.web.key_urls import page_url
from console.web.layout import page_context


class ConfirmedPlanForm(Form):
    """The plan as the user saw it, sent back in hidden fields of the confirmation page.

    The job follows this plan, even if the cluster's state has changed since the page was shown."""

    members = forms.CharField(required=False)
    """The IDs of the members to defragment, separated by spaces."""
    despite = forms.CharField(required=False)
    """The IDs of the cluster's problems that the user has accepted, separated by spaces."""
    disarms = forms.BooleanField(required=False)
    """Whether the job also disarms the NOSPACE alarms."""


@allow(Role.OPERATOR, "GET", "POST", writes=True)
def free_space(request: WriteRequest) -> HttpResponse:
    """Show the plan that the user chose in `SpaceForm`. On POST, start a job that runs it."""
    is_posted = request.method == "POST"
    usage = Usage.read(request)
    form = SpaceForm(request, request.POST if is_posted else request.GET, usage=usage)
    plan = form.plan()
    # A POST gets an error instead, because the defragmentation that it may ask for doesn't run.
    if not is_posted and form.has_error("revision", ALREADY_COMPACTED):
        raise AlreadyDone(str(form.errors["revision"][0]), page_url(request.cluster, "maintenance"))
    if plan is None:  # for example, the history was compacted after the plan was chosen
        messages.error(request, f"Nothing was changed. {next(iter(form.errors.values()))[0]}")
        return maintenance_page(request, usage, form)
    confirmed_plan = ConfirmedPlanForm.posted(request)
    if confirmed_plan.is_valid() and is_confirmed(request):
        return _start(request, plan, confirmed_plan.cleaned_data)
    if not plan.revision and not plan.members:
        return _nothing_to_do(request)
    context = page_context("maintenance", "Free up space") | {
        "form": form,
        "plan": plan,
        "confirm_error": WRONG_NAME if is_posted else "",
    }
    return render(request, "maintenance/free_space.html", context, status=422 if is_posted else 200)


def _nothing_to_do(request: WriteRequest) -> HttpResponse:
    text = "Select a step. Only voters that respond and have a leader can be defragmented."
    return plain(request, "Nothing to do", text, 409, back=page_url(request.cluster, "maintenance"))


def _start(request: WriteRequest, plan: SpacePlan, confirmed_plan: dict[str, Any]) -> HttpResponse:
    """Start the job, and redirect to its page.

    `plan` was computed from the cluster's current state. `confirmed_plan` has the fields of
    `ConfirmedPlanForm`, and decides which members are defragmented."""
    all_members = [row.member for row in in_order(plan.usage.health.rows)]
    members = [
        member for member in all_members if member.hex_id in confirmed_plan["members"].split()
    ]
    if not plan.revision and not members:
        return _nothing_to_do(request)
    steps = space_steps(members, compacts=bool(plan.revision), disarms=confirmed_plan["disarms"])
    is_for_all = members and not plan.is_one_member
    result: SpaceResult = {
        "revision": plan.revision,
        "despite": confirmed_plan["despite"].split(),
        "expected": {member.hex_id: size_after for member, _, size_after in plan.sizes},
        "learners": plan.learners,
        "left_out": [
            member.label for member in all_members if is_for_all and member not in members
        ],
    }
    try:
        job = worker.create(request, Job.Kind.SPACE, steps, result=result)
    except worker.Busy:
        text = "Wait for it to finish. You can follow its progress under Maintenance."
        return plain(request, "Another job is freeing up space", text, 409)
    runner.launch(job)
    return redirect("job", request.cluster.slug, job.pk)
