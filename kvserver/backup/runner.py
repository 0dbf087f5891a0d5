"""Runs a continuous backup: records the cluster, checks what is stored, and deletes old data.

The runner records one series after another (`__init__.py` defines the terms). For each series:

1. The runner checks that the target (a directory or a bucket) is initialized, and that no other
   runner is writing to it.
2. `lineage.py` decides whether the cluster continues the stored timeline, or begins a new one.
3. A `SeriesWriter` records until the series ends.

If the clock jumps forward by mistake (a *leap*), backups would expire too early. So retention
ignores each leap for a while, in which the clock can be corrected.
"""

from __future__ import annotations

import asyncio
import logging
import threading
from contextlib import suppress
from itertools import pairwise

from kvserver.backup import format, lineage
from kvserver.backup.catalog import Catalog, read_catalog
from kvserver.backup.checks import Checker, losses_around, missing_snapshots, note_losses
from kvserver.backup.coverage import coverage_of
from kvserver.backup.errors import Damaged, ForeignBackup, NotInitialized, TargetError
from kvserver.backup.initialization import is_initialized
from kvserver.backup.leases import LeaseReader
from kvserver.backup.policy import RETRY_SECONDS, Policy, backoff
from kvserver.backup.progress import FAILURES, Progress, warning_if_slow
from kvserver.backup.recording import Sample
from kvserver.backup.retention import apply_retention
from kvserver.backup.series_writer import SeriesWriter, UnreadLeases
from kvserver.backup.source import Source
from kvserver.backup.target import Target
from kvserver.backup.threads import in_thread, wait_until
from kvserver.errors import BackupError
from kvserver.storage.temporary import NoRoom

TTL_READ_PAUSE_SECONDS = 0.005
"""The pause between two rounds of reading TTLs. It is short, because a TTL can be read only while
the lease exists, and the lease of a lock may end very soon."""
LEAP_IGNORED_SECONDS_MAX = 86400.0
STALLED_UPLOAD_INTERVALS = 2.5
"""Another runner counts as stalled if it stores no progress for this many upload intervals."""

log = logging.getLogger(__name__)


