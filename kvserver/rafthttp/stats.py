"""Statistics about each other member, for the metrics (spec/observability.md §2.5). Used only on
the event loop."""

from __future__ import annotations

from dataclasses import dataclass, field

from kvserver.observability.histogram import Histogram, exponential

ROUND_TRIP_BUCKETS = exponential(0.0001, 2, 16)
SNAPSHOT_BUCKETS = exponential(0.1, 2, 10)


@dataclass(eq=False, slots=True)
class SnapshotStats:
    """Statistics of the database snapshots transferred in one direction, either sent or
    received."""

    successes: int = 0
    failures: int = 0
    inflights: int = 0
    seconds: Histogram = field(default_factory=lambda: Histogram(SNAPSHOT_BUCKETS))

    def begin(self) -> None:
        self.inflights += 1

    def end(self, is_success: bool, seconds: float) -> None:
        self.inflights -= 1
        if is_success:
            self.successes += 1
            self.seconds.observe(seconds)
        else:
            self.failures += 1


@dataclass(eq=False, slots=True)
class PeerStats:
    """Statistics about one other member since this process started. They are kept when the member
    is removed."""

    sent_bytes: int = 0
    received_bytes: int = 0
    sent_failures: int = 0
    """The number of times that raft messages to this peer were lost, because of a full queue or a
    failed connection. Messages that are lost together count once."""
    received_failures: int = 0
    """Streams that ended because the received bytes were invalid."""
    disconnects: int = 0
    failed_probes: int = 0
    """The probes that have failed in a row. It is also reset when the peer becomes active."""
    round_trip: Histogram = field(default_factory=lambda: Histogram(ROUND_TRIP_BUCKETS))
    sent: SnapshotStats = field(default_factory=SnapshotStats)
    received: SnapshotStats = field(default_factory=SnapshotStats)
