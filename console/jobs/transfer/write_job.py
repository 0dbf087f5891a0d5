"""The background jobs that import keys, or restore ("rewind") keys to an earlier revision.

One job computes the preview if that takes long. Another writes the changes in batches, each with a
`JobBatch` row and an audit row. A batch with a conflict is skipped, but a failed call ends the job.
The parameters are stored in `Job.result`."""

from __future__ import annotations

import json
from collections.abc import Iterator
from itertools import islice
from typing import Any, ClassVar

from console.cluster_api import ClusterError, Reader, Unreachable, Writer
from console.cluster_api.limited_reader import within_own_ranges
from console.domain.byte_text import show
from console.domain.roles import Role
from console.domain.transfer.batches import BatchResult, already_applied
from console.domain.transfer.move import Move
from console.domain.transfer.plan import Plan
from console.domain.transfer.revert import Revert, rewind_of
from console.domain.transfer.rewind import VALUES_AT_ONCE, Rewind
from console.encryption import decrypt, encrypt
from console.jobs.transfer import differences, import_file
from console.jobs.transfer.import_file import Source
from console.jobs.transfer.write_batch import write_batch
from console.jobs.worker import Actor, JobStep, Stopped, Worker, stage
from console.models import Job, JobBatch
from kvserver.admin.batches import Change, Leased, batched
from kvserver.admin.key_files import KeyFileError
from kvserver.client.key_ranges import one_key

CONFLICTS_KEPT = 20
READS_TRIED = 4


class _RetryingReader(Writer):
    """Retries failed reads, so that a briefly busy member doesn't end a job. Writes aren't
    retried."""

    def _read(self, call: Any) -> Any:
        for _ in range(READS_TRIED - 1):
            try:
                return super()._read(call)
            except Unreachable:
                continue
        return super()._read(call)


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
            raise Stopped(f"Invalid file: {error}.") from None
        except FileNotFoundError:
            raise Stopped("The file is no longer available. Upload it again.") from None
        except ClusterError as error:
            raise Stopped(f"Reading failed: {error.code}: {error.message}") from None
        return ""

    def process(self, step: JobStep) -> None:
        raise NotImplementedError


class CompareJob(_KeysJob):
    """The job that computes and stores the preview of an import or a rollback. It changes no
    keys."""

    def process(self, step: JobStep) -> None:
        plan = self.job_plan(step)
        # Encrypted, because the plan contains values of the cluster.
        self.job.result["plan"] = encrypt(json.dumps(plan.to_json()))
        self.finish(step)

    def job_plan(self, step: JobStep) -> Plan:
        reader = _RetryingReader(self.job.cluster)
        if "source" in self.params:
            source = Source(**self.params["source"])
            base = reader.newest_revision(one_key(import_file.first_key(source)))
            found = import_plan(reader, source, base)
        else:
            rewind = rewind_of(self.params["rewind"])
            base = reader.newest_revision(rewind.keys)
            found = rewind_plan(reader_for(rewind, reader), rewind, base)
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
    with differences.recording(source) as record:
        for number, (entry, now, change) in enumerate(
            import_file.compared(reader, source, base), 1
        ):
            if change:
                plan.add(entry.key, change.kind, change)
                record(change)
            elif now is None:
                plan.leave_out(entry.key)
            else:
                plan.counts["same" if now.value == entry.value else "skipped"] += 1
            yield number, plan


def reader_for(rewind: Rewind, reader: Reader) -> Reader:
    """A rewind must see its whole range. A revert covers the keys that the timeline showed,
    which may be in several permitted ranges."""
    return within_own_ranges(reader) if isinstance(rewind, Revert) else reader


