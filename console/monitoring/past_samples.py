"""Reads past revisions and database sizes, to suggest a compaction and to forecast growth. The
values come from the health samples that the console stores every ten seconds."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

from django.db.models import Max
from django.utils.timezone import now

from console.models import Cluster, Sample
from console.monitoring.time_lookup import sampled_revisions

KEPT_HOURS = (24, 1)
FORECAST_DAYS = 7


def revisions_before(cluster: Cluster) -> list[tuple[str, int]]:
    """Suggest a revision to compact at for each duration in KEPT_HOURS. For example, ("the last 24
    h", 1500) means that compacting at 1500 keeps the history of the last 24 hours."""
    sampled = sampled_revisions(cluster)
    suggestions = []
    for hours in KEPT_HOURS:
        # The samples give only a range for the revision at that time. A bound of 0 is unknown.
        lowest, _ = sampled.bounds(now() - timedelta(hours=hours))
        if lowest:
            suggestions.append((f"the last {hours} h", lowest))
    return suggestions


def sizes_in_use(cluster: Cluster) -> list[tuple[datetime, int]]:
    """Return (time, used bytes of the largest database) for the first and the last health sample of
    the past FORECAST_DAYS days."""
    since = int((now() - timedelta(days=FORECAST_DAYS)).timestamp())
    until = int(now().timestamp())
    samples = Sample.objects.filter(cluster=cluster, is_up=True, second__range=(since, until))
    seconds = samples.order_by("second").values_list("second", flat=True)
    first_and_last = dict.fromkeys([*seconds[:1], *seconds.reverse()[:1]])  # without duplicates
    return [
        (
            datetime.fromtimestamp(second, UTC),
            samples.filter(second=second).aggregate(most=Max("db_in_use_bytes"))["most"],
        )
        for second in first_and_last
    ]
