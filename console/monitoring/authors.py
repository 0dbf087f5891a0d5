"""Determines when a revision was written, and by whom.

Changes made through this console are found in its audit log. For other changes, Keydeck's members
report the time, user and address. etcd's members don't, so the time is estimated from the console's
health samples and the author stays unknown."""

from __future__ import annotations

import threading
import time
from array import array
from bisect import bisect_left
from collections.abc import Iterable
from dataclasses import dataclass
from datetime import UTC, datetime

from django.db.models import Max

from console.cluster_api.authors import recorded_authors
from console.models import AuditRow, Cluster, Sample

REFRESH_SECONDS = 5.0


@dataclass(frozen=True, slots=True)
class Change:
    """The time and author of a revision. `author` is a console account, or the user or address of
    another client; it is empty if unknown."""

    at: datetime
    author: str = ""
    is_older: bool = False
    """Whether the revision was written before the console's first health sample. If so, `at` is
    only an upper bound."""

    @property
    def is_today(self) -> bool:
        return self.at.date() == datetime.now(UTC).date()

    @property
    def seconds_ago(self) -> float:
        return (datetime.now(UTC) - self.at).total_seconds()


class Timeline:
    """A thread-safe in-memory map from a cluster's revisions to times, built from the console's
    periodic health samples."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._ends = array("q")
        self._revisions = array("q")
        self._read_until = 0
        self._read_at = float("-inf")

    def read(self, cluster: Cluster) -> None:
        """Load the cluster's health samples that were recorded since the last call."""
        with self._lock:
            if time.monotonic() - self._read_at < REFRESH_SECONDS:
                return
            samples = Sample.objects.filter(
                cluster=cluster, is_up=True, revision__gt=0, second__gt=self._read_until
            )
            rows = samples.order_by("second").values_list("second", "grain_seconds")
            for second, grain, revision in rows.annotate(Max("revision")):
                self._add(second + grain, revision)
                self._read_until = second
            self._read_at = time.monotonic()

    def _add(self, end: int, revision: int) -> None:
        # A restored cluster has a lower revision; forget the higher ones.
        while self._revisions and self._revisions[-1] > revision:
            self._revisions.pop()
            self._ends.pop()
        if not self._revisions or self._revisions[-1] < revision:
            self._revisions.append(revision)
            self._ends.append(end)

    def change(self, revision: int) -> Change:
        """Estimate when a revision was written, from the first health sample that had reached
        it."""
        with self._lock:
            index = bisect_left(self._revisions, revision)
            if index == len(self._revisions):
                return Change(datetime.now(UTC))  # newer than the last sample
            at = datetime.fromtimestamp(self._ends[index], UTC)
            return Change(at, is_older=index == 0)


_timelines: dict[int, Timeline] = {}


def changes_of(cluster: Cluster, revisions: Iterable[int]) -> dict[int, Change]:
    """Return the time and, if known, the author of each revision."""
    wanted = set(revisions)
    timeline = _timelines.setdefault(cluster.pk, Timeline())
    timeline.read(cluster)
    found = {revision: timeline.change(revision) for revision in wanted}
    for revision, known in recorded_authors(cluster, wanted).items() if wanted else ():
        found[revision] = Change(known.at, known.user or known.address)
    rows = AuditRow.objects.filter(
        cluster=cluster, outcome=AuditRow.Outcome.DONE, revision_after__in=wanted
    )
    for row in rows.only("revision_after", "at", "account_name"):
        assert row.revision_after is not None
        found[row.revision_after] = Change(row.at, row.account_name)
    return found