def rewind_plan(reader: Reader, rewind: Rewind, base: int) -> Iterator[tuple[int, Plan]]:
    """Build the preview of a rollback by comparing the keys at revision `base` with those at the
    earlier revision in `rewind`. Yields (number of keys compared, preview so far)."""
    plan = Plan(base)
    yield 0, plan
    found = rewind.differences(reader, base)
    while block := list(islice(found, VALUES_AT_ONCE)):
        left_out = rewind.left_out(reader, block)
        for difference in block:
            if difference is None:
                plan.counts["same"] += 1
            elif difference.is_skipped:
                plan.counts["skipped"] += 1
            elif difference.key in left_out:
                plan.leave_out(difference.key)
            else:
                plan.add(difference.key, difference.kind)
        yield sum(plan.counts.values()), plan


class _WriteJob(_KeysJob):
    action: ClassVar[str]
    together: ClassVar[int] = 1
    """The number of consecutive changes that must be in the same transaction."""

    def changes(self, reader: Reader) -> Iterator[Change]:
        raise NotImplementedError

    @property
    def target(self) -> str:
        raise NotImplementedError

    def process(self, step: JobStep) -> None:
        writer = _RetryingReader(self.job.cluster)
        actor = Actor.of(self.job)
        last = self.job.batches.last()  # only a resumed job starts with batches
        changes = _after(bytes(last.last), self.changes(writer)) if last else self.changes(writer)
        is_in_doubt = "resumes" in self.params
        batches = batched(changes, together=self.together)
        for number, batch in enumerate(batches, last.number + 1 if last else 1):
            if is_in_doubt and _is_applied(writer, batch):
                result = already_applied(number, batch)
            else:
                is_in_doubt = False
                result = write_batch(actor, writer, self.action, self.target, number, batch)
            keep_result(self.job, result)
            if result.state in {"failed", "unknown"}:
                raise Stopped(_failure_text(result))
            self.count(step, step["done"] + len(batch))
        self.finish(step)


def _after(key: bytes, changes: Iterator[Change]) -> Iterator[Change]:
    """Skip the changes up to and including `key`. They are computed at the plan's revision, so
    every run has the same order."""
    if not any(change.key == key for change in changes):
        raise Stopped("The plan has changed, so the job can't be resumed.")
    return changes


def _is_applied(reader: Reader, batch: list[Change]) -> bool:
    """Check whether the keys are as the batch leaves them. An interrupted job may have written a
    batch without recording it."""
    current = reader.keys_at([change.key for change in batch], 0)
    return all(
        key is None
        if change.value is None
        else key is not None and key.value == change.value and key.mod_revision != change.base
        for change, key in zip(batch, current, strict=True)
    )


def _failure_text(result: BatchResult) -> str:
    outcome = " It may or may not have been written." if result.state == "unknown" else ""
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
        self.job.refresh_from_db(fields=["state"])
        if self.job.state != Job.State.INTERRUPTED:  # resuming needs the file
            Source(**self.params["source"]).forget()

    @property
    def target(self) -> str:
        return str(self.params["source"]["name"])

    def changes(self, reader: Reader) -> Iterator[Change]:
        source = Source(**self.params["source"])
        if source.is_copy:
            yield from differences.selected(source, int(self.params["selection"], 16))
            return
        for _, _, change in import_file.compared(reader, source, int(self.params["base"])):
            if change:
                yield change


class RewindJob(_WriteJob):
    action = "rewind range"

    @property
    def target(self) -> str:
        return rewind_of(self.params["rewind"]).description

    def changes(self, reader: Reader) -> Iterator[Change]:
        rewind = rewind_of(self.params["rewind"])
        reader = reader_for(rewind, reader)
        return rewind.changes(reader, int(self.params["base"]), Leased(self.params["leases"]))


class MoveJob(_WriteJob):
    action = "move keys"
    together = 2

    @property
    def target(self) -> str:
        return Move.from_json(self.params["move"]).description

    def changes(self, reader: Reader) -> Iterator[Change]:
        return Move.from_json(self.params["move"]).changes(reader, int(self.params["base"]))


def stages(title: str, total: int) -> list[JobStep]:
    return [stage(title, "keys") | {"total": total}]
