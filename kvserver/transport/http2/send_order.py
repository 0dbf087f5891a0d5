"""Chooses which stream of an HTTP/2 connection sends its queued output next.

There are two groups of streams, which send alternately:

- *Large* responses (above `ORDINARY_BYTES`) are sent one after another, the oldest stream first,
  because a client can use a response only when it is complete.
- *Ordinary* output, such as watch events and single values, is sent round robin."""

from __future__ import annotations

from bisect import bisect_left, insort
from collections import OrderedDict

from kvserver.transport.http2.stream import Http2Stream


class SendOrder:
    """The streams that have queued output and an open flow-control window."""

    def __init__(self) -> None:
        self._large: dict[int, Http2Stream] = {}
        self._large_ids: list[int] = []
        """The keys of `_large` in ascending order."""
        self._ordinary: OrderedDict[int, Http2Stream] = OrderedDict()
        self._is_turn_of_large = False
        self._is_large_paused = False

    @property
    def is_alternating(self) -> bool:
        """Whether `next` would return different streams in turn."""
        if self._large:
            return len(self._ordinary) > 0
        return len(self._ordinary) > 1

    def add(self, stream: Http2Stream) -> None:
        stream_id = stream.stream_id
        if not stream.has_large_response:
            self._ordinary[stream_id] = stream
        elif stream_id not in self._large:
            self._large[stream_id] = stream
            insort(self._large_ids, stream_id)

    def discard(self, stream: Http2Stream) -> None:
        stream_id = stream.stream_id
        if not stream.has_large_response:
            self._ordinary.pop(stream_id, None)
        elif self._large.pop(stream_id, None) is not None:
            del self._large_ids[bisect_left(self._large_ids, stream_id)]

    def pause_large(self) -> bool:
        """Let `next` skip large responses until `resume_large`. Return False, and do nothing, if
        there are none or they are already paused."""
        if self._is_large_paused or not self._large:
            return False
        self._is_large_paused = True
        return True

    def resume_large(self) -> None:
        self._is_large_paused = False

    def next(self) -> Http2Stream | None:
        """Return the stream whose turn it is, or None if no stream can send."""
        self._is_turn_of_large = not self._is_turn_of_large
        has_large = bool(self._large) and not self._is_large_paused
        if has_large and (self._is_turn_of_large or not self._ordinary):
            return self._large[self._large_ids[0]]
        if not self._ordinary:
            return None
        stream_id, stream = self._ordinary.popitem(last=False)
        self._ordinary[stream_id] = stream
        return stream
