"""The background job that measures how much database space each key prefix uses.

The job reads all current (live) keys, and then replays the history since the last compaction. It
stores the sums for each prefix as `PrefixSize` rows.

On etcd, it reads only the current keys. For each part of a replay, etcd would read all later
revisions again while writes wait."""

from __future__ import annotations

import time
from dataclasses import asdict
from typing import Any

from django.template.defaultfilters import pluralize

from console.cluster_api import ClusterError, Reader
from console.cluster_api.walk import Walk
from console.domain.job_data import JobStep, SizesResult
from console.domain.maintenance.prefixes import Groups, rolled_up
from console.domain.maintenance.sizes import PrefixUsage
from console.domain.paging import EVERYTHING
from console.jobs.worker import Stopped, Worker, stage, steps_of
from console.models import Job, PrefixSize

KEYS_MAX = 5_000_000
EVENTS_MAX = 5_000_000
BLOCK_SECONDS = 5.0
"""The time limit for reading one part of the history."""
PAUSE_SHARE = 0.25
"""The pause after reading a page of keys, relative to the read's duration. It limits the load."""
SCANS_KEPT = 5


def stages(*, has_history: bool = True) -> list[JobStep]:
    steps = [stage("Database files", "files"), stage("Live keys", "live")]
    if has_history:
        steps.append(stage("Retained history", "history"))
    return [*steps, stage("Leases", "leases")]


class SizeScan(Worker):
    def __init__(self, job: Job, reader: Reader | None = None) -> None:
        super().__init__(job)
        self.reader = reader or Reader(job.cluster)
        self.result: SizesResult = job.result
        self.groups = Groups()

    def work(self) -> str:
        try:
            self._run_stages()
        except Stopped:
            self._save_results()  # an incomplete count is shown too, and marked as such
            raise
        self._save_results()
        return ""

    def _run_stages(self) -> None:
        handlers = {
            "files": self._read_file_sizes,
            "live": self._scan_live_keys,
            "history": self._scan_history,
            "leases": self._count_leases,
        }
        for step in steps_of(self.job):
            self.check_allowed()
            self.begin(step)
            try:
                handlers[step["id"]](step)
            except ClusterError as error:
                step["detail"] = error.message
                raise Stopped(f"{step['member']} could not be read.") from None

    def _read_file_sizes(self, step: JobStep) -> None:
        health = self.reader.health()
        self.result["members"] = [
            {
                "label": row.member.label,
                "size": row.member.status.db_size_bytes,
                "in_use": row.member.status.db_in_use_bytes,
                "quota": row.member.status.db_quota_bytes,
            }
            for row in health.rows
            if row.member.status
        ]
        answered = len(self.result["members"])
        self.finish(step, f"{answered} of {len(health.rows)} members")

    def _scan_live_keys(self, step: JobStep) -> None:
        walk = Walk(self.reader)
        began = time.monotonic()
        for page in walk:
            for key in page:
                self.groups.of(key.key).live(key)
            step["total"] = walk.total
            self.count(step, walk.seen)
            if walk.seen >= KEYS_MAX:
                self.finish(step, f"the first {walk.seen} of {walk.total} keys: scan limit reached")
                return
            time.sleep(PAUSE_SHARE * (time.monotonic() - began))
            began = time.monotonic()
        step["done"] = step["total"] = walk.seen
        self.result["revision"] = walk.revision
        passes_note = (
            f", in {walk.restarts + 1} passes because of a compaction" if walk.restarts else ""
        )
        self.finish(step, f"at revision {walk.revision}{passes_note}")

    def _scan_history(self, step: JobStep) -> None:
        newest, compacted = self.reader.retained(EVERYTHING)
        result = self.result
        result["newest"] = newest
        result["compacted"] = compacted
        step["total"] = newest - max(compacted, 1)
        events = 0
        at = compacted + 1
        first = compacted + 1
        result["read_to"] = at - 1
        while at <= newest:
            scan = self.reader.scan(EVERYTHING, start=at, until=newest, seconds=BLOCK_SECONDS)
            began = time.monotonic()
            for event in scan:
                self.groups.of(event.key).change(event)
                events += 1
                result["read_to"] = event.revision - 1
                self.count(step, max(0, event.revision - first))
            read_to = scan.covered().read_to
            if read_to < at and not scan.covered().is_complete:
                self.finish(step, f"read up to revision {at - 1} of {newest}: no response")
                return
            result["read_to"] = read_to
            at = read_to + 1
            if events >= EVENTS_MAX and at <= newest:
                self.finish(step, f"read up to revision {read_to} of {newest}: scan limit reached")
                return
            time.sleep(PAUSE_SHARE * (time.monotonic() - began))
        step["done"] = step["total"]
        self.finish(step, f"{events} change{pluralize(events)} since revision {max(1, compacted)}")

    def _count_leases(self, step: JobStep) -> None:
        count = len(self.reader.lease_ids())
        self.result["leases"] = count
        self.finish(step, f"{count} lease{pluralize(count)}")

    def _save_results(self) -> None:
        self.result["depth"] = self.groups.depth
        PrefixSize.objects.filter(job=self.job).delete()
        PrefixSize.objects.bulk_create(
            [
                PrefixSize(job=self.job, prefix=prefix, **asdict(usage))
                for prefix, usage in self.groups.sums.items()
            ]
        )
        old = Job.objects.filter(cluster=self.job.cluster, kind=Job.Kind.SIZES)
        for pk in old.exclude(pk=self.job.pk).values_list("pk", flat=True)[SCANS_KEPT - 1 :]:
            PrefixSize.objects.filter(job_id=pk).delete()


FIELDS = tuple(asdict(PrefixUsage()))


def usage_by_prefix(job: Job, depth: int) -> dict[bytes, PrefixUsage]:
    """Return the database usage that `job` measured, by key prefixes of `depth` segments."""
    measured: dict[bytes, PrefixUsage] = {}
    for row in PrefixSize.objects.filter(job=job):
        values: dict[str, Any] = {name: getattr(row, name) for name in FIELDS}
        measured[bytes(row.prefix)] = PrefixUsage(**values)
    return rolled_up(measured, depth)
