"""Reads past events by replaying a watch, with limits on time, event count and bytes."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator

from console.cluster_api import conversion
from console.cluster_api.errors import cluster_errors
from console.cluster_api.read_slots import read_slot
from console.domain.records import Event, History
from kvserver.admin.replay import Replay
from kvserver.client import Client
from kvserver.client.key_ranges import KeyRange

HISTORY_SECONDS = 8.0
EVENTS_MAX = 1000
BYTES_MAX = 32 * 1024 * 1024


class Scan:
    """An iterable over the past events of a key range, oldest first. It can be used only once.
    Afterwards, `covered` tells which revisions were read."""

    def __init__(
        self,
        client: Client,
        keys: KeyRange,
        *,
        start: int,
        until: int,
        known_last: int = 0,
        seconds: float | None = None,
    ) -> None:
        self._until = until
        self._replay = Replay(
            client,
            keys.start,
            keys.range_end,
            start=start,
            until=until,
            seconds=HISTORY_SECONDS if seconds is None else seconds,
            known_last=known_last,
            has_prev=True,
        )

    def without_prev(self) -> Scan:
        """Leave out the previous versions. etcd reads them one by one before it sends any event,
        which can take minutes after a large deletion."""
        self._replay.has_prev = False
        return self

    def __iter__(self) -> Iterator[Event]:
        read_slot.take()
        with cluster_errors():
            for batch in self._replay.batches():
                for event in map(conversion.event, batch):
                    read_slot.count(event.size_bytes)
                    yield event

    def covered(self, events: tuple[Event, ...] = (), left_out: int = 0) -> History:
        replay = self._replay
        return History(
            events=events,
            first=replay.first_revision,
            compacted=replay.compact_revision,
            read_to=min(replay.last_revision, self._until),
            until=self._until,
            left_out=left_out,
            is_complete=replay.is_complete,
        )

    def newest(self, shared_by: int = 1) -> History:
        """Read the key range's past events and return the newest ones, up to the count and size
        limits. The result also says how many older events were left out. `shared_by` is the
        number of scans that divide the size limit among them."""
        kept: deque[Event] = deque()
        kept_bytes = left_out = 0
        for event in self:
            kept.append(event)
            kept_bytes += event.size_bytes
            while len(kept) > EVENTS_MAX or kept_bytes > BYTES_MAX // shared_by:
                kept_bytes -= kept.popleft().size_bytes
                left_out += 1
        return self.covered(tuple(kept), left_out)


def compact_revision(client: Client, keys: KeyRange, newest: int) -> int:
    """Return the revision of the cluster's last compaction, or 0 if there was none.

    etcd reports it only by cancelling a watch from revision 1, so `keys` must be readable."""
    replay = Replay(
        client,
        keys.start,
        # Watching one key is enough, and avoids reading the whole range if nothing was compacted.
        b"",
        start=1,
        until=newest,
        seconds=HISTORY_SECONDS,
        stops_at_compaction=True,
    )
    with cluster_errors():
        for _ in replay.batches():
            pass
    return replay.compact_revision
