"""Backs up a cluster continuously, in one series after another."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass

from kvserver.backup import format, source
from kvserver.backup.catalog import read_catalog
from kvserver.backup.errors import ForeignBackup
from kvserver.backup.format import Head, Revision
from kvserver.backup.recording import Recording
from kvserver.backup.retention import Retention, apply_retention
from kvserver.backup.source import clock
from kvserver.backup.target import Target
from kvserver.client import CallFailed, Client
from kvserver.client.watch_stream import WatchStream
from kvserver.errors import BackupError

FAILURES = (BackupError, CallFailed, OSError)
RETRY_SECONDS = 0.5
SNAPSHOT_CHECK_SECONDS = 60.0
"""How often the runner checks that its snapshot still exists; also the longest retry delay."""
STOP_SECONDS = 5.0
"""How long a stop waits for the next change, and for a snapshot that is being uploaded."""
ONE_WEEK = Retention(seconds=7 * 86400.0)

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Policy:
    snapshot_seconds: float = 6 * 3600.0
    """The time between two snapshots."""
    retention: Retention = ONE_WEEK
    """It is applied after each snapshot."""
    upload_seconds: float = 2.0
    """The time between two uploads of changes. The revision is sampled twice as often."""
    unobserved_seconds_max: float = 10.0
    """A longer time in which the cluster changes without answering is recorded as a gap."""


class Runner:
    """Stores a cluster's snapshots and changes in a target until `stop` is called. It runs once.
    The client's user needs the root role. Progress and failures go to the module's logger.

    Other threads may read the attributes. Other processes get the lag from `read_catalog`."""

    def __init__(self, client: Client, target: Target, policy: Policy = Policy()) -> None:
        self.client, self.target, self.policy = client, target, policy
        self.stopping = threading.Event()
        self.restorable_until = 0.0
        """The newest restorable Unix time; 0 if there is none."""
        self.snapshot_time = 0.0
        """The Unix time of the last snapshot that this runner has stored; 0 if there is none."""
        self.gaps = 0
        """The number of series that have ended early."""
        self._errors: dict[str, str] = {}
        self._created = clock.wall()
        self._thread = threading.Thread(target=self._run_in_thread, name="backup", daemon=True)

    @property
    def lag_seconds(self) -> float:
        """The age of the newest restorable time; without a backup, the age of the runner."""
        return max(0.0, clock.wall() - (self.restorable_until or self._created))

    @property
    def error(self) -> str:
        """Why the runner currently fails and retries; empty if all is well."""
        return "; ".join(dict.fromkeys(self._errors.copy().values()))

    def run(self) -> None:
        """Run in this thread. Raises `BackupError`, `CallFailed` or `OSError` if the first snapshot
        or the last changes can't be stored, and `ForeignBackup`. Other failures are retried."""
        while not self.stopping.is_set():
            try:
                self._record(is_first=not self.snapshot_time)
            except FAILURES as error:
                is_final = isinstance(error, ForeignBackup) or self.stopping.is_set()
                if is_final or not self.snapshot_time:
                    raise
                self.note_failure("start", error)
            self.stopping.wait(RETRY_SECONDS)

    def start(self) -> None:
        """Run in a new thread, which retries after all failures and reports them in `error`."""
        self._thread.start()

    def stop(self) -> None:
        """Store the last changes and end. After `start`, this waits for the thread."""
        self.stopping.set()
        if self._thread.is_alive():
            self._thread.join()

    def target_for(self, cluster_id: int) -> Target:
        """Return the target of a new series. A subclass can give each cluster its own."""
        return self.target

    def _run_in_thread(self) -> None:
        pauses = _backoff()
        while not self.stopping.is_set():
            try:
                self.run()
            except Exception as error:  # nothing else would restart the thread
                self.note_failure("start", error)
                self.stopping.wait(next(pauses))

    def _record(self, *, is_first: bool) -> None:
        if not self.restorable_until:
            periods = read_catalog(self.target).periods
            self.restorable_until = periods[-1].end if periods else 0.0
        first = source.read_sample(self.client)
        source.check_watch(self.client)
        self.target = self.target_for(first.cluster_id)
        source.check_cluster(self.target, first.cluster_id)
        self._errors.clear()
        recording = Recording(first, self.policy.unobserved_seconds_max)
        series = format.new_series(first.cluster_id, first.asked)
        _Series(self, series, recording, is_first=is_first).run()
        if not self.stopping.is_set():
            self.gaps += 1
            log.warning("a new period begins, because %s", recording.end_reason)

    def note_failure(self, activity: str, error: Exception) -> None:
        text = str(error) or repr(error)
        if isinstance(error, CallFailed):
            text = f"can't read the cluster: {error.message}"
        if activity not in self._errors:
            log.warning("%s; retrying", text, exc_info=not isinstance(error, FAILURES))
        self._errors[activity] = text

    def note_success(self, activity: str) -> None:
        if self._errors.pop(activity, None) and not self._errors:
            log.info("the backup works again")


