"""Compacts the MVCC store. The compact revision changes at once, and a job then removes the old
records in short steps (spec/kv.md §9).

`Store.compact` records the compaction as scheduled, and reads below its revision fail from then on.
Jobs run in the order of their compactions. Each job:

1. Waits for the running reads below its revision. A long Range runs in steps, and would otherwise
   miss the keys whose records were removed between two steps.
2. Removes the superseded revisions from the key index.
3. Removes their records from the backend, and meanwhile computes the checksum for HashKV
   (spec/kv.md X5).
4. Records the compaction as finished.

If the process is killed before step 4, the next start repeats the job. A key's oldest records are
removed first: if its tombstone were removed before its last put, a restart in between would bring
the deleted key back.
"""

from __future__ import annotations

from collections import deque
from typing import Final, NamedTuple

from kvserver.limits import COMPACTION_BATCH_REVISIONS, WorkLimits
from kvserver.platform import failpoints
from kvserver.storage.backend.api import Backend, Pair, RecordRange
from kvserver.storage.backend.tables import (
    FINISHED_COMPACT_REVISION,
    META,
    SCHEDULED_COMPACT_REVISION,
)
from kvserver.storage.mvcc import key_history
from kvserver.storage.mvcc.hash_scan import HashScan, KVHash
from kvserver.storage.mvcc.index import Index
from kvserver.storage.mvcc.key_history import KeyHistory
from kvserver.storage.mvcc.open_reads import OpenReads
from kvserver.storage.mvcc.revision import RevisionKey, bound_after, main_of, revision_key

NEVER_COMPACTED: Final = -1
HASHES_MAX: Final = 10
"""The number of recent compactions whose KV hash is kept for HashKV requests (X5)."""
BACKEND_PAGE_BYTES: Final = 4096
# The two bytes of a revision key that choose its shard in `_RevisionSet`: the second-lowest byte of
# the main revision, and the second-lowest byte of the sub revision.
_MAIN_SHARD_BYTE: Final = 6
_SUB_SHARD_BYTE: Final = 15


class _RevisionSet:
    """A set of revisions, split into 256 shards. Resizing a single set of a million revisions would
    block the event loop."""

    def __init__(self) -> None:
        self._shards: list[set[RevisionKey]] = [set() for _ in range(256)]

    def shard(self, revision: RevisionKey) -> set[RevisionKey]:
        """Return the shard that holds `revision`.

        If all shards grew at the same rate, they would all be resized at the same moment. So up to
        256 consecutive revisions go to the same shard."""
        return self._shards[revision[_MAIN_SHARD_BYTE] ^ revision[_SUB_SHARD_BYTE]]

    def excluding(self, pairs: list[Pair]) -> list[Pair]:
        """Return the records whose revisions are not in the set."""
        return [(key, record) for key, record in pairs if key not in self.shard(key)]

    def take(self, pairs: list[Pair]) -> list[RevisionKey]:
        """Remove the revision keys of `pairs` from this set, and return those that were present."""
        taken = [revision for revision, _ in pairs if revision in self.shard(revision)]
        for revision in taken:
            self.shard(revision).remove(revision)
        return taken


class Compactions:
    """Tracks a store's unfinished compactions and the hashes of the finished ones."""

    def __init__(self, backend: Backend, index: Index, limits: WorkLimits) -> None:
        self.limits = limits
        self.backend = backend
        self.index = index
        self.batch_revisions = COMPACTION_BATCH_REVISIONS
        """The number of records removed between two pauses (`--compaction-batch-limit`)."""
        self.jobs: deque[CompactionJob] = deque()
        self.finished_revision = NEVER_COMPACTED
        self.removed_records = 0
        self.hashes: deque[KVHash] = deque(maxlen=HASHES_MAX)
        self.open_reads = OpenReads()
        """The Range and HashKV requests in progress, which a compaction has to wait for."""

    def schedule(
        self, revision: int, previous: int, *, may_keep_hash: bool = True
    ) -> CompactionJob:
        """Queue a compaction to `revision`, and return its job. `previous` is the revision of the
        preceding compaction."""
        # Keep the hash only if the previous compaction has removed all its records (X5).
        keeps_hash = may_keep_hash and previous == self.finished_revision
        job = CompactionJob(self, revision, previous, keeps_hash)
        failpoints.hit("compactBeforeCommitScheduledCompact")
        self.backend.put(META, SCHEDULED_COMPACT_REVISION, revision_key(revision, 0))
        failpoints.hit("compactAfterCommitScheduledCompact")
        self.jobs.append(job)
        return job

    def restore(self, index: Index) -> CompactionJob | None:
        """Switch to a rebuilt key index, and drop all queued compaction jobs. If the backend
        records an unfinished compaction, return a job that repeats it (Z5)."""
        for job in self.jobs:
            job.is_finished = True
        self.jobs.clear()
        self.hashes.clear()
        self.index = index
        self.finished_revision = self._stored_revision(FINISHED_COMPACT_REVISION)
        scheduled = self._stored_revision(SCHEDULED_COMPACT_REVISION)
        if scheduled <= self.finished_revision:
            return None
        # Don't keep this job's hash. Some records may be removed already, so the hash would differ
        # from that of other members (X5).
        self.jobs.append(CompactionJob(self, scheduled, self.finished_revision, keeps_hash=False))
        return self.jobs[0]

    def _stored_revision(self, key: bytes) -> int:
        stored = self.backend.get_from(META, key)
        return NEVER_COMPACTED if stored is None else main_of(stored)

    def finish(self, job: CompactionJob, kv_hash: KVHash | None) -> None:
        """Remove `job`, the oldest job, from the queue, and record its compaction as finished."""
        self.jobs.popleft()
        if kv_hash is not None:
            self.hashes.append(kv_hash)
        self.finished_revision = job.revision
        self.index.forget_changes(job.revision)
        failpoints.hit("compactBeforeSetFinishedCompact")
        self.backend.put(META, FINISHED_COMPACT_REVISION, revision_key(job.revision, 0))
        failpoints.hit("compactAfterSetFinishedCompact")


