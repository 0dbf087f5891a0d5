"""Copies a cluster's changes, snapshots and users to the backup's target, for one series.

When the series ends, the runner (`runner.py`) begins the next one. `__init__.py` defines the terms,
and `recording.py` explains samples."""

from __future__ import annotations

import asyncio
import logging
import math
import threading
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import BinaryIO

from kvserver.backup import format, leases, lineage
from kvserver.backup.catalog import Catalog, Period, Series, period_up_to, read_catalog
from kvserver.backup.checks import note_losses
from kvserver.backup.coverage import Coverage, coverage_of, intact_snapshots
from kvserver.backup.errors import Damaged, TargetError
from kvserver.backup.format import (
    BEGINNING,
    Changes,
    ChangesFile,
    Compaction,
    Head,
    Loss,
    Origin,
    Point,
    StoredSnapshot,
)
from kvserver.backup.indexer import Indexer
from kvserver.backup.policy import RETRY_SECONDS, Policy, backoff
from kvserver.backup.progress import FAILURES, Progress, failure_text, warning_if_slow
from kvserver.backup.recording import Recording, Revision, Sample
from kvserver.backup.retention import delete_series
from kvserver.backup.source import Source
from kvserver.backup.target import Target, temporary_file
from kvserver.backup.threads import in_thread, wait_until
from kvserver.backup.users import Users, users_in
from kvserver.backup.users_journal import UsersJournal
from kvserver.client import CallFailed, Denied
from kvserver.errors import BackupError
from kvserver.storage.bbolt.digest import SnapshotFile

SNAPSHOT_AGE_SECONDS_MIN = -2
"""A snapshot's age can be slightly negative, because its time is rounded up."""
HEALINGS_MAX = 3
"""How many snapshots in a row damage may cause at once. After that, snapshots follow at the regular
interval, so that storage which keeps damaging files isn't filled with them."""

UnreadLeases = list[tuple[ChangesFile, list[leases.Ttls]]]
"""The files of changes that were uploaded before the TTLs of their leases had been read. Each file
is paired with the TTLs of its revisions, which the `LeaseReader` fills in later."""

log = logging.getLogger(__name__)


