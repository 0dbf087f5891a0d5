"""A watcher: its next revision, the events it wants, and its state."""

from __future__ import annotations

from enum import IntEnum
from typing import TYPE_CHECKING, Final, Protocol

from kvserver.wire.watch_response import watch_id_field

if TYPE_CHECKING:
    from kvserver.watch.stream import WatchStream

PREV_KV: Final = 1
NO_PUT: Final = 2
NO_DELETE: Final = 4
"""Bits of `Watcher.kind`: which form of which events it wants. Equal kinds share their bytes."""

NUL: Final = b"\x00"


class Timer(Protocol):
    """Notes how long sending takes."""

    def now(self) -> float: ...

    def sent(self, began: float, responses: int, events: int) -> None: ...

    def answered(self, began: float) -> None: ...

    def progressed(self, began: float) -> None: ...


class NoTimer:
    """For hubs whose times are of no interest."""

    def now(self) -> float:
        return 0.0

    def sent(self, began: float, responses: int, events: int) -> None: ...

    def answered(self, began: float) -> None: ...

    def progressed(self, began: float) -> None: ...


class Sink(Protocol):
    """The output of a stream. `send` adds to a queue; it never blocks, and never calls the hub."""

    @property
    def writable(self) -> bool: ...

    def send(self, body: bytes) -> None: ...

    def send_parts(self, parts: list[bytes]) -> None:
        """The same as `send` for the joined parts; cheaper if they are long."""

    def send_many(self, bodies: list[bytes]) -> None:
        """The same as `send` for each, in order; cheaper."""


class Phase(IntEnum):
    """The phase of a watcher. Only the hub changes it."""

    LIVE = 0  # everything up to the hub's revision was sent; gets each revision as it comes
    UNSYNCED = 1  # reads the store from `next_revision`, or waits for its sink to take more
    FUTURE = 2  # its start_revision lies ahead (spec/watch.md W5)
    CANCELED = 3  # over; after a compaction the id stays taken until the client cancels it (W10)


class Watcher:
    """One watch of one stream. Owner: the loop, through the hub.

    `next_revision` is the first revision not yet dealt with. It is kept only while the watcher
    is not live: a live watcher's is the hub's revision + 1, which spares an update per event.
    """

    __slots__ = (
        "end",
        "had_events",
        "id",
        "id_field",
        "key",
        "kind",
        "next_revision",
        "phase",
        "sink",
        "stream",
        "wants_fragments",
        "wants_progress",
    )

    def __init__(self, stream: WatchStream, watch_id: int, key: bytes, end: bytes) -> None:
        self.stream = stream
        self.sink = stream.sink  # one look-up less per delivery
        self.id = watch_id
        self.id_field = watch_id_field(watch_id)
        self.key = key
        self.end = end
        self.kind = 0
        self.wants_fragments = False
        self.wants_progress = False
        self.had_events = False
        self.phase = Phase.CANCELED
        self.next_revision = 0