class Runner:
    """Stores a cluster's snapshots and changes in a target until `stop` is called. It runs once.
    Progress and failures go to the package's logger.

    One event loop owns its state. Other threads may read `progress` and set `stopping`. Other
    processes get the lag from `read_catalog`."""

    _loop: asyncio.AbstractEventLoop
    _leases_requested: asyncio.Event

    def __init__(self, source: Source, target: Target, policy: Policy = Policy()) -> None:
        self.source = source
        self.target = target
        self.policy = policy
        self.stopping = threading.Event()
        self.progress = Progress(source.clock, policy.unobserved_seconds_max)
        self._leases = LeaseReader(self._wake_lease_task)
        self._writer: SeriesWriter | None = None
        self._own_series: set[str] = set()
        self._clock_offset = self.source.clock.wall() - self.source.clock.monotonic()
        self._leaps: list[tuple[float, float]] = []
        """Forward leaps of the clock: (seconds, monotonic time until which it is ignored)."""
        self._is_expiring = False
        self._thread = threading.Thread(target=self._run_in_thread, name="backup", daemon=True)

    def run(self) -> None:
        """Run in this thread until `stop` is called. Failures are retried, except for these:

        - `ForeignBackup` if the target belongs to another cluster.
        - `NotInitialized` if the target is empty; see `init_backup`.
        - `BackupError` or `CallFailed` if the backup can't begin, or can't store its last
          changes."""
        asyncio.run(self.serve())

    async def serve(self) -> None:
        """Like `run`, on the caller's event loop."""
        self._loop = asyncio.get_running_loop()
        self._leases_requested = asyncio.Event()
        tasks = [
            asyncio.create_task(self._read_leases()),
            asyncio.create_task(self._expire_regularly()),
            asyncio.create_task(self._check_regularly()),
        ]
        try:
            pauses = backoff(10 * RETRY_SECONDS)
            while not self.stopping.is_set():
                try:
                    await self._record()
                    pauses = backoff(10 * RETRY_SECONDS)
                except FAILURES as error:
                    await self._handle_failure(error)
                await self._pause(next(pauses))
        finally:
            await wait_until(
                lambda: not self._is_expiring, self.policy.stop_seconds, self.policy.poll_seconds
            )
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)

    async def _pause(self, seconds: float) -> None:
        await wait_until(self.stopping.is_set, seconds, self.policy.poll_seconds)

    def start(self) -> None:
        """Run in a new thread, which retries after all failures and reports them in `progress`."""
        self._thread.start()

    def stop(self) -> None:
        """Store the last changes and end. After `start`, this waits for the thread."""
        self.stopping.set()
        if self._thread.is_alive():
            self._thread.join()

    def before_series(self) -> None:
        """A hook that is called in a thread before each series, and may block. Subclasses can check
        their connection here."""

    def next_target(self, refusal: ForeignBackup) -> Target:
        """A hook that returns the target to use when the current one holds another cluster's
        backups. By default, it raises `refusal`."""
        raise refusal

    def earlier_targets(self) -> list[Target]:
        """A hook that returns the targets that `next_target` has replaced. The retention applies to
        them too. It is called in a thread, and may block."""
        return []

    def _run_in_thread(self) -> None:
        pauses = backoff(self.policy.check_seconds)
        while not self.stopping.is_set():
            try:
                self.run()
            except Exception as error:  # nothing else would restart the thread
                self.progress.note_failure("start", error)
                self.stopping.wait(next(pauses))

    async def _handle_failure(self, error: Exception) -> None:
        if isinstance(error, ForeignBackup):
            self._writer = None
            self._leases.give_up()
            self.target = await in_thread(self.next_target, error)
            return
        if self.progress.has_begun and not self.stopping.is_set():
            self.progress.note_failure("start", error)
            return
        with suppress(TargetError):
            if await self._make_room([error]) and not self.stopping.is_set():
                return
        raise error

    async def _make_room(self, errors: list[Exception]) -> bool:
        """If `errors` has a `TargetError`, the target may be full: delete its oldest expired
        snapshot. Return whether a snapshot was deleted.

        Unlike regular retention, this trusts the clock even after a leap, because a full target
        stops the backup."""
        if not (self._writer and any(isinstance(error, TargetError) for error in errors)):
            return False
        return await self._expire(self.source.clock.wall(), count_max=1)

    async def _expire(self, now: float, count_max: int | None = None, cluster_id: int = 0) -> bool:
        """Apply the retention, and return whether a snapshot was deleted. `cluster_id` identifies
        the cluster if no series has begun yet."""
        owners = {cluster_id, self.policy.restored_from, *map(format.cluster_of, self._own_series)}
        retention = self.policy.retention
        return bool(
            await in_thread(apply_retention, self.target, retention, now, count_max, owners)
        )

    async def _record(self) -> None:
        """Record one series."""
        await in_thread(self.before_series)
        with warning_if_slow(self.target.url):
            catalog = await in_thread(read_catalog, self.target)
            # Once the runner has written, the target itself notices if its disk disappears.
            if not self._writer and not await in_thread(is_initialized, self.target, catalog):
                raise NotInitialized(
                    f"there is no backup in {self.target.url}: check the location, and that its "
                    "disk is mounted. To start a new backup there, or to convert one of the first "
                    "release, run `kvctl backup init` with the same URL first"
                )
        self.progress.timelines = len(catalog.candidates)
        if catalog.periods and not self.progress.restorable_until:
            self.progress.restorable_until = (await in_thread(coverage_of, catalog)).until
            self._note_earlier_leaps(catalog)
        await self._refuse_second_writer(catalog)
        sample = await in_thread(self.source.sample)
        await in_thread(self.source.check_access, sample)
        place = await self._find_place(catalog, sample)
        name = format.new_series(catalog.next_number, place.timeline, sample.cluster_id)
        self._own_series.add(name)
        if self._writer:
            unread = self._writer.unread_leases
        else:
            unread = await in_thread(self._request_missing_ttls, catalog, place)
        self._writer = SeriesWriter(
            self.source, self.target, self.policy, self.progress, self._leases, unread
        )
        if place.reason:
            await self._note_gap(catalog, place)
        reason = await self._writer.run(name, place, sample, self.stopping)
        if not self.stopping.is_set():
            log.warning("the recording is interrupted, because %s", reason)

    async def _find_place(self, catalog: Catalog, sample: Sample) -> lineage.Place:
        """Compare the cluster with the backup. If there is no disk space for the comparison, apply
        the retention, because expired snapshots may be using that space."""
        try:
            return await in_thread(
                lineage.find_place, self.source, catalog, sample, self.policy.restored_from
            )
        except NoRoom:
            await self._expire(self._trusted_time(), cluster_id=sample.cluster_id)
            raise

    async def _note_gap(self, catalog: Catalog, place: lineage.Place) -> None:
        losses = list((await in_thread(coverage_of, catalog)).losses)
        noted = {loss.series for loss in losses if loss.is_of_first_snapshot}
        losses += [loss for loss in missing_snapshots(catalog) if loss.series not in noted]
        if place.reason == lineage.DAMAGED and catalog.periods:
            losses += await in_thread(list, losses_around(catalog, catalog.newest().last_revision))
        await in_thread(note_losses, self.target, losses, self.source.clock.wall())
        if place.timeline < catalog.next_number:
            log.warning("continuing with a new snapshot, because %s", place.reason)
        else:
            self._leases.give_up()
            await in_thread(lineage.begin_timeline, catalog, place.reason)
        self.progress.gaps += 1

    def _request_missing_ttls(self, catalog: Catalog, place: lineage.Place) -> UnreadLeases:
        """Request the lease TTLs that the previous runner didn't store before it stopped. Return
        each file of changes that lacks TTLs, paired with its request."""
        requests: UnreadLeases = []
        unread_revision = place.parent.head.unread_revision if place.parent else 0
        if unread_revision:
            for file in catalog.newest().changes_after(unread_revision - 1):
                with suppress(Damaged):
                    changes = format.read_changes(self.target, file)
                    leases = {event.kv.lease for event in changes.events}
                    if unread := leases - {0, *changes.ttl_seconds}:
                        requests.append((file, [self._leases.request(unread, file.last)]))
        return requests

    async def _refuse_second_writer(self, catalog: Catalog) -> None:
        """Raise `BackupError` if another runner is writing to the target.

        If the other runner has stalled, this runner takes over. When the other runner resumes, it
        finds the new series before its next upload, and ends its own series."""
        recorded = [series for series in catalog.series.values() if series.origin]
        last = recorded[-1] if recorded else None
        if not (last and last.origin) or last.head.is_stopped or last.name in self._own_series:
            return
        # Don't delete the other runner's backups: retention runs only while `_writer` is set.
        self._writer = None
        # A runner stores its progress in the *head* of its series. See if the head still changes.
        await self._pause(STALLED_UPLOAD_INTERVALS * self.policy.upload_seconds)
        with suppress(Damaged):
            if await in_thread(format.read_head, self.target, last.origin) != last.head:
                raise await self._second_writer_error(format.cluster_of(last.name))

    async def _second_writer_error(self, writer_id: int) -> BackupError:
        url = self.target.url
        own_id = (await in_thread(self.source.sample)).cluster_id
        if writer_id == own_id:
            return BackupError(f"another backup is writing to {url}: stop it, or use another URL")
        return BackupError(
            f"the cluster {writer_id:x} is writing its backup to {url}, but this is the cluster "
            f"{own_id:x}: use another URL, or after a restore, keep only one of the two clusters"
        )

    def _wake_lease_task(self) -> None:
        self._loop.call_soon_threadsafe(self._leases_requested.set)

    async def _read_leases(self) -> None:
        while True:
            self._leases_requested.clear()
            if not self._leases.has_requests:
                self.progress.note_success("leases")
                await self._leases_requested.wait()
            pause = RETRY_SECONDS
            with self.progress.retried("leases"):
                has_more = await in_thread(self._leases.read_some, self.source.get_lease)
                pause = 0.0 if has_more else TTL_READ_PAUSE_SECONDS
            await asyncio.sleep(pause)

    async def _expire_regularly(self) -> None:
        """Apply the retention, also while nothing can be stored: the target may be full."""
        while True:
            await asyncio.sleep(min(self.policy.snapshot_seconds / 2, self.policy.check_seconds))
            if self._writer and not self.stopping.is_set():
                self._is_expiring = True
                with self.progress.retried("retention"):
                    now = self._trusted_time()
                    await self._expire(now)
                    await self._make_room(self.progress.errors)
                    for target in await in_thread(self.earlier_targets):
                        await in_thread(apply_retention, target, self.policy.retention, now)
                self._is_expiring = False

    async def _check_regularly(self) -> None:
        """Read the stored objects back. The writer takes a new snapshot if a loss requires one."""
        checker = Checker(self.target, self.source.clock)
        seconds = self.policy.check_seconds
        await wait_until(lambda: self.progress.has_begun, seconds, self.policy.poll_seconds)
        while True:
            if checker.target is not self.target:
                checker = Checker(self.target, self.source.clock)
            if self._writer and not self.stopping.is_set():
                with self.progress.retried("check"):
                    while await in_thread(checker.check):
                        self.progress.is_damage_new = True
            await asyncio.sleep(seconds)

    def _trusted_time(self) -> float:
        """Return the Unix time as if the recent leaps of the clock hadn't happened."""
        now = self.source.clock.wall()
        monotonic = self.source.clock.monotonic()
        self._note_leap(now - monotonic - self._clock_offset)
        self._clock_offset = now - monotonic
        return now - sum(seconds for seconds, until in self._leaps if monotonic < until)

    def _note_earlier_leaps(self, catalog: Catalog) -> None:
        """Treat each pause in the stored backup as a forward leap of the clock, which delays
        expiry. The stored times can't show whether the backup paused or the clock jumped."""
        now = self.source.clock.wall()
        self._note_leap(now - catalog.newest().end)
        recorded = [
            series for series in catalog.series.values() if series.origin or series.snapshots
        ]
        for before, after in pairwise(recorded):
            self._note_leap(after.start - before.end.time, now - after.start)

    def _note_leap(self, seconds: float, ago_seconds: float = 0.0) -> None:
        """Record that the clock jumped forward by `seconds`, `ago_seconds` ago. Retention ignores a
        leap of one hour for one hour, and so on, up to `LEAP_IGNORED_SECONDS_MAX`."""
        remaining = min(seconds, LEAP_IGNORED_SECONDS_MAX) - abs(ago_seconds)
        if remaining > 1:
            self._leaps.append((seconds, self.source.clock.monotonic() + remaining))