class SeriesWriter:
    """Records one series. An instance runs once, on the runner's event loop.

    Five tasks watch the changes, sample the cluster's position, take snapshots, upload, and write
    the index. They are independent: a slow target doesn't delay samples, and a download doesn't
    delay changes."""

    _origin: Origin
    _recording: Recording
    _users: UsersJournal

    def __init__(
        self,
        source: Source,
        target: Target,
        policy: Policy,
        progress: Progress,
        lease_reader: leases.LeaseReader,
        unread_leases: UnreadLeases,
    ) -> None:
        self.unread_leases = unread_leases
        self._source = source
        self._clock = source.clock
        self._target = target
        self._policy = policy
        self._progress = progress
        self._lease_reader = lease_reader
        self._tasks: list[asyncio.Task[None]] = []
        self._fatal: Exception | None = None
        self._sampling = asyncio.Lock()
        """Keeps the samples in order."""
        self._storing_users = asyncio.Lock()
        """Keeps the uploads of users files in order."""
        self._has_snapshot = False
        self._snapshot_count = 0
        """Includes the snapshots that have gone missing, whose indexes must not be used again."""
        self._is_storing_snapshot = False
        self._unstored_compactions: deque[Compaction] = deque()
        self._member_ids: set[int] = set()
        self._batch: list[Revision] = []
        self._head = Head()

    async def run(
        self, name: str, place: lineage.Place, earlier_sample: Sample, stopping: threading.Event
    ) -> str:
        """Record the series `name` until it ends or `stopping` is set, and return why it has ended.

        `place` names the parent, which was chosen based on `earlier_sample`. If the cluster has
        been restored or replaced since that sample, the series can't begin.

        Raises `BackupError` or `CallFailed` if the series can't begin, or if its last changes can't
        be stored."""
        await self._begin(name, place.parent, earlier_sample)
        # Start sampling before the first write, because the target may be slow.
        self._spawn(self._sample_regularly)
        try:
            await self._write_first_head(place.parent)
            self._spawn(self._watch)
            self._spawn(self._snapshot_regularly)
            await self._upload_and_index(stopping)
        finally:
            self._recording.end("it was stopped")
            await self._wait(lambda: not self._is_storing_snapshot, self._policy.stop_seconds)
            for task in self._tasks:
                task.cancel()
            await asyncio.wait(self._tasks)
        if self._fatal:
            if not (place.parent or self._has_snapshot):
                await self._delete_own_series()
            raise self._fatal
        return self._recording.end_reason

    async def _begin(self, name: str, parent: Series | None, earlier_sample: Sample) -> None:
        self._member_ids = await in_thread(self._source.member_ids)
        first = await in_thread(self._source.sample, earlier_sample.compact_revision)
        # The surplus is the Raft index minus the revision. Only a restore makes it fall.
        is_behind = (
            first.revision < earlier_sample.revision
            or first.surplus_max < earlier_sample.surplus_min
        )
        if first.cluster_id != earlier_sample.cluster_id or is_behind:
            raise BackupError(
                "can't start the backup: the cluster has just been restored or replaced"
            )
        start = Point.at(first.revision, first.answered)
        if parent:
            self._origin = Origin(name, start, parent.name, parent.end)
            head = replace(parent.head, revision=parent.end.revision, digest="")
            since = Point.at(parent.head.sampled_revision, parent.head.time)
            self._users = UsersJournal(name, first.auth, since, await self._read_current_point())
            if self._users.needs_snapshot:
                users = await in_thread(lineage.unchanged_users, self._target, parent, first)
                if users is not None:
                    self._users.inherit(users)
            self._note_compaction(first, parent.head.compact_revision, since)
        else:
            self._origin = Origin(name, start)
            head = None
            self._users = UsersJournal(name, first.auth, BEGINNING, BEGINNING)
        policy = self._policy
        self._recording = Recording(
            first, policy.unobserved_seconds_max, self._lease_reader, head, policy.pending_bytes_max
        )

    async def _write_first_head(self, parent: Series | None) -> None:
        """Write the first head, which makes the series visible to other runners."""
        try:
            # A series that has a change of users but no head looks damaged. So first store only the
            # initial users, then a head that covers no new revision, and then everything else.
            users_files = len(self._users.unstored)
            start = parent.end if parent else self._origin.start
            head = parent.head if parent else Head(time=start.time, sampled_revision=start.revision)
            head = replace(head, revision=start.revision, digest="", users_files=users_files)
            head = replace(head, has_snapshot=False, is_stopped=False)
            for _ in range(users_files):
                await in_thread(format.write_users, self._target, *self._users.unstored[0])
                self._users.mark_stored()
            await in_thread(format.write_head, self._target, self._origin, head)
            await self._write_head()
            # If two runners begin at the same time, at least one finds the other's head here.
            if await in_thread(_is_replaced, self._target, self._origin.series):
                raise BackupError(f"another backup has just begun to write to {self._target.url}")
        except BackupError:
            await self._delete_own_series()
            raise
        self._progress.note_success("start", "watch", "sample", "snapshot", "users")
        if self._origin.parent:
            log.info("the backup is continuing after revision %d", self._origin.parent_end.revision)

    async def _delete_own_series(self) -> None:
        series = Series(self._origin.series, self._origin, Head(), ())
        with suppress(TargetError):
            await in_thread(delete_series, self._target, series)

    def _spawn(self, work: Callable[[], Awaitable[None]]) -> None:
        """Start a task. An error that it doesn't handle ends the series, and `run` raises it."""

        async def run() -> None:
            try:
                await work()
            except Exception as error:
                # Ignore errors after the end, because ending makes a snapshot's download fail.
                if not self._has_ended:
                    self._fatal = error
                    self._recording.end(str(error))

        self._tasks.append(asyncio.create_task(run()))

    @property
    def _has_ended(self) -> bool:
        return self._recording.ended.is_set()

    async def _wait(self, condition: Callable[[], object], seconds: float = math.inf) -> bool:
        return await wait_until(condition, seconds, self._policy.poll_seconds)

    async def _read_current_point(self) -> Point:
        return Point.at(await in_thread(self._source.revision), self._clock.wall())

    # The watch

    async def _watch(self) -> None:
        fragments = False
        while not self._has_ended:
            with self._progress.retried("watch", self._recording.ended):
                if await self._follow(fragments=fragments):
                    fragments = not fragments
                    continue
            fragments = False
            await asyncio.sleep(RETRY_SECONDS)

    async def _follow(self, *, fragments: bool) -> bool:
        """Follow one watch. Return True if the next watch must switch `fragments` on or off.

        etcd is slow to make fragments. They are therefore switched on only when a response is too
        large, and switched off when the watch has caught up."""
        recording = self._recording
        watch = self._source.watch(recording.received, fragments=fragments)
        try:
            await in_thread(watch.open)
            revision = await self._sample()  # the cluster may have been replaced meanwhile
            # A new watch repeats the last revision, which may be the one that is too large.
            last = max(revision, recording.received + 1) if fragments else math.inf
            if not self._has_ended:
                await watch.follow(recording, partial(self._progress.note_success, "watch"), last)
            return recording.received >= last
        except CallFailed as error:
            if fragments or not watch.needs_fragments(error):
                raise
            return True
        finally:
            await in_thread(watch.close)

    # Samples

    async def _sample_regularly(self) -> None:
        while not self._has_ended:
            await asyncio.sleep(self._policy.upload_seconds / 2)
            with self._progress.retried("sample", self._recording.ended):
                await self._sample()

    async def _sample(self) -> int:
        """Record the cluster's position, and return its revision."""
        async with self._sampling:
            last = self._recording.last_sample
            since = Point.at(last.revision, last.asked)
            try:
                sample = await in_thread(self._source.sample, last.compact_revision)
                if self._recording.observe(sample) and self._users.is_change(sample.auth):
                    self._users.note_change(sample.auth, since, await self._read_current_point())
            except Denied as error:
                # End the series, because the watch would go on storing keys without their users.
                if not self._has_ended:
                    self._users.note_denial(since)
                    self._recording.end(failure_text(error))
                raise
            if not self._has_ended:
                self._note_compaction(sample, last.compact_revision, since)
            self._recording.add_sample(sample)
            self._progress.sampled = self._clock.monotonic()
        return sample.revision

    def _note_compaction(self, sample: Sample, before: int, since: Point) -> None:
        revision = sample.compact_revision
        if revision > before:
            since = Point(max(since.revision, revision), since.time_ms)
            self._unstored_compactions.append(Compaction(self._origin.series, since, revision))

    # Snapshots

    async def _snapshot_regularly(self) -> None:
        """Store a snapshot whenever one is due. When the users change, also download a snapshot,
        only to copy the users from it.

        These two jobs are retried separately, so that the users are still copied while the target
        is unavailable."""
        if not (self._progress.has_begun or self._origin.parent):
            await self._snapshot_if_due()  # a failure ends the runner: it is probably misconfigured
        seconds_max = self._policy.check_seconds
        pauses = backoff(seconds_max)
        user_pauses = backoff(seconds_max)
        due = 0.0
        while not self._has_ended:
            started = self._clock.monotonic()
            pause = self._policy.poll_seconds
            if started >= due or self._progress.is_damage_new:
                self._progress.is_damage_new = False
                seconds = next(pauses)
                with self._progress.retried("snapshot", self._recording.ended):
                    seconds = min(await self._snapshot_if_due(), seconds_max)
                    pauses = backoff(seconds_max)
                due = self._clock.monotonic() + seconds
            elif self._users.needs_snapshot:
                pause = next(user_pauses)
                with self._progress.retried("users", self._recording.ended):
                    await self._snapshot(index=None)
                    user_pauses = backoff(seconds_max)
                    # If users change constantly, download for only a quarter of the time.
                    pause = min(3 * (self._clock.monotonic() - started), seconds_max)
            else:
                self._progress.note_success("users")
            await asyncio.sleep(max(pause, self._policy.poll_seconds))

    async def _snapshot_if_due(self) -> float:
        """Store a snapshot, unless the current state can be restored from a recent snapshot. Return
        the seconds until the next snapshot is due."""
        catalog = await in_thread(read_catalog, self._target)
        self._progress.timelines = len(catalog.candidates)
        if _has_later_timeline(catalog, self._origin.series):
            self._recording.end("another backup has begun a timeline in the target")
            return 0.0
        series = catalog.series
        period = period_up_to(self._target, series, self._origin.series)
        with suppress(CallFailed):
            member_ids = await in_thread(self._source.member_ids)
            if self._member_ids - member_ids:
                self._spawn(partial(self._compare_after_removal, period))
            self._member_ids = member_ids
        coverage = await self._read_coverage(catalog, period)
        intact = intact_snapshots(period, coverage.losses) if period else []
        is_healing = bool(coverage.damage or (period and period.snapshots[-1] not in intact))
        self._has_snapshot = bool(period and not coverage.extents[-1].is_lost)
        if is_healing:
            self._progress.restorable_until = coverage.until
            if not self._may_heal():
                return self._policy.check_seconds
            log.warning("taking a snapshot, because %s", coverage.damage or "the last is damaged")
            self._users.generation += 1  # objects are lost, so the users are recorded again
        elif intact:
            self._progress.note_success("damage")
            self._progress.snapshot_time = intact[-1].time
            age_seconds = self._clock.wall() - intact[-1].time
            if SNAPSHOT_AGE_SECONDS_MIN < age_seconds < self._policy.snapshot_seconds:
                return self._policy.snapshot_seconds - age_seconds
        own_series = series.get(self._origin.series)
        index = self._snapshot_count
        if own_series and own_series.snapshots:
            index = max(index, own_series.snapshots[-1].index + 1)
        await self._snapshot(index=index)
        if is_healing:
            self._progress.healings.append(self._clock.monotonic())
            self._progress.gaps += bool(coverage.damage)
        else:
            self._progress.healings.clear()
        return self._policy.snapshot_seconds

    async def _read_coverage(self, catalog: Catalog, period: Period | None) -> Coverage:
        """Return what this series' `period` can restore, and note the objects that are missing."""
        missing = []
        if self._has_snapshot and not period:
            missing.append(Loss(self._origin.series, Point.at(0, self._progress.snapshot_time)))
        names = [series.name for series in period.series] if period else [self._origin.series]
        own = {name: catalog.series[name] for name in names if name in catalog.series}
        own_catalog = Catalog(self._target, (period,) if period else (), own)
        coverage = await in_thread(coverage_of, own_catalog, missing)
        unnoted = [loss for loss in coverage.losses if not loss.found_at]
        await in_thread(note_losses, self._target, unnoted, self._clock.wall())
        return coverage

    def _may_heal(self) -> bool:
        healings = self._progress.healings
        if len(healings) < HEALINGS_MAX:
            return True
        if self._clock.monotonic() - healings[-1] >= self._policy.snapshot_seconds:
            return True
        text = (
            f"{self._target.url} keeps losing or damaging files, so the next snapshot waits for "
            "its regular time. Check the storage, and then restart the backup"
        )
        self._progress.note_failure("damage", Damaged(text))
        return False

    async def _compare_after_removal(self, period: Period | None) -> None:
        """After a member was removed, end the series unless the backup has the cluster's hash.

        The member may have been removed because its data was wrong, and the backup's snapshot may
        have come from that member. The comparison can take minutes."""
        with suppress(*FAILURES):
            if period is not None and await in_thread(lineage.has_equal_hash, self._source, period):
                log.info("checked the backup after a member was removed: it equals the cluster")
                return
        self._recording.end("a member was removed")

    async def _snapshot(self, index: int | None) -> None:
        """Download a snapshot and record its users. Unless `index` is None, also store the
        snapshot, with that index in the series."""
        revision = await self._sample()
        generation = self._users.state.generation
        with temporary_file() as file:
            snapshot, users = await in_thread(
                _download, self._source, self._recording, file, revision
            )
            if await self._confirm_cluster() and self._users.generation == generation:
                self._users.note_snapshot(users)
            await self._store_users()
            if index is not None:
                await self._store_snapshot(
                    replace(snapshot, series=self._origin.series, index=index), file
                )

    async def _confirm_cluster(self) -> bool:
        """Check that the cluster wasn't replaced during a download, and return whether the series
        goes on."""
        while not self._has_ended:
            with suppress(CallFailed):  # a slow link may still be congested
                await self._sample()
                return not self._has_ended
            await asyncio.sleep(RETRY_SECONDS)
        return False

    async def _store_snapshot(self, snapshot: StoredSnapshot, file: BinaryIO) -> None:
        """Store a snapshot. If an earlier snapshot exists, first wait until the changes between the
        two are stored, so that a crash can't leave a gap."""

        def is_reached() -> bool:
            return self._head.revision >= snapshot.revision and self._head.time >= snapshot.time

        if self._has_snapshot:
            await self._wait(lambda: is_reached() or self._has_ended)
        if self._has_ended:
            return
        self._is_storing_snapshot = True
        try:
            await in_thread(self._target.write, snapshot.name, file)
        finally:
            self._is_storing_snapshot = False
        self._has_snapshot = True
        self._snapshot_count = snapshot.index + 1
        self._progress.timelines = max(self._progress.timelines, 1)
        self._progress.snapshot_time = snapshot.time
        log.info("stored a snapshot of revision %d", snapshot.revision)

    # Uploads

    async def _upload_and_index(self, stopping: threading.Event) -> None:
        indexer = Indexer(
            self._source, self._target, self._origin, lambda: self._head, self._confirm_cluster
        )
        indexing = asyncio.create_task(indexer.run(self._policy.index_seconds))
        self._tasks.append(indexing)
        await self._upload_until_end(stopping)
        indexing.cancel()
        if not self._has_ended:
            with suppress(TimeoutError):
                await asyncio.wait_for(indexer.finish(), self._policy.stop_seconds)

    async def _upload_until_end(self, stopping: threading.Event) -> None:
        """Upload changes until the series has ended and is stored, or `stopping` is set."""
        due = self._clock.monotonic()
        while not await self._wait(stopping.is_set, due - self._clock.monotonic()):
            due = self._clock.monotonic() + self._policy.upload_seconds
            had_ended = self._has_ended
            with self._progress.retried("upload"), warning_if_slow(self._target.url):
                await self._upload()
                if had_ended:
                    return
            if self._fatal:
                return
        await self._upload_last_changes()

    async def _upload_last_changes(self) -> None:
        """Store all changes that were made before the stop, as long as the watch makes progress."""
        recording = self._recording
        seconds = self._policy.stop_seconds
        last = 0
        with suppress(BackupError, CallFailed):
            last = await self._sample()
            await self._wait(lambda: not self._users.needs_snapshot or self._has_ended, seconds)
            last = await self._sample()
        if not self._users.has_copy:
            log.warning(
                "the backup is stopping before it has copied the current users and passwords"
            )

        def may_upload() -> bool:
            return recording.received >= last or self._has_ended or not recording.has_room()

        while True:
            before = recording.head().revision
            await self._wait(may_upload, seconds)
            await self._upload()
            stored = recording.head().revision
            has_advanced = stored > before
            if stored >= last or not has_advanced:
                break
        if last and self.unread_leases:
            _, ttls = self.unread_leases[-1]
            await self._wait(partial(leases.is_read, ttls), seconds)
            await self._upload()
        stored = recording.head().revision
        if stored < last:
            log.warning(
                "the backup ends at revision %d, but the cluster is at revision %d", stored, last
            )
        if not (self._has_snapshot or self._origin.parent):
            log.warning("the backup is stopped before its first snapshot is stored")
        stopped = replace(self._head, is_stopped=True)
        await in_thread(format.write_head, self._target, self._origin, stopped)

    async def _upload(self) -> None:
        """Store the revisions received so far. A failed batch is retried with exactly the same
        revisions, because the target may still complete the failed request."""
        recording = self._recording
        if await in_thread(_is_replaced, self._target, self._origin.series):
            recording.end("another backup has begun to write to the target")
            return
        last = recording.received
        ttls_due = self._clock.monotonic() + self._policy.upload_seconds / 4
        while recording.head().revision < last and not self._fatal:
            if not self._batch:
                self._batch = recording.batch()
            await self._upload_batch(self._batch, ttls_due)
            recording.mark_stored(self._batch)
            self._batch = []
            await self._write_head()
        await self._write_head()
        while self.unread_leases:
            file, ttls = self.unread_leases[0]
            if not leases.is_read(ttls):
                break
            await in_thread(_add_ttls, self._target, file, ttls)
            del self.unread_leases[0]

    async def _upload_batch(self, batch: list[Revision], ttls_due: float) -> None:
        """Store revisions with the TTLs that are known by the monotonic time `ttls_due`."""
        ttls = [revision.ttls for revision in batch if revision.ttls]
        is_read = await self._wait(
            partial(leases.is_read, ttls), ttls_due - self._clock.monotonic()
        )
        body = b"".join(revision.events for revision in batch)
        changes = Changes(body, [revision.time_ms for revision in batch], leases.known(ttls))
        compacted = self._recording.compact_revision_at(batch[-1].number)
        series = self._origin.series
        file = await in_thread(
            format.write_changes, self._target, series, batch[0].number, compacted, changes
        )
        if not is_read:
            self.unread_leases.append((file, ttls))

    async def _store_users(self) -> None:
        async with self._storing_users:
            while self._users.unstored:
                await in_thread(format.write_users, self._target, *self._users.unstored[0])
                self._users.mark_stored()

    async def _write_head(self) -> None:
        # Take the head first, so that it never covers a change of users that isn't stored yet.
        head = self._recording.head()
        await self._store_users()
        while self._unstored_compactions:
            await in_thread(format.write_compaction, self._target, self._unstored_compactions[0])
            self._unstored_compactions.popleft()
        unread_revision = 0
        if self.unread_leases:
            oldest_file, _ = self.unread_leases[0]
            unread_revision = oldest_file.first
        head = replace(
            head,
            users_files=self._users.stored_count,
            has_snapshot=self._has_snapshot or self._head.has_snapshot,
            unread_revision=unread_revision,
        )
        if head != self._head:
            await in_thread(format.write_head, self._target, self._origin, head)
            self._head = head
        if self._has_snapshot:
            self._progress.restorable_until = head.time


