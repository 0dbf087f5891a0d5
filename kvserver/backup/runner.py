"""Backs up a cluster continuously, in one series after another."""

from __future__ import annotations

import logging
import threading
from contextlib import suppress
from itertools import pairwise

from kvserver.backup import format, lineage, source
from kvserver.backup.catalog import Catalog, read_catalog
from kvserver.backup.errors import Damaged, ForeignBackup, TargetError
from kvserver.backup.leases import LeaseReader
from kvserver.backup.retention import apply_retention
from kvserver.backup.series_writer import (
    CHECK_SECONDS,
    FAILURES,
    RETRY_SECONDS,
    STOP_SECONDS,
    Policy,
    Progress,
    SeriesWriter,
    UnreadLeases,
    backoff,
)
from kvserver.backup.source import clock
from kvserver.backup.target import Target
from kvserver.client import Client
from kvserver.errors import BackupError

LEASE_SECONDS = 0.005
"""The least time between two rounds of reading TTLs. The lease of a lock may end very soon."""
LEAP_DOUBTED_SECONDS_MAX = 86400.0

log = logging.getLogger(__name__)


class Runner:
    """Stores a cluster's snapshots and changes in a target until `stop` is called. It runs once.
    The client's user needs the root role. Progress and failures go to the package's logger.

    Other threads may read `progress`. Other processes get the lag from `read_catalog`."""

    def __init__(self, client: Client, target: Target, policy: Policy = Policy()) -> None:
        self.client, self.target, self.policy = client, target, policy
        self.stopping = threading.Event()
        self.progress = Progress(policy.unobserved_seconds_max)
        self._leases = LeaseReader()
        self._writer: SeriesWriter | None = None
        self._own_series: set[str] = set()
        self._clock_offset = clock.wall() - clock.monotonic()
        self._leaps: list[tuple[float, float]] = []
        self._thread = threading.Thread(target=self._run_in_thread, name="backup", daemon=True)

    def run(self) -> None:
        """Run in this thread. Raises `BackupError` or `CallFailed` if it can't begin or can't store
        the last changes, and `ForeignBackup`. Other failures are retried."""
        ended = threading.Event()
        threading.Thread(target=self._read_leases, args=[ended], daemon=True).start()
        retention = threading.Thread(target=self._expire_regularly, args=[ended], daemon=True)
        retention.start()
        try:
            pauses = backoff(10 * RETRY_SECONDS)
            while not self.stopping.is_set():
                try:
                    self._record()
                    pauses = backoff(10 * RETRY_SECONDS)
                except FAILURES as error:
                    self._handle(error)
                self.stopping.wait(next(pauses))
        finally:
            ended.set()
            retention.join(STOP_SECONDS)

    def start(self) -> None:
        """Run in a new thread, which retries after all failures and reports them in `progress`."""
        self._thread.start()

    def stop(self) -> None:
        """Store the last changes and end. After `start`, this waits for the thread."""
        self.stopping.set()
        if self._thread.is_alive():
            self._thread.join()

    def next_target(self, refusal: ForeignBackup) -> Target:
        """Return the target for another cluster than the one in `target`. Subclasses have one."""
        raise refusal

    def _run_in_thread(self) -> None:
        pauses = backoff()
        while not self.stopping.is_set():
            try:
                self.run()
            except Exception as error:  # nothing else would restart the thread
                self.progress.note_failure("start", error)
                self.stopping.wait(next(pauses))

    def _handle(self, error: Exception) -> None:
        if isinstance(error, ForeignBackup):
            self._writer = None
            self._leases.give_up()
            self.target = self.next_target(error)
            return
        if self.progress.has_begun and not self.stopping.is_set():
            self.progress.note_failure("start", error)
            return
        with suppress(TargetError):
            if self._make_room([error]) and not self.stopping.is_set():
                return
        raise error

    def _make_room(self, errors: list[Exception]) -> bool:
        """If the target may be full, delete its oldest expired snapshot. Waiting whether the clock
        is corrected would stop the backup."""
        if not (self._writer and any(isinstance(error, TargetError) for error in errors)):
            return False
        return bool(apply_retention(self.target, self.policy.retention, clock.wall(), count_max=1))

    def _record(self) -> None:
        client, catalog = self.client, read_catalog(self.target)
        if catalog.periods and not self.progress.restorable_until:
            self.progress.restorable_until = catalog.periods[-1].end
            self._note_leap(clock.wall() - catalog.periods[-1].end)
            series = [one for one in catalog.series.values() if one.origin or one.snapshots]
            for before, after in pairwise(series):
                self._note_leap(after.start - before.end.time, clock.wall() - after.start)
        self._refuse_second_writer(catalog)
        sample = source.read_sample(client)
        source.check_watch(client)
        try:
            place = lineage.find_place(client, catalog, sample)
        except ForeignBackup:
            if not self.policy.adopts:
                raise
            lineage.check_cluster_id(catalog, sample.cluster_id)
            place = lineage.Place(catalog.next_number, reason="the cluster was replaced")
        if place.reason:
            self.progress.gaps += 1
            self._leases.give_up()
            log.warning("a new period begins, because %s", place.reason)
        name = format.new_series(catalog.next_number, place.history, sample.cluster_id)
        self._own_series.add(name)
        earlier = self._writer.unread_leases if self._writer else self._unread(catalog, place)
        self._writer = SeriesWriter(
            client, self.target, self.policy, self.progress, self._leases, earlier
        )
        reason = self._writer.run(name, place, sample, self.stopping)
        if not self.stopping.is_set():
            log.warning("the recording is interrupted, because %s", reason)

    def _unread(self, catalog: Catalog, place: lineage.Place) -> UnreadLeases:
        """Ask for the TTLs that the previous runner hasn't stored."""
        found: UnreadLeases = []
        if place.parent and (first := place.parent.head.unread_revision):
            for file in catalog.newest().changes_after(first - 1):
                with suppress(Damaged):
                    changes = format.read_changes(self.target, file)
                    leases = {event.kv.lease for event in changes.events}
                    if unread := leases - {0, *changes.ttl_seconds}:
                        found.append((file, [self._leases.request(unread, file.last)]))
        return found

    def _refuse_second_writer(self, catalog: Catalog) -> None:
        """Fail while another runner is writing. One that merely stalls is replaced: it sees the
        next series before its next upload, and then fails here."""
        for series in [one for one in catalog.series.values() if one.origin][-1:]:
            if series.origin and not (series.head.is_stopped or series.name in self._own_series):
                self._writer = None  # the other's retention applies
                self.stopping.wait(2.5 * self.policy.upload_seconds)
                with suppress(Damaged):
                    if format.read_head(self.target, series.origin) != series.head:
                        raise BackupError(
                            f"another backup is writing to {self.target.url}: stop it, or use "
                            "another URL"
                        )

    def _read_leases(self, ended: threading.Event) -> None:
        pause = LEASE_SECONDS
        while not ended.wait(pause):
            self._leases.wait_for_request(pause := RETRY_SECONDS)
            with self.progress.retried("leases"):
                pause = 0.0 if self._leases.read_some(self.client) else LEASE_SECONDS

    def _expire_regularly(self, ended: threading.Event) -> None:
        """Apply the retention, also while nothing can be stored: the target may be full."""
        while not ended.wait(min(self.policy.snapshot_seconds / 2, CHECK_SECONDS)):
            if self._writer:
                with self.progress.retried("retention"):
                    self._expire()
                    self._make_room(self.progress.errors)

    def _expire(self) -> None:
        """Apply the retention as if the recent leaps of the clock hadn't happened."""
        now, monotonic = clock.wall(), clock.monotonic()
        self._note_leap(now - monotonic - self._clock_offset)
        self._clock_offset = now - monotonic
        doubted = sum(seconds for seconds, until in self._leaps if monotonic < until)
        apply_retention(self.target, self.policy.retention, now - doubted)

    def _note_leap(self, seconds: float, ago_seconds: float = 0.0) -> None:
        """After the time has leapt ahead, wait whether the clock is corrected."""
        remaining = min(seconds, LEAP_DOUBTED_SECONDS_MAX) - abs(ago_seconds)
        if remaining > 1:
            self._leaps.append((seconds, clock.monotonic() + remaining))
