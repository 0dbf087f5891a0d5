"""Starts and looks up the background jobs that import keys or roll them back to a revision."""

from __future__ import annotations

from typing import Any

from django.http import HttpResponse
from django.urls import reverse

from console.jobs import runner, worker
from console.jobs.worker import JobStep
from console.models import Job
from console.web.access import ConsoleRequest
from console.web.errors import plain
from console.web.visibility import visible_jobs


def begin(
    request: ConsoleRequest, kind: str, parameters: dict[str, Any], steps: list[JobStep]
) -> Job:
    """Create and start a job. Raises `Busy` if the cluster has another import or rewind running."""
    job = worker.create(request, kind, steps, result=parameters)
    runner.launch_and_wait(job)
    return job


def busy(request: ConsoleRequest) -> HttpResponse:
    running = (
        visible_jobs(request.cluster, request.user)
        .filter(lane=Job.Lane.KEYS, state=Job.State.RUNNING)
        .first()
    )
    running_text = (
        f" {running.get_kind_display()} {running.pk} of {running.account_name}" if running else ""
    )
    text = (
        f"A cluster can run one import or rewind at a time.{running_text} "
        "is running. Nothing was started."
    )
    back = reverse("key_job", args=[request.cluster.slug, running.pk]) if running else ""
    return plain(request, "Another job is already running", text, 409, back=back)


def planned(request: ConsoleRequest, text: str) -> Job | None:
    """Return the finished job that computed the preview of an import or a rollback, or None. `text`
    is the job's ID as a string."""
    if not (text.isascii() and text.isdigit() and len(text) < 18):
        return None
    done = visible_jobs(request.cluster, request.user).filter(
        kind=Job.Kind.COMPARE, state=Job.State.DONE
    )
    return done.filter(pk=int(text), result__has_key="plan").first()