def _has_later_timeline(catalog: Catalog, series: str) -> bool:
    """Whether a snapshot has begun another timeline since `series` began. `_is_replaced` doesn't
    notice a single snapshot, which has no head."""
    return any(
        format.number_of(snapshot.series) >= format.number_of(series)
        and format.timeline_of(snapshot.series) != format.timeline_of(series)
        for snapshot in catalog.snapshots
    )


# The following functions block, and run in other threads.


def _is_replaced(target: Target, series: str) -> bool:
    """Whether another runner has begun a series."""
    origins = format.list_origins(target, format.number_of(series))
    return any(origin.series != series for origin in origins)


def _download(
    source: Source, recording: Recording, file: BinaryIO, revision_min: int
) -> tuple[StoredSnapshot, Users]:
    """Download a snapshot into `file`, and return its description and its users. Raises
    `BackupError` if the recording ends during the download."""

    def note_data() -> None:
        if recording.ended.is_set():
            raise BackupError("storing the snapshot was cancelled before it was complete")
        recording.note_data(source.clock.wall())

    snapshot = source.download(file, revision_min, note_data)
    return snapshot, users_in(SnapshotFile("", file.fileno()).image)


def _add_ttls(target: Target, file: ChangesFile, ttls: list[leases.Ttls]) -> None:
    """Store a file of changes again, with the lease TTLs that were read after its first upload."""
    with suppress(Damaged):  # the file has expired
        changes = format.read_changes(target, file)
        changes = replace(changes, ttl_seconds=leases.known([{**changes.ttl_seconds}, *ttls]))
        format.write_changes(target, file.series, file.first, file.compact_revision, changes)
