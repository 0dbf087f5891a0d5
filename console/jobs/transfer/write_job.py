"""The two jobs behind an import, copy, move, deletion or restore of many keys.

`CompareJob` computes the plan: the list of writes, one row for each key, that the user previews.
`WriteJob` writes the rows that the user has selected. A key is written only if it hasn't changed
since the preview:

- If the rows fit in one transaction, either all or none of them are written.
- Otherwise, they are written in batches, and changed keys are skipped.
- A list or a numbered item is skipped as a whole if any key in its folder has changed.

A failed request ends the job."""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Iterator, Sequence
from itertools import chain
from typing import Any, ClassVar

from console.audit_log import Outcome, etcdctl_for, recorded
from console.cluster_api import ClusterError, Denied, OutcomeUnknown, TooLarge, Unreachable, Writer
from console.cluster_api.identity import describe_user
from console.domain.byte_text import parse, show
from console.domain.job_data import JobStep, PlanResult, Reason, WriteStep
from console.domain.keys.txn import TxnResult, none_newer
from console.domain.roles import Role
from console.domain.transfer.differences import BadPlan, effect
from console.jobs.transfer.comparisons import Differences, blocks, check_cluster, differences
from console.jobs.transfer.plan import Expired, Plan, Row, open_plan
from console.jobs.worker import Actor, Stopped, Worker
from console.models import Cluster, Job
from kvserver.admin import batches
from kvserver.admin.imports.key_files import KeyFileError
from kvserver.client.key_ranges import KeyRange, after, one_key, prefix_range
from kvserver.client.txn import Delete, Txn
from kvserver.errors import TooManyOps

PLAN_LANES = (Job.Lane.KEYS, Job.Lane.COMPARE)
"""The lanes of the jobs that have a plan."""
SKIPPED_SHOWN = 20
READ_ATTEMPTS_MAX = 4
RANGE_KEYS_MAX = 10_000
"""The most keys that one transaction deletes by range. A larger deletion can stall a cluster."""
COMMAND_KEYS_MAX = 8
"""The most keys that the audit log lists in the etcdctl command of a batch."""


def has_written(job: Job) -> bool:
    """Whether the job has ended, and has written keys or may have."""
    if job.lane != Job.Lane.KEYS or job.state == Job.State.RUNNING:
        return False
    step: WriteStep = job.steps[0]
    return bool(step["done"] or step.get("is_unconfirmed"))


def _changes(rows: Sequence[Row]) -> list[batches.Change]:
    return [change for row in rows for change in row.difference.changes]


def _command_of(cluster: Cluster, rows: Sequence[Row]) -> str:
    """Describe the write of the first rows for the audit log."""
    command = etcdctl_for(cluster).txn(batches.txn_of(_changes(rows[:COMMAND_KEYS_MAX])))
    if len(rows) > COMMAND_KEYS_MAX:
        return f"# the first {COMMAND_KEYS_MAX} of {len(rows)} keys\n{command}"
    return command


def _consecutive_runs(rows: Sequence[Row]) -> list[list[Row]]:
    """Split rows at each gap in their numbers: 1, 2, 5 becomes [1, 2] and [5]."""
    runs: list[list[Row]] = []
    next_number: int | None = None
    for row in rows:
        if row.number != next_number:
            runs.append([])
        runs[-1].append(row)
        next_number = row.number + 1
    return runs


def _leases_of(row: Row) -> set[int]:
    return {change.lease for change in row.difference.changes if change.lease}


