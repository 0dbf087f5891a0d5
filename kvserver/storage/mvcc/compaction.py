"""Compaction: the compact revision changes at once, superseded records are removed in steps
(spec/kv.md §9).

After `Store.compact`, reads below the revision fail, and the compaction is recorded as scheduled.
Its job computes the hash up to that revision (X5), removes superseded records, and records the
compaction as finished. If the process is killed in between, the next start repeats the job;
removing a record twice does nothing. A key loses its oldest records first, so a partial removal
can't make a deleted key reappear.

Jobs run in the order of their compactions. Before its first removal, a job waits for reads below
its revision.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final, NamedTuple, Protocol

from kvserver.limits import COMPACTION_BATCH_REVISIONS
from kvserver.platform import failpoints
from kvserver.storage.backend.api import Pair, Span
from kvserver.storage.backend.tables import (
    FINISHED_COMPACT_REVISION,
    META,
    SCHEDULED_COMPACT_REVISION,
)
from kvserver.storage.mvcc import key_history
from kvserver.storage.mvcc.hash import HashScan, KVHash
from kvserver.storage.mvcc.key_history import KeyHistory
from kvserver.storage.mvcc.open_reads import OpenReads
from kvserver.storage.mvcc.revision import (
    RevisionKey,
    bound_after,
    is_tombstone,
    main_of,
    revision_key,
)

if TYPE_CHECKING:
    from kvserver.storage.mvcc.store import Store

HASHES_MAX: Final = 10
"""Compaction hashes that are remembered (X5)."""
STEP_RECORDS: Final = 1000
"""Records hashed in one step. A write may have to wait for two or three steps."""
PAGE_KEYS: Final = 250
STEP_KEYS: Final = 10_000
"""Keys that one step looks at, a page at a time. Most have nothing to remove."""
STEP_HISTORIES: Final = 1000
"""Histories that one step searches."""


class Removal(NamedTuple):
    """A change of a key that is going to be removed; the record is None if it deleted the key."""

    key: bytes
    revision: int
    record: bytes | None


class CompactionRange(NamedTuple):
    """`previous`: the compact revision before."""

    previous: int
    revision: int
    is_resumed: bool
    """Some records may have been removed before the last restart."""


class Archive(Protocol):
    """Stores removed records, if an archive is configured (storage/revision_archive.py)."""

    @property
    def is_writing(self) -> bool: ...

    def add(self, compaction: CompactionRange, removals: Sequence[Removal]) -> None: ...


class _RevisionSet:
    """A set in 256 shards: one set of a million revisions blocks the event loop when it grows."""

    def __init__(self) -> None:
        self._shards: list[set[RevisionKey]] = [set() for _ in range(256)]

    def shard(self, revision: RevisionKey) -> set[RevisionKey]:
        """Chosen by the second lowest bytes of main and sub. With the lowest ones, all shards would
        grow at the same moment."""
        return self._shards[revision[6] ^ revision[15]]


class Compactions:
    """The compactions of a store that are not finished, and the hashes of those that are."""

    __slots__ = (
        "_store",
        "archive",
        "batch_revisions",
        "finished_revision",
        "hashes",
        "jobs",
        "open_reads",
    )

    def __init__(self, store: Store) -> None:
        self._store = store
        self.batch_revisions = COMPACTION_BATCH_REVISIONS
        """Records removed per step; `--compaction-batch-limit`."""
        self.archive: Archive | None = None
        self.jobs: deque[CompactionJob] = deque()
        self.finished_revision = store.compact_revision
        self.hashes: deque[KVHash] = deque(maxlen=HASHES_MAX)
        self.open_reads = OpenReads()
        """Ranges and hashes that are being read."""

    def schedule(self, revision: int) -> CompactionJob:
        store = self._store
        previous = store.compact_revision
        # A hash is only worth keeping if everything up to the previous one is gone (X5).
        compaction = CompactionRange(previous, revision, is_resumed=False)
        job = CompactionJob(store, compaction, hashes=previous == self.finished_revision)
        store.compact_revision = revision
        failpoints.hit("compactBeforeCommitScheduledCompact")
        store.backend.put(META, SCHEDULED_COMPACT_REVISION, revision_key(revision, 0))
        failpoints.hit("compactAfterCommitScheduledCompact")
        self.jobs.append(job)
        return job

    def resume(self, revision: int) -> CompactionJob:
        """Repeat an interrupted compaction. Some records may be removed already, so its hash
        couldn't be compared with that of other members (X5)."""
        compaction = CompactionRange(self._store.compact_revision, revision, is_resumed=True)
        job = CompactionJob(self._store, compaction, hashes=False)
        self._store.compact_revision = revision
        self.jobs.append(job)
        return job

    def restart(self, finished: int) -> None:
        """The store has been replaced: jobs of the old store are dropped."""
        for job in self.jobs:
            job.is_finished = True
        self.jobs.clear()
        self.hashes.clear()
        self.finished_revision = finished

    def finish(self, job: CompactionJob, found: KVHash | None) -> None:
        self.jobs.popleft()
        if found is not None:
            self.hashes.append(found)
        self.finished_revision = job.revision
        failpoints.hit("compactBeforeSetFinishedCompact")
        self._store.backend.put(META, FINISHED_COMPACT_REVISION, revision_key(job.revision, 0))
        failpoints.hit("compactAfterSetFinishedCompact")


