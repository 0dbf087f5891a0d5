"""Queues the changes of a continuous backup until they are uploaded, and gives each a time.

Watch events have no times, and the watch can be far behind. So the backup also takes *samples*:
regular linearizable reads of the cluster's revision. A revision gets the time at which it was first
seen, in the watch or in a sample. That time is never earlier than the change itself.

Samples also prove up to which time the uploaded changes are complete. The head stores that time and
the last uploaded revision.

A `Recording` covers one series. The series ends as soon as a revision or a time could be wrong,
for example because the clock was set. `lineage.py` then decides whether the next series continues
it. The terms are defined in `__init__.py`.
"""

from __future__ import annotations

import hashlib
import math
import threading
from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, replace
from operator import attrgetter

from kvserver.backup.format import Head
from kvserver.backup.leases import LeaseReader, Ttls
from kvserver.backup.users import NO_USERS, AuthVersion
from kvserver.proto import kv_pb2, rpc_pb2

PENDING_BYTES_MAX = 32 * 1024 * 1024
"""Above this, the watch isn't read until the target has accepted changes."""
BATCH_BYTES_MAX = 8 * 1024 * 1024
REVISION_OVERHEAD_BYTES = 400
"""The memory that a `Revision` takes without its events."""
SAMPLES_MAX = 100_000
"""The limit for the samples that accumulate while the target is unavailable. It is enough for more
than a day."""
CLOCK_STEP_SECONDS_MAX = 1.0

_REVISION = attrgetter("revision")


@dataclass(frozen=True, slots=True)
class Sample:
    """One reading of the cluster's position. `asked` and `answered` are the Unix times of the
    request and the response. The cluster's revision was at most `revision` at `asked`, and at least
    `revision` at `answered`."""

    cluster_id: int
    term: int
    revision: int
    asked: float
    answered: float
    clock_offset: float = 0.0
    """The wall clock minus the monotonic clock."""
    compact_revision: int = 0
    auth: AuthVersion = NO_USERS
    """The version of the users and roles, which was read after `revision`."""
    surplus_min: int = 0
    surplus_max: int = 0
    """The *surplus* is the Raft index minus the revision. It lies between `surplus_min` and
    `surplus_max`. Each revision needs a Raft entry, so the surplus falls only if a restore begins a
    new log."""


@dataclass(frozen=True, slots=True)
class Revision:
    """A revision that is ready to be stored. `events` is an encoded `WatchResponse`."""

    number: int
    time_ms: int
    events: bytes
    ttls: Ttls


def encoded(events: Sequence[kv_pb2.Event]) -> bytes:
    return rpc_pb2.WatchResponse(events=events).SerializeToString()


def digest_of(events: bytes) -> str:
    return hashlib.sha256(events).hexdigest()


