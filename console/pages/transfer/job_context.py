"""Prepares the progress of an import or rollback job for display and for live updates."""

from __future__ import annotations

from typing import Any

from django.db.models import Count, Sum

from console.domain.transfer.move import Move
from console.domain.transfer.revert import rewind_of
from console.models import Job
from console.pages.maintenance.job_context import LEVELS, steps_of
from console.web.key_urls import list_url, page_url

DONE_SHOWN = 20
FAILED_SHOWN = 100
"""Maximum number of unwritten batches that the page lists."""
ENDED = {"done": "done", "stopped": "stopped", "aborted": "stopped"}


def job_context(job: Job) -> dict[str, Any]:
    state = job.state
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
    move = Move.from_json(job.result["move"]) if "move" in job.result else None
    if move:  # each key is a put and a delete
        written //= 2
        for batch in shown:
            batch.changes //= 2
    return {
        "job": job,
        "move": move,
        "total": step.total // 2 if move else step.total,
        "cluster": job.cluster,
        "kind": _kind(job),
        "about": _description(job),
        "state": state,
        "headline": "partially completed" if is_partly_done else ENDED.get(state, state),
        "level": "warn" if is_partly_done else LEVELS.get(state, ""),
        "is_running": state == Job.State.RUNNING,
        "is_compare": job.kind == Job.Kind.COMPARE,
        "step": step,
        "percent": int(100 * step.share),
        "written": written,
        "states": states,
        "batches": shown,
        "left_out": sum(states.values()) - len(shown),
        "plan_url": _plan_url(job) if state == Job.State.DONE and "plan" in job.result else None,
        "undo_url": _undo_url(job) if written and state != Job.State.RUNNING else None,
        "back_url": list_url(job.cluster, move.target if move else b""),
    }


def _kind(job: Job) -> str:
    """The job's name, if it is more specific than its kind."""
    if "selection" in job.result:
        return "Copy"
    return "Revert" if _is_revert(job) and job.kind == Job.Kind.REWIND else ""


def _is_revert(job: Job) -> bool:
    return "revert" in job.result.get("rewind", {})


def _description(job: Job) -> str:
    if "move" in job.result:
        return Move.from_json(job.result["move"]).description
    if "source" in job.result:
        return str(job.result["source"]["name"])
    return rewind_of(job.result["rewind"]).description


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
    if _is_revert(job):  # other keys of the range must stay as they are
        first, *more = job.batches.filter(state="done")[:2]
        keys = {name: job.result["rewind"][name] for name in ("start", "end")}
        is_known = first.revision and not more
        return page_url(job.cluster, "rewind", revert=first.revision, **keys) if is_known else None
    return page_url(job.cluster, "rewind", **job.result["fields"], to=job.result["base"])
