"""Records one series: follows the cluster, and writes its objects to the target."""

from __future__ import annotations

import logging
import math
import threading
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace

from kvserver.backup import format, leases, lineage, source
from kvserver.backup.catalog import Period, Series, period_up_to, read_catalog
from kvserver.backup.errors import Damaged, TargetError
from kvserver.backup.format import (
    BEGINNING,
    Changes,
    ChangesFile,
    Compaction,
    Head,
    Origin,
    Point,
    StoredSnapshot,
    UsersFile,
    UsersState,
)
from kvserver.backup.recording import Recording, Revision, Sample
from kvserver.backup.retention import Retention, delete_series
from kvserver.backup.source import clock
from kvserver.backup.target import Target
from kvserver.backup.users import NO_USERS, Users, users_in
from kvserver.client import CallFailed, Client, Denied
from kvserver.client.watch_stream import WatchStream
from kvserver.errors import BackupError
from kvserver.storage.bbolt.digest import SnapshotFile

FAILURES = (BackupError, CallFailed, OSError)
RETRY_SECONDS = 0.5
CHECK_SECONDS = 60.0
"""How often the target is checked and retention is applied; also the longest retry delay."""
STOP_SECONDS = 5.0
"""How long a stop waits for the users, for the next change, and for an upload of a snapshot."""
ONE_WEEK = Retention(seconds=7 * 86400.0)

UnreadLeases = list[tuple[ChangesFile, list[leases.Ttls]]]
"""Stored changes, and the TTLs that they lack."""

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Policy:
    snapshot_seconds: float = 6 * 3600.0
    """The time between two snapshots."""
    retention: Retention = ONE_WEEK
    upload_seconds: float = 2.0
    """The time between two uploads of changes. The revision is sampled twice as often."""
    unobserved_seconds_max: float = 10.0
    """A longer time in which the cluster doesn't answer ends the series."""
    adopts: bool = False
    """Whether other data or addresses begin a new history, if the cluster ID is the target's."""


class Progress:
    """What a runner has achieved, and what currently fails. Any thread may read it."""

    def __init__(self, unobserved_seconds_max: float) -> None:
        self.sampled = math.inf
        """The monotonic time of the last sample."""
        self._unobserved_seconds_max = unobserved_seconds_max
        self.restorable_until = 0.0
        """The newest restorable Unix time; 0 if there is none."""
        self.snapshot_time = 0.0
        """The Unix time of the snapshot on which the changes build; 0 if there is none yet."""
        self.gaps = 0
        """How often the backup couldn't be continued without a snapshot."""
        self._errors: dict[str, Exception] = {}
        self._created = clock.wall()

    @property
    def has_begun(self) -> bool:
        return bool(self.snapshot_time)

    @property
    def lag_seconds(self) -> float:
        """The age of the newest restorable time; without a backup, the age of the runner."""
        return abs(clock.wall() - (self.restorable_until or self._created))

    @property
    def errors(self) -> list[Exception]:
        return list(self._errors.copy().values())

    @property
    def error(self) -> str:
        """Why the runner currently fails and retries; empty if all is well."""
        text, seconds = (
            "; ".join(dict.fromkeys(map(_text, self.errors))),
            self._unobserved_seconds_max,
        )
        is_late = clock.monotonic() - self.sampled > seconds
        return text or (f"the cluster hasn't been read for more than {seconds:.0f} s" * is_late)

    def note_failure(self, activity: str, error: Exception) -> None:
        if activity not in self._errors:
            log.warning("%s; retrying", _text(error), exc_info=not isinstance(error, FAILURES))
        self._errors[activity] = error

    def note_success(self, *activities: str) -> None:
        if [name for name in activities if self._errors.pop(name, None)] and not self._errors:
            log.info("the backup works again")

    @contextmanager
    def retried(self, activity: str, until: threading.Event | None = None) -> Iterator[None]:
        """Note and suppress a failure. After `until` is set, failures are expected."""
        try:
            yield
        except FAILURES as error:
            if not (until and until.is_set()):
                self.note_failure(activity, error)
        else:
            self.note_success(activity)


def _text(error: Exception) -> str:
    if isinstance(error, CallFailed):
        return f"can't read the cluster at {error.endpoint}: {error.reason}"
    return str(error) or repr(error)


def backoff(seconds_max: float = CHECK_SECONDS) -> Iterator[float]:
    pause = RETRY_SECONDS
    while True:
        yield pause
        pause = min(2 * pause, seconds_max)


