"""Starts jobs: the class for each kind of job, and the thread that runs it."""

from __future__ import annotations

import threading
from collections.abc import Callable
from importlib import import_module
from typing import Any

from django.db import connections

from console.jobs.worker import Worker
from console.models import Job, PersonalCredentials

WORKERS = {
    Job.Kind.DEFRAGMENT: "console.jobs.maintenance.defragmentation.Defragmentation",
    Job.Kind.ROLLING: "console.jobs.maintenance.defragmentation.Defragmentation",
    Job.Kind.SPACE: "console.jobs.maintenance.free_space.FreeSpace",
    Job.Kind.SIZES: "console.jobs.maintenance.size_scan.SizesJob",
    Job.Kind.SNAPSHOT: "console.jobs.backups.snapshot_job.SnapshotJob",
    Job.Kind.OPEN: "console.jobs.backups.open_backup.OpenJob",
    Job.Kind.COMPARE: "console.jobs.transfer.write_job.CompareJob",
    Job.Kind.IMPORT: "console.jobs.transfer.write_job.ImportJob",
    Job.Kind.REWIND: "console.jobs.transfer.write_job.RewindJob",
}
"""Named, not imported: the modules that begin jobs are those that work them off."""

SEEN_SECONDS = 1.0


def launch(job: Job) -> threading.Thread:
    """Run the job in its own thread."""
    thread = threading.Thread(target=_thread, args=(job,), name=f"job-{job.pk}", daemon=True)
    thread.start()
    return thread


def launch_and_wait(job: Job) -> None:
    """The same, and wait briefly, so that the next page shows the result of a quick job."""
    thread = launch(job)
    if thread is not None:  # a launch of its own kind, in tests
        thread.join(SEEN_SECONDS)


def _thread(job: Job) -> None:
    try:
        # Personal credentials are never stored: they are passed to the thread and end with it.
        execute(job.pk, own=job.cluster.own)
    finally:
        connections.close_all()


def execute(pk: int, dependencies: Any = None, own: PersonalCredentials | None = None) -> None:
    """Run the job now, in this thread."""
    job = Job.objects.select_related("cluster", "account").get(pk=pk)
    job.cluster.own = own
    module, _, name = WORKERS[Job.Kind(job.kind)].rpartition(".")
    worker: Callable[..., Worker] = getattr(import_module(module), name)
    worker(job, dependencies).run()
