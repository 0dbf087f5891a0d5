"""Prepares the progress of an import or rollback job for display and for live updates."""

from __future__ import annotations

from typing import Any

from django.db.models import Count, Sum
from django.template.loader import render_to_string

from console.domain.transfer.rewind import Rewind
from console.jobs import worker
from console.models import Job
from console.pages.maintenance.job_context import LEVELS, steps_of
from console.web.key_urls import list_url, page_url

DONE_SHOWN = 20
FAILED_SHOWN = 100
"""The maximum number of failed write transactions listed on the page of an import or rollback."""
ENDED = {"done": "done", "stopped": "stopped", "aborted": "stopped as asked"}


def fragment(job: Job) -> str:
    """Render the job's status as an htmx out-of-band fragment."""
    return render_to_string("transfer/_job.html", job_context(job) | {"oob": True})


def job_context(job: Job) -> dict[str, Any]:
    state = str(Job.State.INTERRUPTED) if worker.has_lost_heartbeat(job) else job.state
    [step] = steps_of(job)
    sums = job.batches.values("state").annotate(batches=Count("pk"), keys=Sum("changes"))
    states = {row["state"]: row["batches"] for row in sums.order_by("state")}
    written = sum(row["keys"] for row in sums if row["state"] == "done")
    failed = list(job.batches.exclude(state="done")[:FAILED_SHOWN])
    newest = list(job.batches.filter(state="done").order_by("-number")[:DONE_SHOWN])
    shown = sorted([*failed, *newest], key=lambda batch: batch.number)
    for batch in shown:  # some database drivers return a memoryview
        batch.first, batch.last = bytes(batch.first), bytes(batch.last)
    is_partly_done = state == Job.State.DONE and bool(failed)
    return {
        "job": job,
        "cluster": job.cluster,
        "about": _description(job),
        "state": state,
        "headline": "partly done" if is_partly_done else ENDED.get(state, state),
        "level": "warn" if is_partly_done else LEVELS.get(state, ""),
        "is_running": state == Job.State.RUNNING,
        "is_compare": job.kind == Job.Kind.COMPARE,
        "step": step,
        "percent": int(100 * step.share),
        "written": written,
        "states": states,
        "has_failures": bool(failed),
        "batches": shown,
        "left_out": sum(states.values()) - len(shown),
        "plan_url": _plan_url(job) if state == Job.State.DONE and "plan" in job.result else None,
        "undo_url": _undo_url(job) if written and state != Job.State.RUNNING else None,
        "back_url": list_url(job.cluster, b""),
    }


def _description(job: Job) -> str:
    if "source" in job.result:
        return str(job.result["source"]["name"])
    return Rewind.from_json(job.result["rewind"]).description


def _plan_url(job: Job) -> str:
    if "source" in job.result:
        return page_url(job.cluster, "import_keys", plan=job.pk)
    to = job.result["rewind"]["to"]
    return page_url(job.cluster, "rewind", **job.result["fields"], to=to, plan=job.pk)


def _undo_url(job: Job) -> str | None:
    """Return the URL of the page that undoes a rollback job by restoring the keys to their state
    before the job."""
    if job.kind != Job.Kind.REWIND:
        return None
    return page_url(job.cluster, "rewind", **job.result["fields"], to=job.result["base"])
