"""The background jobs that import keys, or restore ("rewind") keys to an earlier revision.

One job computes the preview if that takes long. Another writes the changes in batches, each with a
`JobBatch` row and an audit row. A batch with a conflict is skipped, but a failed call ends the job.
The parameters are stored in `Job.result`."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any, ClassVar

from console.cluster_api import ClusterError, Reader, Unreachable, Writer
from console.domain.byte_text import show
from console.domain.roles import Role
from console.domain.transfer.batches import BatchResult
from console.domain.transfer.plan import Plan
from console.domain.transfer.rewind import Rewind
from console.encryption import decrypt, encrypt
from console.jobs.transfer import import_file
from console.jobs.transfer.import_file import Source
from console.jobs.transfer.write_batch import write_batch
from console.jobs.worker import Actor, Step, Stopped, Worker, stage
from console.models import Job, JobBatch
from kvserver.client.batches import Change, batched
from kvserver.client.key_files import KeyFileError
from kvserver.client.key_ranges import one_key

CONFLICTS_KEPT = 20
READS_TRIED = 4


class _RetryingReader(Writer):
    """Retries failed reads, so that a briefly busy member doesn't end a job. Writes aren't
    retried."""

    def _read(self, method: Any, request: Any) -> Any:
        for _ in range(READS_TRIED - 1):
            try:
                return super()._read(method, request)
            except Unreachable:
                continue
        return super()._read(method, request)


class _KeysJob(Worker):
    needs: ClassVar[Role] = Role.EDITOR

    def __init__(self, job: Job, dependencies: Any = None) -> None:
        super().__init__(job)
        self.params: dict[str, Any] = job.result

    def work(self) -> str:
        self.check_allowed()
        [step] = self.job.steps
        self.begin(step, step["total"])
        try:
            self.process(step)
        except KeyFileError as error:
            raise Stopped(f"The file: {error}.") from None
        except FileNotFoundError:
            raise Stopped("The file is not here any more: send it again.") from None
        except ClusterError as error:
            raise Stopped(f"Reading failed: {error.code}: {error.message}") from None
        return ""

    def process(self, step: Step) -> None:
        raise NotImplementedError


class CompareJob(_KeysJob):
    """The job that computes and stores the preview of an import or a rollback. It changes no
    keys."""

    def process(self, step: Step) -> None:
        plan = self.job_plan(step)
        # Encrypted, because the plan contains values of the cluster.
        self.job.result["plan"] = encrypt(json.dumps(plan.to_json()))
        self.finish(step)

    def job_plan(self, step: Step) -> Plan:
        reader = _RetryingReader(self.job.cluster)
        if "source" in self.params:
            source = Source(**self.params["source"])
            base = reader.newest_revision(one_key(import_file.first_entry(source).key))
            found = import_plan(reader, source, base)
        else:
            rewind = Rewind.from_json(self.params["rewind"])
            found = rewind_plan(reader, rewind, reader.newest_revision(rewind.keys))
        plan = Plan(0)
        for done, so_far in found:
            plan = so_far
            self.count(step, done)
        step["done"] = step["total"] = sum(plan.counts.values())
        return plan


def kept_plan(job: Job) -> Plan:
    """Return the import or rewind plan that a finished `CompareJob` has stored."""
    return Plan.from_json(json.loads(decrypt(job.result["plan"])))


def import_plan(reader: Reader, source: Source, base: int) -> Iterator[tuple[int, Plan]]:
    """Compare an import file with the cluster; yield (entries compared, plan so far)."""
    plan = Plan(base)
    yield 0, plan
    for number, (entry, now, change) in enumerate(import_file.compared(reader, source, base), 1):
        plan.with_lease += bool(entry.lease)
        if change:
            plan.add(entry.key, change.kind, change)
        else:
            plan.counts["same" if now and now.value == entry.value else "skipped"] += 1
        yield number, plan


def rewind_plan(reader: Reader, rewind: Rewind, base: int) -> Iterator[tuple[int, Plan]]:
    """Build the preview of a rollback by comparing the keys at revision `base` with those at the
    earlier revision in `rewind`. Yields (number of keys compared, preview so far)."""
    plan = Plan(base)
    yield 0, plan
    for number, difference in enumerate(rewind.differences(reader.part, base), 1):
        if difference is None:
            plan.counts["same"] += 1
        else:
            plan.add(difference.key, difference.kind)
        yield number, plan


class _WriteJob(_KeysJob):
    action: ClassVar[str]

    def changes(self, reader: Reader) -> Iterator[Change]:
        raise NotImplementedError

    @property
    def target(self) -> str:
        raise NotImplementedError

    def process(self, step: Step) -> None:
        writer = _RetryingReader(self.job.cluster)
        actor = Actor.of(self.job)
        for number, batch in enumerate(batched(self.changes(writer)), 1):
            result = write_batch(actor, writer, self.action, self.target, number, batch)
            keep_result(self.job, result)
            if result.state in {"failed", "unknown"}:
                raise Stopped(_failure_text(result))
            self.count(step, step["done"] + len(batch))
        self.finish(step)


def _failure_text(result: BatchResult) -> str:
    outcome = " Whether it was written is not known." if result.state == "unknown" else ""
    return f"Batch {result.number} failed: {result.detail}.{outcome}"


def keep_result(job: Job, result: BatchResult) -> None:
    JobBatch.objects.create(
        job=job,
        number=result.number,
        changes=result.changes,
        first=result.first,
        last=result.last,
        state=result.state,
        revision=result.revision,
        conflicts=[show(key) for key in result.conflicts[:CONFLICTS_KEPT]],
        conflicts_more=max(0, len(result.conflicts) - CONFLICTS_KEPT),
        detail=result.detail,
    )


class ImportJob(_WriteJob):
    action = "import keys"

    def run(self) -> None:
        super().run()
        Source(**self.params["source"]).forget()

    @property
    def target(self) -> str:
        return str(self.params["source"]["name"])

    def changes(self, reader: Reader) -> Iterator[Change]:
        source = Source(**self.params["source"])
        for _, _, change in import_file.compared(reader, source, int(self.params["base"])):
            if change:
                yield change


class RewindJob(_WriteJob):
    action = "rewind range"

    @property
    def target(self) -> str:
        return Rewind.from_json(self.params["rewind"]).description

    def changes(self, reader: Reader) -> Iterator[Change]:
        rewind = Rewind.from_json(self.params["rewind"])
        return rewind.changes(reader, int(self.params["base"]), takes_leases=self.params["leases"])


def stages(title: str, total: int) -> list[Step]:
    return [stage(title, "keys") | {"total": total}]