class SeriesWriter:
    """Watch, samples and snapshots have a thread each, so that none of them delays another; the
    caller's thread uploads the changes. It runs once."""

    _origin: Origin
    _recording: Recording
    _users_state: UsersState

    def __init__(
        self,
        client: Client,
        target: Target,
        policy: Policy,
        progress: Progress,
        lease_reader: leases.LeaseReader,
        unread_leases: UnreadLeases,
    ) -> None:
        self.unread_leases = unread_leases
        self._client, self._target, self._policy = client, target, policy
        self._progress, self._lease_reader = progress, lease_reader
        self._fatal: Exception | None = None
        self._sampling = threading.RLock()
        self._stream: WatchStream | None = None
        self._has_snapshot = False
        self._unstored_users: deque[tuple[UsersFile, Users]] = deque()
        self._storing_users = threading.Lock()
        self._users_added = self._users_files = 0
        self._copied_state: UsersState | None = None
        self._copied_users = Users({})
        self._interruptions = 0
        self._breaks: list[Point] = []
        """Where the watch has failed since the last snapshot. That is usually a failover, but a
        quick restore could repeat a version with other users, so a snapshot has to confirm them."""
        self._unstored_compactions: deque[Compaction] = deque()
        self._addresses: set[str] = set()
        self._member_ids: set[int] = set()
        self._batch: list[Revision] = []
        self._head = Head()

    def run(self, name: str, place: lineage.Place, seen: Sample, stopping: threading.Event) -> str:
        """Record until the series ends or `stopping` is set, and return why it has ended. `seen`
        is the sample by which the series was placed."""
        self._begin(name, place, seen)
        threads = [self._spawn(self._samples)]  # first, because the target may be slow
        try:
            self._announce(place.parent)
            threads += [self._spawn(work) for work in (self._watch, self._snapshots)]
            self._upload_until_end(stopping)
        finally:
            self._recording.end("it was stopped")
            if self._stream:
                self._stream.close()
            deadline = clock.monotonic() + STOP_SECONDS
            for thread in threads:
                thread.join(max(0.0, deadline - clock.monotonic()))
        if self._fatal:
            if not (place.parent or self._has_snapshot):
                self._withdraw()
            raise self._fatal
        return self._recording.end_reason

    def _begin(self, name: str, place: lineage.Place, seen: Sample) -> None:
        parent = place.parent
        if seen.auth.is_enabled:
            self._client.get_user("root")  # needs the role root, as snapshots do
        self._follow_members()
        first = source.read_sample(self._client, seen.compact_revision)
        is_behind = first.revision < seen.revision or first.surplus_max < seen.surplus_min
        if first.cluster_id != seen.cluster_id or is_behind:
            raise BackupError("the cluster was replaced while the backup began")
        self._origin, head = Origin(name, Point.at(first.revision, first.answered)), None
        if parent:
            self._origin = replace(self._origin, parent=parent.name, parent_end=parent.end)
            head = replace(parent.head, revision=parent.end.revision, digest="")
        limit = self._policy.unobserved_seconds_max
        self._recording = Recording(first, limit, self._lease_reader, head)
        if parent:
            since = Point.at(parent.head.sampled_revision, parent.head.time)
            self._change_users(UsersState(name, 0, first.auth), since, self._now())
            self._follow_compaction(first, parent.head.compact_revision, since)
        else:
            self._change_users(UsersState(name, 0, first.auth), BEGINNING, BEGINNING)

    def _announce(self, parent: Series | None) -> None:
        try:
            # Changed users without a head would be damage, so a head that claims nothing is first.
            start = parent.end if parent else self._origin.start
            head = parent.head if parent else Head(0, start.time, start.revision)
            head = replace(head, revision=start.revision, digest="", users_files=1)
            head = replace(head, has_snapshot=False, is_stopped=False)
            if len(self._unstored_users) > 1:
                format.write_users(self._target, *self._unstored_users[0])
                format.write_head(self._target, self._origin, head)
            self._write_head()
            if self._is_replaced():  # of two runners that begin at once, one sees the other here
                raise BackupError(f"another backup has just begun to write to {self._target.url}")
        except BackupError:
            self._withdraw()
            raise
        self._progress.note_success("start", "watch", "sample", "snapshot", "users")
        if self._origin.parent:
            log.info("continuing after revision %d", self._origin.parent_end.revision)

    def _is_replaced(self) -> bool:
        """Whether another runner has begun a series, or anyone a history. If so, this one ends."""
        name = self._origin.series
        number, history = format.number_of(name), format.history_of(name)
        origins = format.list_origins(self._target, number)
        is_replaced = any(origin.series != name for origin in origins) or any(
            format.history_of(snapshot.series) != history
            for snapshot in format.list_snapshots(self._target, number)
        )
        if is_replaced:
            self._recording.end("another backup has begun to write to the target")
        return is_replaced

    def _withdraw(self) -> None:
        with suppress(TargetError):
            delete_series(self._target, Series(self._origin.series, self._origin, Head(), ()))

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

    # The cluster

    def _watch(self) -> None:
        recording, fragments = self._recording, False
        while not recording.ended.is_set():
            with self._progress.retried("watch", recording.ended):
                try:
                    if self._follow(fragments=fragments):
                        fragments = False
                        continue
                except CallFailed as error:
                    if fragments or not (self._stream and self._stream.needs_fragments(error)):
                        raise
                    fragments = True
                    continue
            last, fragments = recording.last_sample, False
            self._breaks.append(Point.at(last.revision, last.asked))
            recording.ended.wait(RETRY_SECONDS)

    def _follow(self, *, fragments: bool) -> bool:
        """With `fragments`, stop and return True when the watch has caught up."""
        recording = self._recording
        with source.open_watch(self._client, recording.received, fragments=fragments) as stream:
            self._stream = stream
            revision = self._sample()  # the cluster may have been replaced since the last watch
            # A new watch repeats the last revision, which may be the one that is too large.
            last = max(revision, recording.received + 1) if fragments else math.inf
            if not recording.ended.is_set():
                source.follow(stream, recording, self._note_watching, last)
        return recording.received >= last

    def _note_watching(self) -> None:
        self._progress.note_success("watch")

    def _samples(self) -> None:
        while not self._recording.ended.wait(self._policy.upload_seconds / 2):
            with self._progress.retried("sample", self._recording.ended):
                self._sample()

    def _sample(self) -> int:
        with self._sampling:
            last = self._recording.last_sample
            since = Point.at(last.revision, last.asked)
            try:
                sample = source.read_sample(self._client, last.compact_revision)
                if self._recording.observe(sample):
                    self._follow_users(sample, since)
                    self._follow_compaction(sample, last.compact_revision, since)
            except Denied as error:  # the watch would go on, and store keys without their users
                if not self._recording.ended.is_set():
                    series, count, version = self._users_state
                    state = UsersState(series, count + 1, version._replace(is_enabled=True))
                    since = Point(since.revision, since.time_ms - 1)
                    self._change_users(state, since, since)
                    self._recording.end(_text(error))
                raise
            except CallFailed:  # a restored etcd waits for the Raft index in an old token
                self._client.transport.forget_token()
                raise
            self._recording.add_sample(sample)
            self._progress.sampled = clock.monotonic()
        return sample.revision

    def _follow_members(self, period: Period | None = None) -> None:
        """A member may be removed because its data is wrong, and may have sent the snapshot. The
        series then ends, unless the hash of its `period` is the cluster's."""

        def compare() -> None:
            with suppress(*FAILURES):
                if period and lineage.has_equal_hash(self._client, period):
                    return log.info("a member was removed, and the backup equals the cluster")
            self._recording.end("a member was removed")

        self._addresses = lineage.addresses_of(self._client)
        member_ids = {member.ID for member in self._client.list_members().members}
        if self._member_ids - member_ids:
            self._spawn(compare)  # it can take minutes, which must not delay copying the users
        self._member_ids = member_ids

    def _follow_compaction(self, sample: Sample, before: int, since: Point) -> None:
        if (revision := sample.compact_revision) > before and not self._recording.ended.is_set():
            since = Point(max(since.revision, revision), since.time_ms)
            self._unstored_compactions.append(Compaction(self._origin.series, since, revision))

    # Users

    def _now(self) -> Point:
        return Point.at(self._client.revision(), clock.wall())

    def _follow_users(self, sample: Sample, since: Point) -> None:
        if sample.auth < self._users_state.version:  # only a restore does that
            self._interruptions += 1
        state = UsersState(self._origin.series, self._interruptions, sample.auth)
        if state != self._users_state:
            self._change_users(state, since, self._now())

    def _change_users(self, state: UsersState, since: Point, until: Point) -> None:
        self._users_state = state
        self._unstored_users.append((UsersFile(self._users_added, state, since, until), Users({})))
        self._users_added += 1
        if state.version == NO_USERS:
            self._copy_users(state.interruptions, Users.of(NO_USERS, (), ()))

    def _note_users(self, interruptions: int, users: Users, breaks: list[Point]) -> None:
        """Record a snapshot's users, or that they have changed unseen since the first break."""
        state, known = (
            UsersState(self._origin.series, interruptions, users.version),
            self._copied_users,
        )
        if (
            breaks
            and state == self._copied_state
            and (users.users, users.roles) != (known.users, known.roles)
        ):
            self._interruptions += 1
            state = self._users_state._replace(interruptions=self._interruptions)
            self._change_users(state, breaks[0], self._now())
        else:
            self._copy_users(interruptions, users)

    def _copy_users(self, interruptions: int, users: Users) -> None:
        self._copied_state = state = UsersState(self._origin.series, interruptions, users.version)
        self._copied_users = users
        self._unstored_users.append((UsersFile(self._users_added, state, is_copy=True), users))
        self._users_added += 1

    @property
    def _has_users(self) -> bool:
        return self._copied_state == self._users_state

    def _store_users(self) -> None:
        with self._storing_users:
            while self._unstored_users:
                format.write_users(self._target, *self._unstored_users[0])
                self._users_files = self._unstored_users.popleft()[0].index + 1

    # Snapshots

    def _snapshots(self) -> None:
        """The users have their own retries, so that they are copied while the target fails."""
        ended, pauses, user_pauses, due = self._recording.ended, backoff(), backoff(), 0.0
        if not (self._progress.has_begun or self._origin.parent):
            self._snapshot_if_due()  # a failure ends the runner: it is probably misconfigured
        usual_pause = min(self._policy.upload_seconds / 10, RETRY_SECONDS)
        while not ended.is_set():
            started, pause = clock.monotonic(), usual_pause
            if started >= due:
                seconds = next(pauses)
                with self._progress.retried("snapshot", ended):
                    seconds, pauses = min(self._snapshot_if_due(), CHECK_SECONDS), backoff()
                due = clock.monotonic() + seconds
            else:
                pause = next(user_pauses)
                with self._progress.retried("users", ended):
                    if self._breaks or not self._has_users:
                        self._snapshot(index=None)
                        ended.wait(min(3 * (clock.monotonic() - started), CHECK_SECONDS))
                    pause, user_pauses = usual_pause, backoff()
            ended.wait(pause)

    def _snapshot_if_due(self) -> float:
        """Store a snapshot unless a recent one leads to the present. Return the seconds to wait."""
        series = read_catalog(self._target).series
        period = period_up_to(self._target, series, self._origin.series)
        with suppress(CallFailed):
            self._follow_members(period)
        if self._has_snapshot and period is None:
            self._interruptions += 1  # the target was emptied, so the users are recorded again
        self._has_snapshot = period is not None and self._is_restorable(period)
        if period and self._has_snapshot:
            self._progress.snapshot_time = period.snapshots[-1].time
            if (
                -2
                < (age := clock.wall() - period.snapshots[-1].time)
                < self._policy.snapshot_seconds
            ):
                return self._policy.snapshot_seconds - age
        ours = series.get(self._origin.series)
        self._snapshot(index=ours.snapshots[-1].index + 1 if ours and ours.snapshots else 0)
        return self._policy.snapshot_seconds

    def _is_restorable(self, period: Period) -> bool:
        try:
            period.at_revision(period.last_revision).users_files()
        except Damaged as error:
            log.warning("taking a snapshot, because %s", error)
            self._interruptions += 1  # records the users again
            return False
        return True

    def _snapshot(self, index: int | None) -> None:
        """Take a snapshot and record its users. With an `index`, also store it."""
        breaks = self._breaks.copy()
        series, revision, ended = self._origin.series, self._sample(), self._recording.ended
        interruptions = self._users_state.interruptions
        at_first_data: list[int] = []

        def note_data(now: float) -> None:
            at_first_data[:] = at_first_data or [self._interruptions]
            self._recording.note_data(now)

        download = source.download(self._client, series, index or 0, revision, ended, note_data)
        with download as (snapshot, file):
            users = users_in(SnapshotFile("", file.fileno()).image)
            while not ended.is_set():  # a slow link may still be congested
                with suppress(CallFailed):
                    self._sample()
                    break
                ended.wait(RETRY_SECONDS)
            with self._sampling:
                if at_first_data == [interruptions] and not ended.is_set():
                    self._note_users(interruptions, users, breaks or self._breaks)
                    del self._breaks[: len(breaks)]
            self._store_users()
            if index is not None and self._wait_for_changes(snapshot):
                self._target.write(snapshot.name, file)
                self._has_snapshot, self._progress.snapshot_time = True, snapshot.time
                log.info("stored a snapshot of revision %d", snapshot.revision)

    def _wait_for_changes(self, snapshot: StoredSnapshot) -> bool:
        """Wait until the stored changes lead to a snapshot, so that no kill leaves a gap before it.
        Return False if the series has ended."""
        ended = self._recording.ended
        while self._has_snapshot and not ended.is_set():
            if self._head.revision >= snapshot.revision and self._head.time >= snapshot.time:
                break
            ended.wait(self._policy.upload_seconds / 10)
        return not ended.is_set()

    # Changes

    def _upload_until_end(self, stopping: threading.Event) -> None:
        """Upload changes. Those of a series that has ended are retried too, until the stop."""
        due = clock.monotonic()
        while not stopping.wait(max(0.0, due - clock.monotonic())):
            due = clock.monotonic() + self._policy.upload_seconds
            has_ended = self._recording.ended.is_set()
            with self._progress.retried("upload"):
                self._upload()
                if has_ended:
                    return
            if self._fatal:
                return
        self._upload_last_changes()

    def _upload_last_changes(self) -> None:
        """Store all changes that were made before the stop, as long as the watch makes progress."""
        recording, last = self._recording, 0
        with suppress(BackupError, CallFailed):
            last, deadline = self._sample(), clock.monotonic() + STOP_SECONDS
            while (
                not (self._has_users or recording.ended.is_set()) and clock.monotonic() < deadline
            ):
                recording.ended.wait(self._policy.upload_seconds / 10)
            last = self._sample()
        if not self._has_users:
            log.warning("the backup ends before a snapshot has the current users and passwords")
        while True:
            before = recording.head().revision
            recording.wait_for(last, STOP_SECONDS)
            self._upload()
            if not before < recording.head().revision < last:
                break
        if last and self.unread_leases:
            self._lease_reader.wait_for(self.unread_leases[-1][1], STOP_SECONDS)
            self._upload()
        if (stored := recording.head().revision) < last:
            log.warning("the backup ends at revision %d, but the cluster has %d", stored, last)
        if not (self._has_snapshot or self._origin.parent):
            log.warning("the backup is stopped before its first snapshot is stored")
        format.write_head(self._target, self._origin, replace(self._head, is_stopped=True))

    def _upload(self) -> None:
        """Store the revisions received so far. A failed batch is repeated with the same revisions,
        because its upload may still succeed."""
        if self._is_replaced():
            return
        recording, last = self._recording, self._recording.received
        deadline = clock.monotonic() + self._policy.upload_seconds / 4
        while recording.head().revision < last and not self._fatal:
            batch = self._batch = self._batch or recording.batch()
            ttls = [revision.ttls for revision in batch if revision.ttls]
            self._lease_reader.wait_for(ttls, deadline - clock.monotonic())
            is_read, body = leases.is_read(ttls), b"".join(revision.events for revision in batch)
            changes = Changes(body, [revision.time_ms for revision in batch], leases.known(ttls))
            compacted = recording.compact_revision_at(batch[-1].number)
            series, first = self._origin.series, batch[0].number
            file = format.write_changes(self._target, series, first, compacted, changes)
            self.unread_leases += [] if is_read else [(file, ttls)]
            recording.mark_stored(batch)
            self._batch = []
            self._write_head()
        self._write_head()
        self._upload_late_leases()

    def _upload_late_leases(self) -> None:
        while self.unread_leases and leases.is_read(self.unread_leases[0][1]):
            file, ttls = self.unread_leases[0]
            with suppress(Damaged):  # it has expired
                changes = format.read_changes(self._target, file)
                changes = replace(
                    changes, ttl_seconds=leases.known([{**changes.ttl_seconds}, *ttls])
                )
                format.write_changes(
                    self._target, file.series, file.first, file.compact_revision, changes
                )
            del self.unread_leases[0]

    def _write_head(self) -> None:
        head = self._recording.head()  # first, so that it is no newer than the users
        self._store_users()
        while self._unstored_compactions:
            format.write_compaction(self._target, self._unstored_compactions[0])
            self._unstored_compactions.popleft()
        head = replace(head, users_files=self._users_files, has_snapshot=self._has_snapshot)
        unread = self.unread_leases[0][0].first if self.unread_leases else 0
        head = replace(head, source=" ".join(sorted(self._addresses)), unread_revision=unread)
        if head != self._head:
            format.write_head(self._target, self._origin, head)
            self._head = head
        if self._has_snapshot:
            self._progress.restorable_until = head.time
