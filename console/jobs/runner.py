"""Starts background jobs: picks the class for the job's kind and runs it in a thread."""

from __future__ import annotations

import threading
from collections.abc import Callable

from django.db import connections
from django.utils.timezone import now

from console.jobs.backups.open_backup import OpenBackup
from console.jobs.backups.snapshot_job import SnapshotJob
from console.jobs.maintenance.free_space import FreeSpace
from console.jobs.maintenance.size_scan import SizeScan
from console.jobs.transfer.write_job import CompareJob, WriteJob
from console.jobs.worker import KEY_WRITES, Worker, mark_interrupted
from console.models import Job, PersonalCredentials

WORKERS: dict[str, Callable[[Job], Worker]] = {
    Job.Kind.SPACE: FreeSpace,
    Job.Kind.SIZES: SizeScan,
    Job.Kind.SNAPSHOT: SnapshotJob,
    Job.Kind.OPEN: OpenBackup,
    Job.Kind.COMPARE: CompareJob,
    **dict.fromkeys(KEY_WRITES, WriteJob),
}

WAIT_SECONDS = 1.0

_running: set[int] = set()
"""The jobs that have a thread in this process."""


def launch(job: Job) -> threading.Thread:
    """Run the job in its own thread."""
    thread = threading.Thread(target=_run_in_thread, args=(job,), name=f"job-{job.pk}", daemon=True)
    thread.start()
    return thread


def launch_and_wait(job: Job) -> None:
    """Start the job and wait briefly, so that the next page shows the result of a quick job."""
    thread = launch(job)
    if thread is not None:  # tests replace `launch`
        thread.join(WAIT_SECONDS)


def record_heartbeats() -> None:
    """Keep this process's jobs from being marked as interrupted during a slow step."""
    if _running:
        Job.objects.filter(pk__in=_running.copy()).update(heartbeat_at=now())


def interrupt_all() -> None:
    """Mark this process's jobs as interrupted, because it is about to exit."""
    mark_interrupted(among=_running.copy())


def _run_in_thread(job: Job) -> None:
    _running.add(job.pk)
    try:
        # Personal credentials are never stored: they are passed to the thread and end with it.
        execute(job.pk, credentials=job.cluster.credentials)
    finally:
        _running.discard(job.pk)
        connections.close_all()


def execute(pk: int, credentials: PersonalCredentials | None = None) -> None:
    """Run the job with the primary key `pk` in the calling thread.

    `credentials` are the personal etcd credentials of the user who started the job."""
    job = Job.objects.select_related("cluster", "account").get(pk=pk)
    job.cluster.credentials = credentials
    WORKERS[job.kind](job).run()
