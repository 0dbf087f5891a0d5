"""How often a continuous backup does its work, and how long it waits."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from kvserver.backup.recording import PENDING_BYTES_MAX
from kvserver.backup.retention import Retention

RETRY_SECONDS = 0.5
ONE_WEEK = Retention(seconds=7 * 86400.0)


@dataclass(frozen=True, slots=True)
class Policy:
    snapshot_seconds: float = 6 * 3600.0
    """The time between two snapshots."""
    retention: Retention = ONE_WEEK
    upload_seconds: float = 2.0
    """The time between two uploads of changes. The cluster's current revision is read twice in this
    time."""
    index_seconds: float = 60.0
    """The time between two objects of the index."""
    unobserved_seconds_max: float = 10.0
    """If the cluster doesn't answer for longer than this, the current series ends."""
    check_seconds: float = 60.0
    """How often the target is listed and retention is applied; also the longest retry delay."""
    stop_seconds: float = 5.0
    """The timeout of each step of a shutdown: copying the users, receiving the next change, and
    finishing the upload of a snapshot."""
    pending_bytes_max: int = PENDING_BYTES_MAX
    restored_from: int = 0
    """The ID that the cluster had before a restore, or 0.

    Normally, a backup refuses to write to a target that belongs to another cluster ID. This field
    lets a restored cluster continue in its old target. A cluster that started empty is still
    refused."""

    @property
    def poll_seconds(self) -> float:
        """How often a waiting task checks its condition."""
        return min(self.upload_seconds / 10, RETRY_SECONDS)


def backoff(seconds_max: float) -> Iterator[float]:
    """Yield the pauses between retries, which double up to `seconds_max`."""
    pause = RETRY_SECONDS
    while True:
        yield pause
        pause = min(2 * pause, seconds_max)