def batches_of(plan: Plan, rows: Iterator[Row]) -> Iterator[list[Row]]:
    if "move" in plan.counts():
        return batches.batched(rows, batches.OPS_MAX // 2)
    return plan.selected_by_folder() if plan.facts.lists else batches.batched(rows)


class _RetryingWriter(Writer):
    """Retries failed reads, so that a briefly busy member doesn't end a job. Writes aren't
    retried."""

    def _read(self, call: Any) -> Any:
        for _ in range(READ_ATTEMPTS_MAX - 1):
            try:
                return super()._read(call)
            except Unreachable:
                continue
        return super()._read(call)


class _PlanJob(Worker):
    """A job with one step, which processes a plan."""

    needs: ClassVar[Role] = Role.EDITOR

    def __init__(self, job: Job) -> None:
        super().__init__(job)
        self.writer = _RetryingWriter(job.cluster, job.account_name)
        self.step: JobStep = job.steps[0]
        self.result: PlanResult = job.result

    def work(self) -> str:
        """Open the plan and process it. Raises `Stopped` if the plan is invalid or has expired, a
        request fails, or the job may not continue."""
        self.check_allowed()
        self.begin(self.step, self.step["total"])
        try:
            with open_plan(self.result["plan"]) as plan:
                self.process(plan)
        except (BadPlan, KeyFileError) as error:
            raise Stopped(f"{str(error)[:1].upper()}{str(error)[1:]}.") from None
        except (Expired, FileNotFoundError):
            raise Stopped("The preview has expired. Preview the change again.") from None
        except ClusterError as error:
            if error.is_database_full:
                text = (
                    "The cluster has reached its quota, or has stopped this etcd user because its "
                    "writes would fill the database."
                )
                raise self._stopped(Reason.FULL, text) from None
            if isinstance(error, Denied):
                text = f"{describe_user(self.job.cluster)} doesn't have permission for these keys."
                raise self._stopped(Reason.DENIED, text) from None
            raise Stopped(f"The request failed: {error.message}.") from None
        self.finish(self.step)
        return ""

    def process(self, plan: Plan) -> None:
        raise NotImplementedError

    def _stopped(self, reason: Reason, text: str) -> Stopped:
        self.result["reason"] = reason
        return Stopped(text)


class CompareJob(_PlanJob):
    """Computes a plan. It changes no keys."""

    def process(self, plan: Plan) -> None:
        try:
            plan.fill(self._with_progress(differences(self.writer, plan)))
        finally:
            plan.source_path.unlink(missing_ok=True)

    def _with_progress(self, found: Differences) -> Differences:
        for count, difference in enumerate(found, 1):
            self.count(self.step, count)
            yield difference


class WriteJob(_PlanJob):
    """Writes the selected rows of a plan, and records the progress in the job's step."""

    step: WriteStep

    def process(self, plan: Plan) -> None:
        self.plan = plan
        self.step.update({"written": {}, "skipped": [], "skipped_count": 0, "revisions": []})
        self.step["unselected"] = sum(plan.counts().values()) - self.step["total"]
        first = next(plan.selected(), None)
        if first is not None:
            check_cluster(self.writer, plan, first.difference.key)
            self.revision = self.writer.newest_revision(one_key(first.difference.key))
        self.rows_max = batches.OPS_MAX
        self.guard = plan.list_guard()
        self.skipped_lists: set[bytes] = set()
        for batch in self._batches():
            # `is_split` is set if a single transaction was too large in an earlier attempt.
            is_atomic = len(batch) == self.step["total"] and not plan.facts.is_split
            self._write_batch(batch, is_atomic=is_atomic)
        if plan.facts.source is not None:
            source, target = parse(plan.facts.source), parse(plan.facts.folder)
            self.step["remaining"] = self._count_remaining(source, target)

    def _batches(self) -> Iterator[list[Row]]:
        plan = self.plan
        deletes_whole_range = bool(plan.facts.listed_at)
        if not deletes_whole_range and "move" not in plan.counts():
            return plan.selected_by_folder()
        rows = plan.selected()
        if deletes_whole_range and self.step["total"] > batches.OPS_MAX:
            parts = blocks(rows, RANGE_KEYS_MAX)
            # Only the parts that can't be deleted as ranges remain for the batches.
            rows = chain.from_iterable(part for part in parts if not self._delete_ranges(part))
        return batches_of(plan, rows)

    def _count_remaining(self, source: bytes, target: bytes) -> int | None:
        """Count the keys under `source`. If they were moved to a folder inside `source`, that
        folder doesn't count. A failure returns None, because all writes have already succeeded."""
        keys = prefix_range(source)
        try:
            revision = self.writer.newest_revision(keys)
            count = self.writer.count(keys, revision)
            if target != source and target.startswith(source):
                count -= self.writer.count(prefix_range(target), revision)
        except ClusterError:
            return None
        return count

    def _write_batch(self, rows: list[Row], *, is_atomic: bool) -> None:
        """Write `rows`, and skip those whose keys have changed since the preview. If the cluster
        rejects the transaction as too large, send several smaller transactions, and skip a
        row that is too large by itself.

        With `is_atomic`, write either all rows in one transaction or no row."""
        parts = deque([rows])
        while parts:
            part = parts.popleft()
            if len(part) > self.rows_max:
                parts.extendleft(reversed(batches.halves(part)))
                continue
            try:
                changed = self._write(part)
            except TooLarge as error:
                if len(part) == 1:
                    self._skip_too_large(part[0])
                    continue
                if is_atomic:
                    text = (
                        "The cluster doesn't allow a transaction of this size. "
                        "Resume to write the keys in several smaller transactions."
                    )
                    raise self._stopped(Reason.TOO_LARGE, text) from None
                if error.message == TooManyOps.message:
                    self.rows_max = len(part) - 1
                parts.extendleft(reversed(batches.halves(part)))
                continue
            conflicts = _changes([row for row in part if row.number in changed])
            self.skipped_lists.update(self.guard.units(conflicts))
            changed |= self._in_lists(part, self.skipped_lists)
            self._skip([row for row in part if row.number in changed])
            if is_atomic:
                return
            if changed and (others := [row for row in part if row.number not in changed]):
                parts.appendleft(others)  # nothing was written

    def _in_lists(self, rows: list[Row], folders: set[bytes]) -> set[int]:
        return {
            row.number for row in rows if folders.intersection(self.guard.units(_changes([row])))
        }

    def _delete_ranges(self, rows: list[Row]) -> bool:
        """Try to delete the keys of `rows` as ranges, in one transaction. Return False if they must
        be deleted one by one, for example because there are too many ranges or a key has changed
        since the preview."""
        ranges: dict[KeyRange, int] = {}
        for run in _consecutive_runs(rows):
            keys = [row.difference.key for row in run]
            ranges[KeyRange(keys[0], after(keys[-1]))] = len(keys)
        # `listed_at` is the revision at which the preview read the keys. If the cluster's revision
        # is lower now, as after a restore, comparing with `listed_at` can't detect changes.
        listed_at = self.plan.facts.listed_at
        if len(ranges) > batches.OPS_MAX or self.revision < listed_at:
            return False
        if any(self.writer.count(keys) != count for keys, count in ranges.items()):
            return False
        txn = Txn(
            tuple(none_newer(keys, listed_at) for keys in ranges),
            tuple(Delete(keys.start, keys.end) for keys in ranges),
        )
        try:
            return self._send(rows, txn, etcdctl_for(self.job.cluster).txn(txn)).succeeded
        except (TooLarge, Denied):  # the user may lack permission between the keys
            return False

    def _write(self, rows: list[Row]) -> set[int]:
        """Write `rows` in one transaction, and return an empty set. If a key has changed or its
        lease has ended, write nothing and return the numbers of the affected rows."""
        if skipped := self._in_lists(rows, self.skipped_lists):
            return skipped
        leases = {row.number: _leases_of(row) for row in rows}
        used = set(chain.from_iterable(leases.values()))
        if ended := {lease for lease in used if self.writer.lease_time(lease).is_gone}:
            return {number for number, row_leases in leases.items() if row_leases & ended}
        txn = self.guard.txn_of(_changes(rows))
        result = self._send(rows, txn, _command_of(self.job.cluster, rows))
        if result.succeeded:
            self.guard.note_written(_changes(rows), result.revision)
            return set()
        now = {key.key: key.mod_revision for answer in result.answers for key in answer.keys}
        return self._in_lists(rows, self.guard.broken_units(now)) | {
            row.number
            for row in rows
            if any(now.get(change.key, 0) != change.base for change in row.difference.changes)
        }

    def _send(self, rows: list[Row], txn: Txn, command: str) -> TxnResult:
        """Send the transaction that writes `rows`. The rows are first marked as sent in the plan,
        so that Undo includes them even if no response arrives or the console stops."""
        self.check_allowed()
        self.step["is_unconfirmed"] = True
        self.save()
        self.plan.mark(rows, self.revision)
        counts = Counter(row.difference.kind for row in rows)
        action = f"{self.job.kind} keys"
        title = self.plan.facts.title
        try:
            with recorded(
                Actor.of(self.job), action, title, command=command, writer=self.writer
            ) as audit:
                result = self.writer.txn(txn)
                audit.outcome = Outcome.DONE if result.succeeded else Outcome.CONFLICT
                self.revision = result.revision
                audit.revision_after = result.revision
                audit.detail = effect(counts, is_past=True) if result.succeeded else ""
        except ClusterError as error:
            if not isinstance(error, OutcomeUnknown):
                self._record(rows, 0)
            raise
        if result.succeeded:
            self.step["written"] = dict(counts + Counter(self.step["written"]))
            self.step["revisions"][1:] = [result.revision]  # keeps the first revision
            self.step["done"] += len(rows)
        self._record(rows, result.revision if result.succeeded else 0)
        return result

    def _record(self, rows: list[Row], revision: int) -> None:
        """Mark `rows` as written at `revision`. If `revision` is 0, mark them as not written."""
        if revision:
            self.plan.mark(rows, before=revision - 1, is_written=True)
        else:
            self.plan.mark(rows, before=0, is_written=False)
        self.step["is_unconfirmed"] = False

    def _skip(self, rows: list[Row]) -> None:
        names = [*self.step["skipped"], *(show(row.difference.key) for row in rows)]
        self.step["skipped"] = names[:SKIPPED_SHOWN]
        self.step["skipped_count"] += len(rows)

    def _skip_too_large(self, row: Row) -> None:
        names = [*self.step.get("too_large", ()), show(row.difference.key)]
        self.step["too_large"] = names[:SKIPPED_SHOWN]
        self.step["too_large_count"] = self.step.get("too_large_count", 0) + 1
