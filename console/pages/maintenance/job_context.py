"""Prepares the status of a maintenance job for display and for live updates.

A job, such as a snapshot or "Free up space", stores its progress in `job.steps`, with one
dictionary for each step. This module converts the steps to the values that the templates show."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from django.template.defaultfilters import pluralize
from django.urls import reverse
from django_htmx.http import HTMX_STOP_POLLING

from console.backups.saved_snapshots import label_of
from console.domain.job_data import SpaceResult
from console.domain.maintenance.plan import Sizes
from console.jobs.maintenance.free_space import TITLES
from console.jobs.worker import steps_of
from console.models import Job
from console.web.key_urls import query_url

LEVELS = {
    "done": "ok",
    "running": "info",
    "blocked": "warn",
    "failed": "danger",
    "refused": "danger",
    "stopped": "danger",
    "unknown": "warn",
    "aborted": "warn",
    "interrupted": "warn",
}
"""The severity with which each state of a job or a step is displayed."""
OPTIONAL_COLUMNS = ("total", "detail", "before_bytes", "expected_bytes", "after_bytes")
"""The attributes of a step that are shown only if at least one step has a value."""

RESULT_LINKS: dict[str, tuple[str, str]] = {
    Job.Kind.SPACE: ("Maintenance", "maintenance"),
    Job.Kind.SIZES: ("Storage by prefix", "sizes"),
    Job.Kind.SNAPSHOT: ("Back to Backups", "snapshots"),
    Job.Kind.OPEN: ("Browse", "browse_snapshot"),
}
"""The link text and URL name of the page that shows a job's result, by job kind."""


@dataclass(frozen=True, slots=True)
class DisplayedStep:
    """One step of a job, prepared for display.

    `title` is the name of the member that the step works on, or a text such as "Compact the
    history". `done` and `total` count the step's progress. `before` and `after` are the sizes of
    the member's database, and `expected_bytes` is the estimated file size after defragmentation."""

    title: str
    id: str
    state: str
    level: str
    detail: str
    before: Sizes | None
    after: Sizes | None
    done: int = 0
    total: int = 0
    seconds: float | None = None
    expected_bytes: int | None = None

    @property
    def completed_fraction(self) -> float:
        """The completed fraction of this step, from 0 to 1."""
        if self.state == "done":
            return 1.0
        return min(1.0, self.done / self.total) if self.total else 0.0

    @property
    def before_bytes(self) -> int | None:
        return self.before.size_bytes if self.before else None

    @property
    def after_bytes(self) -> int | None:
        return self.after.size_bytes if self.after else None

    @property
    def freed_bytes(self) -> int:
        if self.before is None or self.after is None:
            return 0
        return max(0, self.before.size_bytes - self.after.size_bytes)


def _title(job: Job, stored: str) -> str:
    return f"Snapshot {label_of(job.cluster, stored)}" if job.kind == Job.Kind.OPEN else stored


def displayed_steps(job: Job) -> list[DisplayedStep]:
    space: SpaceResult = job.result if job.kind == Job.Kind.SPACE else {}
    return [
        DisplayedStep(
            title=_title(job, step["member"]),
            id=step["id"],
            state=step["state"],
            level=LEVELS.get(step["state"], ""),
            detail=step["detail"],
            before=Sizes(*step["before"]) if step["before"] else None,
            after=Sizes(*step["after"]) if step["after"] else None,
            done=step["done"],
            total=step["total"],
            seconds=step["seconds"],
            expected_bytes=space.get("expected", {}).get(step["id"]),
        )
        for step in steps_of(job)
    ]


@dataclass(frozen=True, slots=True)
class Phase:
    """A displayed phase of the "Free up space" job, such as compaction or defragmentation."""

    title: str
    state: str
    detail: str = ""
    seconds: float | None = None
    members: tuple[DisplayedStep, ...] = ()


def phases_of(job: Job, steps: list[DisplayedStep]) -> list[Phase]:
    """Return the job's phases. The steps that defragment the members form a single phase."""
    # `TITLES` has the steps for the whole cluster. Each other step defragments one member.
    members = tuple(step for step in steps if step.id not in TITLES)
    phases = []
    for step in steps:
        if step.id in TITLES:
            phases.append(Phase(step.title, step.state, step.detail, step.seconds))
        elif step is members[0]:
            phases.append(_defragmentation_phase(job, members))
    return phases


def _defragmentation_phase(job: Job, members: tuple[DisplayedStep, ...]) -> Phase:
    states = {step.state for step in members}
    if states == {"done"}:
        state = "done"
    elif states <= {"waiting", "not run"}:
        state = "waiting"
    elif job.state == Job.State.RUNNING:
        state = "running"
    else:
        state = "failed"
    title = f"Defragment {len(members)} member{pluralize(len(members))}"
    seconds = round(sum(step.seconds or 0 for step in members), 1) or None
    return Phase(title, state, "", seconds, members)


def job_context(job: Job) -> dict[str, Any]:
    steps = displayed_steps(job)
    link_text, url_name = RESULT_LINKS.get(job.kind, ("", ""))
    state = job.state
    has_result = job.kind != Job.Kind.OPEN or state == Job.State.DONE
    return {
        "job": job,
        "state": state,
        "level": LEVELS.get(state, ""),
        "steps": steps,
        "columns": {name for name in OPTIONAL_COLUMNS if any(getattr(s, name) for s in steps)},
        "steps_done": sum(1 for step in steps if step.state == "done"),
        "percent": int(100 * sum(step.completed_fraction for step in steps) / len(steps))
        if steps
        else 0,
        "freed_bytes": sum(step.freed_bytes for step in steps),
        "is_running": state == Job.State.RUNNING,
        "counts_bytes": job.kind == Job.Kind.SNAPSHOT,
        "phases": phases_of(job, steps) if job.kind == Job.Kind.SPACE else [],
        "region": f"maintenance/{'_space_job' if job.kind == Job.Kind.SPACE else '_job'}.html",
        "again_url": _result_url(job, url_name) if state == Job.State.INTERRUPTED else "",
        "result_words": link_text,
        "result_url": _result_url(job, url_name) if has_result else "",
    }


def _result_url(job: Job, url_name: str) -> str:
    url = reverse(url_name, args=[job.cluster.slug]) if url_name else ""
    # A job that opens a backup stores the file's name as the title (`member`) of its first step.
    return query_url(url, file=steps_of(job)[0]["member"]) if job.kind == Job.Kind.OPEN else url


def poll_status(job: Job) -> int:
    """Return 200 while the job runs, and then the HTTP status that makes htmx stop polling."""
    return 200 if job.state == Job.State.RUNNING else HTMX_STOP_POLLING
