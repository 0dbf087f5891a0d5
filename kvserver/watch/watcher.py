"""The state of a watcher and of its stream."""

from __future__ import annotations

from collections.abc import Callable
from enum import IntEnum
from typing import Final, Protocol

from kvserver.platform import failpoints
from kvserver.wire.watch_response import watch_id_field

PREV_KV: Final = 1
NO_PUT: Final = 2
NO_DELETE: Final = 4
"""Bit flags of `Watcher.options`, which hold the filters and options of the create request."""

NUL: Final = b"\x00"
"""The smallest key. As a range end, it means that the range has no upper bound."""
BEFORE_SEND: Final = "beforeSendWatchResponse"
"""The name of the failpoint with which tests delay watch responses."""


class Sink(Protocol):
    """The output of a watch stream. Sending only queues; it never blocks or calls `WatchHub`."""

    @property
    def writable(self) -> bool: ...

    @property
    def batch_bytes_max(self) -> int:
        """The maximum size of a response that contains several revisions."""

    def admit(self, size: int) -> bool:
        """Whether there is memory for a large response of `size` bytes. If not, the stream is
        resumed when memory becomes available."""

    def send(self, body: bytes) -> None: ...

    def send_parts(self, parts: list[bytes]) -> None:
        """Send one response given in parts. Cheaper than joining them if they are long."""

    def send_many(self, bodies: list[bytes]) -> None:
        """Send several responses in order. Cheaper than calling `send` for each."""


class Phase(IntEnum):
    """The state of a watcher, such as synced or unsynced. Only `WatchHub` changes it."""

    SYNCED = 0  # has everything up to the hub's revision; gets each revision when it is applied
    UNSYNCED = 1  # reads the store from `next_revision`, or waits for room in its stream
    FUTURE = 2  # its start_revision lies ahead (spec/watch.md W5)
    CANCELED = 3  # gets no events; its ID may stay reserved until the client cancels it (W10)


class Watcher:
    """The state of one watch on a stream. Used only on the event loop.

    `next_revision` is the first revision that hasn't been sent. For speed, it isn't updated while
    the watcher is synced."""

    __slots__ = (
        "end",
        "had_events",
        "id",
        "id_field",
        "key",
        "next_revision",
        "options",
        "phase",
        "stream",
        "wants_fragments",
        "wants_progress",
    )

    def __init__(self, stream: StreamState, watch_id: int, key: bytes, end: bytes) -> None:
        self.stream = stream
        self.id = watch_id
        self.id_field = watch_id_field(watch_id)
        self.key = key
        self.end = end
        self.options = 0
        self.wants_fragments = False
        self.wants_progress = False
        # Whether events were sent since the last periodic progress notification was due.
        self.had_events = False
        self.phase = Phase.CANCELED
        self.next_revision = 0


class StreamState:
    """The watchers and the output of one watch stream. Used only on the event loop.

    `resume_later(seconds, state)` resumes sending after a failpoint has delayed it."""

    def __init__(
        self, output: Sink, resume_later: Callable[[float, StreamState], None] | None
    ) -> None:
        self.output = output
        self.sink = output
        """The current destination of watch responses. It is normally the stream's output, but a
        queue while the events of a large deletion are being encoded."""
        self.watchers: dict[int, Watcher] = {}
        self.blocked: dict[Watcher, None] = {}
        """Watchers that wait because the stream's output is full; a dict as an ordered set."""
        self.key_bytes = 0
        """The size of the keys and range ends of all `watchers`."""
        self.behind = 0
        """Number of watchers that are unsynced or wait for a future revision."""
        self.active = 0
        """Number of watchers that are not cancelled."""
        self._resume_later = resume_later
        self._is_delayed = self._is_past_delay = False

    def must_delay(self) -> bool:
        """Trigger the failpoint that tests use to delay watch responses. Return whether this
        stream's next response must wait."""
        # The delay has just ended, so let one response pass without triggering the failpoint again.
        if self._is_past_delay:
            self._is_past_delay = False
            return False
        seconds = 0.0 if self._is_delayed else failpoints.pause(BEFORE_SEND)
        if seconds:
            self._is_delayed = True
            if self._resume_later is not None:
                self._resume_later(seconds, self)
        return self._is_delayed

    def unblock(self) -> list[Watcher]:
        """Mark the stream as writable again, and return the watchers that were waiting for it."""
        self._is_past_delay = self._is_delayed
        self._is_delayed = False
        blocked = self.blocked
        self.blocked = {}
        return list(blocked)
