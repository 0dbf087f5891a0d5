"""Starts background jobs: picks the class for the job's kind and runs it in a thread."""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Any

from django.db import connections

from console.jobs.backups.open_backup import OpenBackup
from console.jobs.backups.snapshot_job import SnapshotJob
from console.jobs.maintenance.defragmentation import Defragmentation
from console.jobs.maintenance.free_space import FreeSpace
from console.jobs.maintenance.size_scan import SizeScan
from console.jobs.transfer.write_job import CompareJob, ImportJob, RewindJob
from console.jobs.worker import Worker
from console.models import Job, PersonalCredentials

WORKERS: dict[str, Callable[[Job, Any], Worker]] = {
    Job.Kind.DEFRAGMENT: Defragmentation,
    Job.Kind.ROLLING: Defragmentation,
    Job.Kind.SPACE: FreeSpace,
    Job.Kind.SIZES: SizeScan,
    Job.Kind.SNAPSHOT: SnapshotJob,
    Job.Kind.OPEN: OpenBackup,
    Job.Kind.COMPARE: CompareJob,
    Job.Kind.IMPORT: ImportJob,
    Job.Kind.REWIND: RewindJob,
}

WAIT_SECONDS = 1.0


def launch(job: Job) -> threading.Thread:
    """Run the job in its own thread."""
    thread = threading.Thread(target=_thread, args=(job,), name=f"job-{job.pk}", daemon=True)
    thread.start()
    return thread


def launch_and_wait(job: Job) -> None:
    """Start the job and wait briefly, so that the next page shows the result of a quick job."""
    thread = launch(job)
    if thread is not None:  # tests replace `launch`
        thread.join(WAIT_SECONDS)


def _thread(job: Job) -> None:
    try:
        # Personal credentials are never stored: they are passed to the thread and end with it.
        execute(job.pk, credentials=job.cluster.credentials)
    finally:
        connections.close_all()


def execute(
    pk: int, dependencies: Any = None, credentials: PersonalCredentials | None = None
) -> None:
    """Run the job with the primary key `pk` in the calling thread."""
    job = Job.objects.select_related("cluster", "account").get(pk=pk)
    job.cluster.credentials = credentials
    WORKERS[job.kind](job, dependencies).run()