class Recording:
    """The queue of changes between the watch's thread and the `SeriesWriter`. It is thread-safe and
    does no I/O.

    The recording begins after the revision of the sample `first`. To continue an earlier series
    instead, pass the head of that series as `parent`.

    The recording ends if the cluster isn't observed for `unobserved_seconds_max`, because the
    cluster could have been restored unnoticed during that time."""

    def __init__(
        self,
        first: Sample,
        unobserved_seconds_max: float,
        leases: LeaseReader,
        parent: Head | None = None,
        pending_bytes_max: int = PENDING_BYTES_MAX,
    ) -> None:
        self._pending_bytes_max = pending_bytes_max
        self.ended = threading.Event()
        self.end_reason = ""
        self._unobserved_seconds_max = unobserved_seconds_max
        self._leases = leases
        self._changed = threading.Condition()
        self._samples = [first]
        self._observed = first
        self._last_contact_at = first.asked
        if parent and parent.revision < first.revision:
            # The recording begins after the oldest sample, so add a sample for the parent's end.
            earlier = replace(first, revision=parent.revision, asked=parent.time)
            self._samples.insert(0, replace(earlier, compact_revision=parent.compact_revision))
        self._pending: deque[Revision] = deque()
        self._pending_bytes = 0
        self.received = self._stored = self._samples[0].revision
        self._received_digest = self._stored_digest = parent.digest if parent else ""
        self._received_time_ms = 0

    @property
    def last_sample(self) -> Sample:
        with self._changed:
            return self._samples[-1]

    def end(self, reason: str) -> None:
        """Accept no more changes. Those received so far can still be stored."""
        with self._changed:
            self.end_reason = self.end_reason or reason
            self.ended.set()
            self._changed.notify_all()

    def observe(self, sample: Sample) -> bool:
        """End the series if `sample` doesn't continue the previous sample, and return whether the
        series goes on. The caller must request each sample after the previous one was answered."""
        with self._changed:
            if reason := self._reason_to_end(sample):
                self.end(reason)
            self._observed = sample
            self._last_contact_at = max(self._last_contact_at, sample.asked)
            return not self.ended.is_set()

    def note_data(self, now: float) -> None:
        """Count the arrival of snapshot or watch data as an observation of the cluster.

        A large transfer can delay the samples, which would end the series. But as long as a member
        keeps sending, it can't have been restored."""
        with self._changed:
            if 0 < now - self._last_contact_at <= self._unobserved_seconds_max:
                self._last_contact_at = now

    def add_sample(self, sample: Sample) -> None:
        """Add a sample, so that the head can advance to the sample's time. The caller must first
        pass it to `observe`."""
        with self._changed:
            last = self._samples[-1]
            if self.ended.is_set():
                return
            if sample.revision == last.revision:
                # Keep the earlier `answered`: it is when a sample first showed this revision.
                self._samples[-1] = replace(sample, answered=last.answered)
            else:
                self._samples.append(sample)

    def _reason_to_end(self, sample: Sample) -> str:
        """Return why a sample would end the series, or ""."""
        last = self._observed
        unobserved = sample.answered - self._last_contact_at
        set_back = last.asked - sample.answered
        if sample.cluster_id != last.cluster_id:
            return "another cluster answers"
        if sample.revision < last.revision or sample.term < last.term:
            return "the cluster's revision or Raft term has gone back"
        if sample.surplus_max < last.surplus_min:
            return "the cluster's Raft log has gone back"
        if max(set_back, abs(sample.clock_offset - last.clock_offset)) > CLOCK_STEP_SECONDS_MAX:
            return "the clock was set"
        if unobserved > self._unobserved_seconds_max:
            return f"the cluster wasn't observed for {unobserved:.0f} s"
        if len(self._samples) >= SAMPLES_MAX:
            return "the target was unavailable for too long"
        return ""

    def add_revision(self, events: Sequence[kv_pb2.Event], now: float) -> None:
        """Add all events of the next revision. This blocks while the queue is full.

        A new watch first repeats the last received revision. The series ends if the repeated events
        differ from the recorded events, or if a revision is skipped."""
        number = events[0].kv.mod_revision
        data = encoded(events)
        digest = digest_of(data)
        with self._changed:
            self._changed.wait_for(self.has_room)
            if number == self.received and self._received_digest not in ("", digest):
                self.end(f"revision {number} is no longer the one that was recorded")
            elif number not in (self.received, self.received + 1):
                self.end(f"revision {self.received + 1} is no longer available")
            if self.ended.is_set():
                return
            if number > self.received:
                leases = {event.kv.lease for event in events} - {0}
                ttls = self._leases.request(leases, number)
                self._pending.append(Revision(number, self._time_ms(number, now), data, ttls))
                self._pending_bytes += _size(self._pending[-1])
            elif number == self._stored:
                # The watch has repeated the last stored revision, whose digest may be unknown.
                self._stored_digest = digest
            self.received = number
            self._received_digest = digest
            self._changed.notify_all()

    def has_room(self) -> bool:
        return self._pending_bytes < self._pending_bytes_max or self.ended.is_set()

    def _time_ms(self, number: int, now: float) -> int:
        """Assign a time to the revision `number`: when it was first seen, but not before the time
        of the previous revision."""
        position = bisect_left(self._samples, number, key=_REVISION)
        if position < len(self._samples):
            now = min(now, self._samples[position].answered)
        self._received_time_ms = max(self._received_time_ms, math.ceil(now * 1000))
        return self._received_time_ms

    def batch(self) -> list[Revision]:
        """Return the oldest revisions that aren't stored yet."""
        revisions = []
        size = 0
        with self._changed:
            for revision in self._pending:
                if size >= BATCH_BYTES_MAX:
                    break
                revisions.append(revision)
                size += _size(revision)
        return revisions

    def mark_stored(self, batch: Sequence[Revision]) -> None:
        with self._changed:
            for _ in batch:
                self._pending_bytes -= _size(self._pending.popleft())
            if batch:
                self._stored = batch[-1].number
                self._stored_digest = digest_of(batch[-1].events)
            del self._samples[: self._last_stored_sample()]
            self._changed.notify_all()

    def head(self) -> Head:
        """Return a head with the revision and the time up to which all changes are stored."""
        with self._changed:
            sample = self._samples[self._last_stored_sample()]
            return Head(
                revision=self._stored,
                time=sample.asked,
                sampled_revision=sample.revision,
                compact_revision=sample.compact_revision,
                digest=self._stored_digest,
                surplus_min=sample.surplus_min,
            )

    def compact_revision_at(self, revision: int) -> int:
        """Return the cluster's compact revision when it reached `revision`. The value comes from
        the first sample at or after `revision`, or from the latest sample if there is none yet."""
        with self._changed:
            position = bisect_left(self._samples, revision, key=_REVISION)
            return self._samples[min(position, len(self._samples) - 1)].compact_revision

    def _last_stored_sample(self) -> int:
        """Return the position of the last sample whose revision is stored."""
        return bisect_right(self._samples, self._stored, key=_REVISION) - 1


def _size(revision: Revision) -> int:
    return len(revision.events) + REVISION_OVERHEAD_BYTES