class CompactionStep(NamedTuple):
    """The work done in one step of a compaction, which determines the pause after that step."""

    batches: float = 0.0
    """The number of removed records, divided by `--compaction-batch-limit`."""
    dirty_bytes: int = 0
    """The estimated size of the database pages that the step has modified."""


WAITED: Final = CompactionStep(batches=1.0)
"""The result of a compaction step that removed nothing, because it had to wait for running reads.
It is followed by the same pause as a full batch of removals."""


class CompactionJob:
    """Removes the old revisions of one compaction. Call `step` until it returns True.

    The first pass removes revisions from the key index. The second pass hashes the records and
    removes them from the backend. It runs in revision order, so each page is written only once."""

    __slots__ = (
        "_bound",
        "_compactions",
        "_keeps_hash",
        "_limits",
        "_next_key",
        "_oldest_removed",
        "_removable",
        "_scan",
        "is_finished",
        "last_step",
        "revision",
    )

    def __init__(
        self, compactions: Compactions, revision: int, previous: int, keeps_hash: bool
    ) -> None:
        self.revision = revision
        self.is_finished = False
        self.last_step = CompactionStep()
        self._compactions = compactions
        self._limits = compactions.limits
        self._keeps_hash = keeps_hash
        self._bound = bound_after(revision)
        self._next_key: bytes | None = b""
        """The next key to compact in the key index, or None when all keys are done."""
        self._removable = _RevisionSet()
        """Revisions that are removed from the index, but not yet from the backend."""
        self._oldest_removed = self._bound
        """The oldest revision that this compaction removes. The scan of the backend starts there,
        unless a hash of all records is needed."""
        step_records = min(
            self._limits.compaction_step_records, max(compactions.batch_revisions, 1)
        )
        self._scan = HashScan(
            compactions.backend, revision, previous, self._removable.excluding, step_records
        )

    def step(self) -> bool:
        """Do the next short part of the compaction. Return True when the compaction is finished."""
        if self.is_finished:
            return True
        compactions = self._compactions
        index = self._compactions.index
        self.last_step = CompactionStep()
        if compactions.jobs[0] is not self:
            compactions.jobs[0].step()
        elif index.deletions and index.deletions[0].main <= self.revision:
            # Finish large deletions first, because the compaction needs their tombstones.
            index.step_deletions()
        elif compactions.open_reads.is_any_below(self.revision):
            self.last_step = WAITED
        elif self._next_key is not None:
            self._remove_from_index()
        else:
            self._remove_from_backend()
        return self.is_finished

    def upcoming(self) -> RecordRange | None:
        """Return the range of records that the next step reads, or None if it reads none."""
        return self._scan.upcoming() if self._next_key is None else None

    def _take_next_keys(self) -> list[tuple[bytes, KeyHistory, int]]:
        """Return the next keys to compact, as (key, history, number of revisions to remove), and
        move `_next_key` past them."""
        batch: list[tuple[bytes, KeyHistory, int]] = []
        keys_seen = 0
        histories_seen = 0
        records_left = self._limits.compaction_step_records
        while self._next_key is not None and keys_seen < self._limits.compaction_step_keys:
            page, self._next_key = self._compactions.index.compactable(
                self._next_key, self._limits.compaction_page_keys
            )
            keys_seen += self._limits.compaction_page_keys
            for key, history in page:
                count = key_history.removable(history, self.revision, self._bound)
                if count and records_left:
                    batch.append((key, history, min(count, records_left)))
                records_left -= count
                histories_seen += 1
                if records_left < 0:
                    self._next_key = key  # this key has more revisions to remove
                    return batch
                if histories_seen >= self._limits.compaction_step_histories:
                    self._next_key = key + b"\0"
                    return batch
        return batch

    def _remove_from_index(self) -> None:
        removed: list[RevisionKey] = []
        for key, history, count in self._take_next_keys():
            for revision in key_history.revisions(history, 0, count):
                self._removable.shard(revision).add(revision)
                removed.append(revision)
            self._compactions.index.remove_oldest(key, history, count)
        if not self._keeps_hash:
            self._oldest_removed = min([self._oldest_removed, *removed])
            self._scan.skip_to(self._oldest_removed)

    def _remove_from_backend(self) -> None:
        compactions = self._compactions
        failpoints.hit("compactAfterAcquiredBatchTxLock")
        self.is_finished = self._scan.step()
        revisions = self._removable.take(self._scan.last_read)
        if revisions:
            failpoints.hit("compactBeforeCommitBatch")
            compactions.backend.remove_revisions(revisions)
            failpoints.hit("compactAfterCommitBatch")
            compactions.removed_records += len(revisions)
            read_bytes = sum([len(key) + len(record) for key, record in self._scan.last_read])
            self.last_step = CompactionStep(
                len(revisions) / max(compactions.batch_revisions, 1),
                min(read_bytes, len(revisions) * BACKEND_PAGE_BYTES),
            )
        if self.is_finished:
            compactions.finish(self, self._scan.result() if self._keeps_hash else None)
