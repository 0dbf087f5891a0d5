"""Tells how long the current leader has been leading, from the console's recorded leader
changes."""

from __future__ import annotations

from datetime import UTC, datetime
from time import time

from django.utils.timezone import localtime

from console.models import Cluster, LeaderChange
from kvserver.client.diagnosis import Health

HOUR, DAY = 3600, 24 * 3600


def leader_tenure(cluster: Cluster, health: Health, now: float | None = None) -> str:
    """Describe how long the leader has been leading, or return "" if that is unknown.

    Examples: "since 13:20 UTC" in the first hour, then "for 6 d", or "for at least 3 h" if the
    console didn't observe the election. The text changes at most once an hour.
    """
    if health.leader is None:
        return ""
    change = LeaderChange.objects.filter(cluster=cluster).first()
    if change is None or change.after != health.leader.label or change.term != health.term:
        return ""
    seconds = (time() if now is None else now) - change.second
    if seconds < HOUR:
        since = localtime(datetime.fromtimestamp(change.second, UTC))
        return f"since {since:%H:%M %Z}" if change.before else ""
    length = f"{int(seconds // DAY)} d" if seconds >= DAY else f"{int(seconds // HOUR)} h"
    return f"for {length}" if change.before else f"for at least {length}"
