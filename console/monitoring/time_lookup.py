"""Converts times to revisions and back, using the console's periodic health samples.

etcd doesn't store when a revision was written, but each sample records the revision at its time.
Nothing is known between two samples, so every result is an interval."""

from __future__ import annotations

import math
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

from django.db.models import QuerySet

from console.models import Cluster, Sample

SAMPLE_AGE_SECONDS_MAX = 3
"""Maximum age of the members' responses in a sample (monitoring/sampler.py)."""


class NoRevisionAtTime(Exception):
    """No revision is known for this time; the text says why."""


@dataclass(frozen=True, slots=True)
class RevisionAtTime:
    """An estimate of a cluster's revision at the time `requested`: at least `revision` and at most
    `latest`. `seen_at` is the time of the last health sample before `requested`."""

    requested: datetime
    revision: int
    latest: int
    seen_at: datetime

    @property
    def is_exact(self) -> bool:
        return self.revision == self.latest

    @property
    def description(self) -> str:
        text = f"{utc_text(self.requested)} is revision {self.revision}"
        if self.is_exact:
            return f"{text}: nothing was written between the samples around it."
        more = self.latest - self.revision
        return (
            f"{text}, sampled by {utc_text(self.seen_at)}. Up to {more} later "
            f"revision{'s' if more > 1 else ''} may belong before that time too, "
            f"the last of them {self.latest}."
        )


def revision_at_time(
    cluster: Cluster, requested: datetime, now: datetime, *, newest: int, compacted: int
) -> RevisionAtTime:
    """Find the revision that the store had at a given time. `newest` and `compacted` are its
    current and its compact revision. Raises NoRevisionAtTime."""
    if requested > now:
        raise NoRevisionAtTime(f"{utc_text(requested)} has not come yet: it is {utc_text(now)}.")
    samples = _samples(cluster)
    before = _ended_by(cluster, int(requested.timestamp()))
    if before is None:
        first = samples.order_by("second").first()
        since = (
            f"The first sample of this cluster is of {utc_text(_ends(first))}."
            if first
            else "No sample was taken of this cluster yet, and none is of a connection that asks "
            "people for their own credentials."
        )
        raise NoRevisionAtTime(f"What the store was at {utc_text(requested)} is not known. {since}")
    if before.revision < compacted:
        raise NoRevisionAtTime(
            f"At {utc_text(requested)} the store was at revision {before.revision} or a little "
            f"later, which is compacted: it keeps what was from revision {compacted} on"
            f"{_kept_since(cluster, compacted)}."
        )
    surely_later = math.ceil(requested.timestamp()) + SAMPLE_AGE_SECONDS_MAX
    later = samples.filter(second__gte=surely_later).order_by("second", "-revision").first()
    latest = later.revision if later else newest
    return RevisionAtTime(requested, before.revision, max(before.revision, latest), _ends(before))


def _ended_by(cluster: Cluster, second: int) -> Sample | None:
    """Return the newest health sample whose whole interval ended by the Unix time `second`. A
    sample's revision may have been reached only at the end of its interval."""
    found = None
    for grain in set(_samples(cluster).values_list("grain_seconds", flat=True).distinct()):
        ended = _samples(cluster).filter(grain_seconds=grain, second__lte=second - grain)
        last = ended.order_by("-second", "-revision").first()
        if last and (found is None or _ends(last) > _ends(found)):
            found = last
    return found


def _kept_since(cluster: Cluster, compacted: int) -> str:
    first = _samples(cluster).filter(revision__gte=compacted).order_by("second").first()
    return f", reached by {utc_text(_ends(first))}" if first else ""


def when(cluster: Cluster, revision: int) -> tuple[datetime | None, datetime] | None:
    """Estimate when the cluster reached `revision`, as (earliest, latest) time. The earliest time
    is None if it is unknown. Returns None if no health sample has reached the revision."""
    samples = _samples(cluster)
    reached = samples.filter(revision__gte=revision).order_by("second").first()
    if reached is None:
        return None
    last = samples.filter(second__lt=reached.second).order_by("-second").first()
    if last is None:
        return None, _ends(reached)
    return datetime.fromtimestamp(last.second, UTC) - timedelta(
        seconds=SAMPLE_AGE_SECONDS_MAX
    ), _ends(reached)


def _samples(cluster: Cluster) -> QuerySet[Sample]:
    return Sample.objects.filter(cluster=cluster, is_up=True, revision__gt=0)


def _ends(sample: Sample) -> datetime:
    return datetime.fromtimestamp(sample.second + sample.grain_seconds, UTC)


def utc_text(at: datetime) -> str:
    return f"{at.astimezone(UTC):%Y-%m-%d %H:%M:%S} UTC"