class _Series:
    """Records one series. Watch, samples and snapshots have a thread each, so that none of them
    delays another; the caller's thread uploads the changes."""

    def __init__(self, runner: Runner, name: str, recording: Recording, *, is_first: bool) -> None:
        self._runner, self._name, self._recording = runner, name, recording
        self._client, self._target, self._policy = runner.client, runner.target, runner.policy
        self._is_first = is_first
        self._fatal: Exception | None = None
        self._sampling = threading.Lock()
        self._stream: WatchStream | None = None
        self._may_upload = self._has_snapshot = False
        self._batch: list[Revision] = []
        self._head: Head | None = None

    def run(self) -> None:
        threads = [self._spawn(work) for work in (self._watch, self._samples, self._snapshots)]
        try:
            self._upload_until_end()
        finally:
            self._recording.end("it was stopped")
            if self._stream:
                self._stream.close()
            deadline = clock.monotonic() + STOP_SECONDS
            for thread in threads:
                thread.join(max(0.0, deadline - clock.monotonic()))
        if self._fatal:
            raise self._fatal

    def _spawn(self, work: Callable[[], None]) -> threading.Thread:
        def run() -> None:
            try:
                work()
            except Exception as error:
                if not self._recording.ended.is_set():  # the end cancels a snapshot
                    self._fatal = error
                    self._recording.end(str(error))

        thread = threading.Thread(target=run, name=f"backup{work.__name__}", daemon=True)
        thread.start()
        return thread

    @contextmanager
    def _retried(self, activity: str) -> Iterator[None]:
        try:
            yield
        except FAILURES as error:
            if not self._recording.ended.is_set() or activity == "upload":
                self._runner.note_failure(activity, error)
        else:
            self._runner.note_success(activity)

    # The cluster

    def _watch(self) -> None:
        while not self._recording.ended.is_set():
            with (
                self._retried("watch"),
                closing(source.open_watch(self._client, self._recording.received)) as self._stream,
            ):
                if not self._recording.ended.is_set():
                    source.follow(self._stream, self._recording, self._note_watching)
            self._recording.ended.wait(RETRY_SECONDS)

    def _note_watching(self) -> None:
        self._runner.note_success("watch")

    def _samples(self) -> None:
        while not self._recording.ended.wait(self._policy.upload_seconds / 2):
            with self._retried("sample"):
                self._sample()

    def _sample(self) -> int:
        with self._sampling:
            sample = source.read_sample(self._client)
            self._recording.add_sample(sample)
        return sample.revision

    # Snapshots

    def _snapshots(self) -> None:
        if self._is_first:
            self._snapshot_if_due()  # a failure ends the runner: it is probably misconfigured
        pauses = _backoff()
        while not self._recording.ended.is_set():
            pause = next(pauses)
            with self._retried("snapshot"):
                pause, pauses = min(self._snapshot_if_due(), SNAPSHOT_CHECK_SECONDS), _backoff()
            self._recording.ended.wait(pause)

    def _snapshot_if_due(self) -> float:
        """Store a snapshot unless the target has a recent one. Return the seconds to wait."""
        times = [s.time for s in format.list_snapshots(self._target) if s.series == self._name]
        self._has_snapshot = bool(times)
        if (left := max(times, default=0) + self._policy.snapshot_seconds - clock.wall()) > 0:
            return left
        revision, ended = self._sample(), self._recording.ended
        with source.download(self._client, self._name, revision, ended) as (snapshot, file):
            self._may_upload = True
            try:
                self._target.write(snapshot.name, file)
                self._has_snapshot, self._runner.snapshot_time = True, snapshot.time
                log.info("stored a snapshot of revision %d", snapshot.revision)
            finally:  # also after a failure, because the target may be full
                with self._retried("retention"):
                    apply_retention(self._target, self._policy.retention, clock.wall())
        return 0.0

    # Changes

    def _upload_until_end(self) -> None:
        """Upload changes. Those of a series that has ended are retried too, until the stop."""
        recording, stopping = self._recording, self._runner.stopping
        due = clock.monotonic()
        while not stopping.wait(max(0.0, due - clock.monotonic())):
            due = clock.monotonic() + self._policy.upload_seconds
            has_ended = recording.ended.is_set()
            with self._retried("upload"):
                self._upload()
                if has_ended:
                    return
            if self._fatal:
                return
        self._upload_last_changes()

    def _upload_last_changes(self) -> None:
        """Store all changes that were made before the stop, as long as the watch makes progress."""
        recording, last = self._recording, 0
        with suppress(CallFailed):
            last = self._sample()
        while True:
            before = recording.head().revision
            recording.wait_for(last, STOP_SECONDS)
            self._upload()
            if not before < recording.head().revision < last:
                break
        if (stored := recording.head().revision) < last:
            log.warning("the backup ends at revision %d, but the cluster has %d", stored, last)

    def _upload(self) -> None:
        """Store the revisions received so far. A failed batch is repeated unchanged, because its
        upload may still succeed."""
        recording, last = self._recording, self._recording.received
        if not self._may_upload or self._fatal:
            return
        if self._head is None:
            self._write_head()  # retention finds a series without a snapshot by its head
        while recording.head().revision < last:
            self._batch = self._batch or recording.batch()
            leases = {lease for revision in self._batch for lease in revision.leases}
            ttl_seconds = source.read_ttls(self._client, leases)
            format.write_changes(self._target, self._name, self._batch, ttl_seconds)
            recording.mark_stored(self._batch)
            self._batch = []
            self._write_head()
        self._write_head()

    def _write_head(self) -> None:
        head = self._recording.head()
        if head != self._head:
            format.write_head(self._target, self._name, head)
            self._head = head
        if self._has_snapshot:
            self._runner.restorable_until = head.time


def _backoff() -> Iterator[float]:
    pause = RETRY_SECONDS
    while True:
        yield pause
        pause = min(2 * pause, SNAPSHOT_CHECK_SECONDS)
