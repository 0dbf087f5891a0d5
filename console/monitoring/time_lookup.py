"""Converts times to revisions and back, so that users can enter and see times in the history.

Keydeck's members record the time of each revision. Without such records, as with etcd, the console
uses its health samples, which contain the cluster's revision every ten seconds (recorder.py).
Nothing is known between two samples, so the results are intervals.

Three kinds of samples are ignored:

- Samples without a leader, because unreachable members may have had a higher revision.
- Samples from before a restore, because a restored cluster reuses revision numbers.
- Samples in the future, because they come from a wrong clock."""

from __future__ import annotations

import threading
from array import array
from bisect import bisect_left, bisect_right
from dataclasses import dataclass
from datetime import UTC, datetime
from math import inf
from time import monotonic, time
from typing import NamedTuple

from django.db.models import Count, F, Max, Min, Q
from django.utils.timezone import localtime

from console.cluster_api.authors import recorded_revision
from console.models import Cluster, Sample
from console.monitoring.thinning import COARSE_SECONDS, FINE_SECONDS
from kvserver.admin.health.model import Health
from kvserver.admin.history.restores import was_restored

SAMPLE_AGE_SECONDS_MAX = 3
"""Maximum age of the members' responses in a sample (monitoring/sampler.py)."""
SAMPLE_DELAY_SECONDS_MAX = 20
"""How late a sample may be before the samples count as interrupted."""
END_OF_SECOND = 999_999
"""The microsecond of a time that was entered as a whole second (web/revision_field.py)."""
AFTER_THAT_SECOND = (
    "This is the state after the changes made in that second. For the state before them, enter "
    "the previous second."
)


class SampledRevisions:
    """A thread-safe cache of the revisions in one cluster's health samples. It needs less than a
    megabyte for 90 days."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._revisions = array("q")
        self._reached_by = array("q")
        """For each revision, a Unix time by which the cluster had certainly reached it."""
        self._current_until = array("q")
        """For each revision, the last time at which it was certainly the newest."""
        self._sampled_until = array("q")
        """For each revision, the time by which the sample after its last one was due."""
        self._members: set[str] = set()
        self._applied_index = 0
        self._index_minus_revision_min = -inf
        """A lower bound for the Raft index minus the revision. Each revision takes a log entry, so
        only a restore can reduce this difference."""
        self._read_until = 0
        self._clock_offset = time() - monotonic()

    def update(self, cluster: Cluster) -> None:
        """Add the samples since the last call. If the clock was changed, read all samples again."""
        with self._lock:
            clock_offset = time() - monotonic()
            if abs(clock_offset - self._clock_offset) > FINE_SECONDS:
                self._clear()
                self._read_until = 0
                self._clock_offset = clock_offset
            # The filter on `grain_seconds` excludes nothing, but lets the database use its index.
            samples = Sample.objects.filter(
                cluster=cluster,
                grain_seconds__in=(FINE_SECONDS, COARSE_SECONDS),
                second__gt=self._read_until,
                second__lte=int(time()),
            )
            # Combine the samples of all members into one row for each time. `members` holds only
            # the lowest and the highest member of a row, which are used to recognize the cluster.
            rows = samples.order_by("second").values_list("second", "grain_seconds")
            for second, grain, revision, applied, committed, leaders, *members in rows.annotate(
                newest=Max("revision"),
                applied=Max("applied_index"),
                committed=Max(F("applied_index") + F("applied_lag")),
                leaders=Count("pk", filter=Q(is_leader=True)),
                first=Min("member"),
                last=Max("member"),
            ):
                if not revision or not leaders:
                    continue
                if self._members.isdisjoint(members) or not self.continues(revision, committed):
                    self._clear()  # the cluster was replaced or restored
                else:
                    # A member doesn't read its index and its revision at the same instant, so
                    # use the index of the previous sample.
                    self._index_minus_revision_min = max(
                        self._index_minus_revision_min, self._applied_index - revision
                    )
                self._members.update(members)
                self._add(second, grain, revision)
                self._applied_index = applied
                self._read_until = second

    def _clear(self) -> None:
        del self._revisions[:]
        del self._reached_by[:]
        del self._current_until[:]
        del self._sampled_until[:]
        self._members = set()
        self._index_minus_revision_min = -inf

    def continues(self, revision: int, raft_index: int) -> bool:
        """Whether a cluster at `revision` and `raft_index` is consistent with the earlier samples.
        False means that the cluster has been restored since then."""
        newest = max(self._revisions[-1:], default=0)
        index_minus_revision_min = max(
            self._index_minus_revision_min, self._applied_index - revision
        )
        # The Raft index was at least `index_min` at the revision `newest`. Without a restore, each
        # later revision has added at least one log entry.
        index_min = newest + index_minus_revision_min
        return not was_restored(revision - newest, entries=raft_index - index_min)

    def _add(self, second: int, grain: int, revision: int) -> None:
        if not self._revisions or self._revisions[-1] < revision:
            self._revisions.append(revision)
            self._reached_by.append(second + grain)
            self._current_until.append(0)
            self._sampled_until.append(0)
        self._current_until[-1] = second - SAMPLE_AGE_SECONDS_MAX
        self._sampled_until[-1] = second + 2 * grain + SAMPLE_DELAY_SECONDS_MAX

    def interval(self, revision: int) -> tuple[datetime | None, datetime | None]:
        """The times between which a revision was written. An unknown bound is None."""
        with self._lock:
            index = bisect_left(self._revisions, revision)
            after = self._current_until[index - 1] if index else 0
            before = self._reached_by[index] if index < len(self._revisions) else 0
        return _time(after), _time(before)

    def bounds(self, at: datetime) -> tuple[int, int]:
        """Bounds for the revision that was current at a time. An unknown bound is 0."""
        with self._lock:
            earlier = bisect_right(self._reached_by, at.timestamp())
            later = bisect_left(self._current_until, at.timestamp())
            return (
                self._revisions[earlier - 1] if earlier else 0,
                self._revisions[later] if later < len(self._revisions) else 0,
            )

    def is_stale(self, revision: int, at: datetime) -> bool:
        """Whether the samples were interrupted at `revision`, before the time `at`."""
        with self._lock:
            index = bisect_left(self._revisions, revision)
            is_sampled = revision in self._revisions[index : index + 1]
            return is_sampled and self._sampled_until[index] < at.timestamp()


def _time(second: int) -> datetime | None:
    return datetime.fromtimestamp(second, UTC) if second else None


_sampled: dict[int, tuple[datetime, SampledRevisions]] = {}


def sampled_revisions(cluster: Cluster) -> SampledRevisions:
    """Return the cluster's cache of sampled revisions, updated with the newest samples."""
    changed_at, sampled = _sampled.get(cluster.pk, (None, None))
    if sampled is None or changed_at != cluster.changed_at:
        sampled = SampledRevisions()
        _sampled[cluster.pk] = cluster.changed_at, sampled
    sampled.update(cluster)
    return sampled


