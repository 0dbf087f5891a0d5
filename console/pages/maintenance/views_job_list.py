"""The list of a cluster's jobs, which leads back to each job's page."""

from __future__ import annotations

from typing import Any

from django import forms
from django.http import HttpResponse
from django.shortcuts import render
from django.urls import reverse

from console.domain.roles import Role
from console.jobs.transfer.outcome import kind_of, outcome_of
from console.models import Job
from console.pages.maintenance.job_context import job_context
from console.web.access import ConsoleRequest, allow
from console.web.forms import Form, NumberField
from console.web.layout import page_context
from console.web.visibility import visible_jobs

PAGE_JOBS = 50


class JobFilterForm(Form):
    """`mine` hides the jobs of other accounts. A later page starts below the job ID `before`."""

    mine = forms.BooleanField(required=False)
    before = NumberField(required=False)


@allow(Role.EDITOR)
def job_list(request: ConsoleRequest) -> HttpResponse:
    """List the jobs that the account may open, newest first."""
    form = JobFilterForm(request, request.GET)
    before = form.cleaned_data["before"] if form.is_valid() else 0
    jobs = visible_jobs(request.cluster, request.user).select_related("cluster")
    jobs = jobs.exclude(kind=Job.Kind.COMPARE)  # a preview has changed nothing
    if request.role < Role.OPERATOR:
        jobs = jobs.filter(lane=Job.Lane.KEYS)
    if form.cleaned_data["mine"]:
        jobs = jobs.filter(account=request.user)
    if before:
        jobs = jobs.filter(pk__lt=before)
    found = list(jobs[: PAGE_JOBS + 1])
    context = page_context("jobs") | {
        "form": form,
        "jobs": [job_entry(job) for job in found[:PAGE_JOBS]],
        "before": before,
        "older": found[PAGE_JOBS - 1].pk if len(found) > PAGE_JOBS else 0,
    }
    return render(request, "maintenance/jobs.html", context, status=form.status)


def job_entry(job: Job) -> dict[str, Any]:
    """Return the template context for one row of a table of jobs."""
    arguments = [job.cluster.slug, job.pk]
    if job.lane != Job.Lane.KEYS:
        return job_context(job) | {"kind": kind_of(job), "url": reverse("job", args=arguments)}
    entry = {"job": job, "kind": kind_of(job), "url": reverse("key_job", args=arguments)}
    outcome = outcome_of(job)
    return entry | {"state": outcome.state, "level": outcome.level, "effect": outcome.effect}