class CompactionJob:
    """The background part of one compaction. `step` until it is True.

    Three passes, each in steps: over the keys, to know which records will go; over the records, for
    the hash of what stays; over the keys again, to remove. Without a hash only the last.
    """

    __slots__ = (
        "_archived",
        "_bound",
        "_collected",
        "_compaction",
        "_hash",
        "_is_collecting",
        "_next_key",
        "_removable",
        "_scan",
        "_store",
        "is_finished",
        "revision",
    )

    def __init__(self, store: Store, compaction: CompactionRange, hashes: bool) -> None:
        revision = self.revision = compaction.revision
        self._compaction = compaction
        self.is_finished = False
        self._store = store
        self._bound = bound_after(revision)
        self._next_key: bytes | None = b""
        """Where the pass over the keys continues; None at its end."""
        self._collected = 0
        """Revisions of that key which the first pass has seen already."""
        self._is_collecting = hashes
        """Whether the first pass is under way."""
        self._removable = _RevisionSet()
        self._scan = (
            HashScan(store.backend, revision, compaction.previous, self._kept, STEP_RECORDS)
            if hashes
            else None
        )
        self._hash: KVHash | None = None
        self._archived: list[RevisionKey] | None = None
        """Records that are removed as soon as they have been archived."""

    def step(self) -> bool:
        """Go on for at most limits.SLICE_SECONDS_MAX; True when the compaction is finished."""
        if self.is_finished:
            return True
        first = self._store.compactions.jobs[0]
        if first is not self:
            first.step()
            return False
        index = self._store.index
        if index.deletions and index.deletions[0].main <= self.revision:
            index.step_deletions()  # the passes need these tombstones in the histories
        elif self._is_collecting:
            self._collect_removable()
        elif self._scan is not None:
            if self._scan.step():
                self._hash = self._scan.result()
                self._scan = None
        elif self._archived is not None:
            archive = self._store.compactions.archive
            if archive is None or not archive.is_writing:
                archived, self._archived = self._archived, None
                self._discard(archived)
        elif not self._store.compactions.open_reads.is_any_below(self.revision):
            self._remove()
        return self.is_finished

    @property
    def is_removing(self) -> bool:
        """Whether the first two passes are over."""
        return self._scan is None

    def upcoming(self) -> Span | None:
        """Records that the next step reads: those that are hashed."""
        return None if self._scan is None or self._is_collecting else self._scan.upcoming()

    def _next_batch(self, revisions_max: int) -> list[tuple[bytes, KeyHistory, list[RevisionKey]]]:
        """The next keys that lose revisions, with their histories and these revisions."""
        batch: list[tuple[bytes, KeyHistory, list[RevisionKey]]] = []
        keys = histories = 0
        room = max(revisions_max, 1)
        while self._next_key is not None and keys < STEP_KEYS:
            page, self._next_key = self._store.index.compactable(self._next_key, PAGE_KEYS)
            keys += PAGE_KEYS
            for key, history in page:
                count = key_history.removable(history, self.revision, self._bound)
                first, last = self._collected, min(count, self._collected + room)
                if first < last:
                    batch.append((key, history, key_history.revisions(history, first, last)))
                    room -= last - first
                self._collected = last if last < count and self._is_collecting else 0
                histories += 1
                if last < count or histories >= STEP_HISTORIES:
                    self._next_key = key if last < count else key + b"\0"
                    return batch
        return batch

    def _collect_removable(self) -> None:
        for _, _, revisions in self._next_batch(STEP_RECORDS):
            for revision in revisions:
                self._removable.shard(revision).add(revision)
        if self._next_key is None:
            self._is_collecting, self._next_key = False, b""

    def _kept(self, pairs: list[Pair]) -> list[Pair]:
        return [pair for pair in pairs if pair[0] not in self._removable.shard(pair[0])]

    def _remove(self) -> None:
        """The next batch: from the index, and from the backend as soon as it is archived."""
        index, archive = self._store.index, self._store.compactions.archive
        removed: list[RevisionKey] = []
        removed_keys: dict[RevisionKey, bytes] = {}
        failpoints.hit("compactAfterAcquiredBatchTxLock")
        for key, history, revisions in self._next_batch(self._store.compactions.batch_revisions):
            index.remove_oldest(key, history, len(revisions))
            removed += revisions
            if archive is not None:
                removed_keys.update(dict.fromkeys(revisions, key))
        for revision in removed:  # frees them batch by batch
            self._removable.shard(revision).discard(revision)
        removed.sort()
        if archive is None:
            self._discard(removed)
            return
        puts = [revision for revision in removed if not is_tombstone(revision)]
        records = dict(zip(puts, self._store.records(puts), strict=True))
        removals = [
            Removal(removed_keys[revision], main_of(revision), records.get(revision))
            for revision in removed
        ]
        archive.add(self._compaction, removals)
        self._archived = removed

    def _discard(self, revisions: list[RevisionKey]) -> None:
        if revisions:
            failpoints.hit("compactBeforeCommitBatch")
            self._store.backend.remove_revisions(revisions)
            failpoints.hit("compactAfterCommitBatch")
            self._store.counters.compacted += len(revisions)
        if self._next_key is None:
            self.is_finished = True
            self._removable = _RevisionSet()
            self._store.compactions.finish(self, self._hash)