class RevisionBounds(NamedTuple):
    """The lowest and the highest revision that may have been current at a time. `lowest` is 0 if
    the records don't go back that far. `is_disputed` means that some records contradict both."""

    lowest: int
    highest: int
    is_disputed: bool = False


def revision_bounds(cluster: Cluster, health: Health, at: datetime, newest: int) -> RevisionBounds:
    """Find the revisions that may have been current at a time. `newest` is the current revision, or
    0. `health` must be new, because the last sample may be older than a restore."""
    recorded = recorded_revision(cluster, health, at)
    if recorded and recorded.revision:
        return RevisionBounds(recorded.revision, recorded.latest, recorded.is_disputed)
    latest = recorded.latest if recorded else newest
    sampled = sampled_revisions(cluster)
    statuses = [row.member.status for row in health.rows]
    states = [(status.revision, status.raft_index) for status in statuses if status]
    if health.leader and states and not sampled.continues(*max(states)):
        return RevisionBounds(0, latest)
    lowest, highest = sampled.bounds(at)
    highest = min(filter(None, (highest, latest)), default=0)
    if highest == 1:  # the empty store
        return RevisionBounds(1, 1)
    if 0 < highest < lowest:  # the samples contradict the cluster
        return RevisionBounds(0, highest)
    return RevisionBounds(lowest, highest)


class NoRevisionAtTime(Exception):
    """No revision is known for this time; the text says why."""


@dataclass(frozen=True, slots=True)
class RevisionAtTime:
    """The revisions, from `revision` to `latest`, that may have been current at the time
    `requested`. `latest` is 0 if it is unknown."""

    requested: datetime
    revision: int
    latest: int
    is_disputed: bool = False

    @property
    def is_exact(self) -> bool:
        return self.revision == self.latest and not self.is_disputed

    @property
    def range_text(self) -> str:
        upper = f"at most {self.latest}" if self.latest else "maybe higher"
        return f"at least {self.revision} and {upper}"

    @property
    def description(self) -> str:
        at = time_text(self.requested)
        if self.is_exact:
            note = f" {AFTER_THAT_SECOND}" if self.requested.microsecond == END_OF_SECOND else ""
            return f"Revision {self.revision} was current at {at}.{note}"
        if self.is_disputed:
            return (
                f"The revision at {at} is uncertain, because a member's clock was wrong for "
                f"some writes. Using {self.revision}, according to the majority of the records."
            )
        return (
            f"The exact revision at {at} isn't known: it was {self.range_text}. "
            f"Using {self.revision}."
        )


def revision_at_time(
    cluster: Cluster,
    health: Health,
    requested: datetime,
    now: datetime,
    *,
    newest: int,
    compacted: int,
) -> RevisionAtTime:
    """Find the revision that was current at a time. `newest` and `compacted` are the current and
    the compact revision. Raises `NoRevisionAtTime` if the time is in the future, or if its revision
    is unknown or compacted."""
    at = time_text(requested)
    if requested > now:
        raise NoRevisionAtTime(f"{at} is in the future.")
    if requested == now and newest:
        return RevisionAtTime(requested, newest, newest)
    lowest, highest, is_disputed = revision_bounds(cluster, health, requested, newest)
    if not lowest:
        raise NoRevisionAtTime(
            f"There is no record of the revision at {at}. Enter a revision instead; History "
            "lists them."
        )
    if lowest < compacted:
        raise NoRevisionAtTime(
            f"Revision {lowest}, the last one recorded before {at}, has been compacted. The oldest "
            f"available revision is {compacted}."
        )
    found = RevisionAtTime(requested, lowest, highest, is_disputed)
    # An old sample can be any number of writes behind. A restore to it would undo all of them.
    if lowest != highest and sampled_revisions(cluster).is_stale(lowest, requested):
        raise NoRevisionAtTime(
            f"The console has no recent record of the revision at {at}. That revision "
            f"was {found.range_text}. Enter a revision instead; History lists them."
        )
    return found


def time_text(at: datetime) -> str:
    """Format a time in the user's zone."""
    return f"{localtime(at):%Y-%m-%d %H:%M:%S %Z}"
