"""Reads the past events of a key range up to a given revision, by opening a watch.

A watch doesn't say when it has sent all past events. The replay counts as complete after one of
these:

- an event at the last requested revision;
- a response to a progress request (spec/watch.md W11, W12).

etcd before 3.4.25 and 3.5.8 may answer a progress request before it has sent the past events. So,
on every version, the replay delays its progress requests. It relies on the fact that a member
serves lagging watches in repeated rounds, called "passes" (spec/watch.md V5):

1. Open a helper watch (a "sentinel") on all keys at the newest revision, and wait for its event.
2. Do the same again. The second event proves that a whole pass has run since the replay began.
3. Only then send progress requests.

A user who may not watch all keys can't open sentinels. The replay then waits for three consecutive
progress responses instead."""

from __future__ import annotations

from collections.abc import Generator, Iterator
from contextlib import closing
from typing import Any

from kvserver.client.client import Client
from kvserver.client.config import Endpoint
from kvserver.client.errors import CallFailed, Compacted
from kvserver.client.key_ranges import FROM_NUL
from kvserver.client.watch_stream import (
    BATCH_REVISIONS,
    FIRST_CHOSEN_ID,
    WatchStream,
    cancellation_error,
    is_progress,
)
from kvserver.errors import Code
from kvserver.proto import rpc_pb2

SENTINEL_PASSES = 2
PROGRESS_RESPONSES_WITHOUT_SENTINEL = 3


class Replay:
    """Reads the past events of a key range up to the revision `until`.

    Reading begins at the revision `start`, and stops after `seconds`. With `has_prev`, the events
    include `prev_kv`. If `start` has been compacted, the replay skips the compacted revisions, or
    ends at once if `stops_at_compaction` is set.

    Iterate over `batches` to get the events. Afterwards:

    - `last_revision` is the last revision read;
    - `is_complete` says whether `until` was reached;
    - `compact_revision` is nonzero if `start` had been compacted."""

    def __init__(
        self,
        client: Client,
        key: bytes,
        range_end: bytes,
        *,
        start: int,
        until: int,
        seconds: float,
        has_prev: bool = False,
        stops_at_compaction: bool = False,
    ) -> None:
        self._client = client
        self._key = key
        self._range_end = range_end
        self._seconds = seconds
        self.has_prev = has_prev
        self._until = until
        self._stops_at_compaction = stops_at_compaction
        self.first_revision = max(start, 1)
        self.last_revision = self.first_revision - 1
        self.compact_revision = 0
        self.is_complete = False
        self._has_events = False

    def batches(self) -> Generator[list[Any]]:
        """Yield lists of `mvccpb.Event`, oldest first. Raises `CallFailed` if no member
        responds."""
        if self._until <= 1 or self.first_revision > self._until:
            # A new store is at revision 1 and nothing happened in it.
            self._mark_complete()
            return
        if self._seconds <= 0:
            return
        failure: CallFailed | None = None
        for _ in self._client.config.endpoints:
            endpoint = self._client.transport.reachable()
            try:
                yield from self._read_from(endpoint)
                return
            except CallFailed as error:
                failure = error
                if error.code is Code.DEADLINE_EXCEEDED:
                    return
                if error.code is not Code.UNAVAILABLE or self._has_events:
                    raise
        raise failure or self._client.transport.unavailable()

    def _read_from(self, endpoint: Endpoint, fragments: int = 0) -> Iterator[list[Any]]:
        """Replay from one member. If a response is too large, continue on a new stream that asks
        for fragmented responses. `fragments` counts these retries."""
        transport = self._client.transport
        stream = WatchStream(transport, endpoint, seconds=self._seconds, fragment_attempt=fragments)
        try:
            with closing(stream):
                yield from self._read(stream)
        except CallFailed as error:
            if not stream.needs_fragments(error):
                raise
            yield from self._read_from(endpoint, fragments + 1)

    def _read(self, stream: WatchStream) -> Iterator[list[Any]]:
        watchers = _Watchers(stream, self._until)
        self._create(watchers)
        for response in stream:
            if response.created:
                watchers.created(response)
            elif response.compact_revision and response.watch_id == watchers.main_id:
                if self._has_events:
                    return  # unread revisions were compacted: stop instead of leaving a gap
                self.compact_revision = self.last_revision = response.compact_revision
                self.first_revision = response.compact_revision + 1
                if self._stops_at_compaction:
                    return
                if self.last_revision >= self._until:
                    self._mark_complete()
                else:
                    self._create(watchers)
            elif response.events and response.watch_id == watchers.main_id:
                watchers.on_main_events(response)
                yield self._accept_events(response)
                if self.last_revision >= self._until:
                    self._mark_complete()
            elif watchers.track_progress(response):
                self._mark_complete()
            if self.is_complete:
                return

    def _create(self, watchers: _Watchers) -> None:
        watchers.watch(
            rpc_pb2.WatchCreateRequest(
                key=self._key,
                range_end=self._range_end,
                start_revision=self.last_revision + 1,
                prev_kv=self.has_prev,
            )
        )

    def _accept_events(self, response: rpc_pb2.WatchResponse) -> list[Any]:
        self._has_events = True
        newest = response.events[-1].kv.mod_revision
        # In a fragmented response, the newest revision may continue in the next fragment.
        self.last_revision = newest - 1 if response.fragment else newest
        if newest <= self._until:
            return list(response.events)
        return [event for event in response.events if event.kv.mod_revision <= self._until]

    def _mark_complete(self) -> None:
        self.last_revision = max(self.last_revision, self._until)
        self.is_complete = True


def compact_revision(client: Client, key: bytes, newest: int, seconds: float) -> int:
    """Return the revision of the last compaction, or 0. `key` is any key that the user may read,
    and `newest` is the current revision. Raises `CallFailed` if a call fails."""
    try:
        client.range(key, revision=1, count_only=True)
    except Compacted:
        # The server cancels this watch without reading anything, and names the revision.
        replay = Replay(
            client, key, b"", start=1, until=newest, seconds=seconds, stops_at_compaction=True
        )
        for _ in replay.batches():
            pass
        return replay.compact_revision
    return 0


class _Watchers:
    """The watches of one history replay: the main watch, and helper watches ("sentinels") whose
    events show that the main watch has caught up."""

    def __init__(self, stream: WatchStream, until: int) -> None:
        self._stream = stream
        self._until = until
        self._newest = until
        self._needs_sentinel = False
        self._id = FIRST_CHOSEN_ID
        self.main_id = 0
        self._sentinel_id = 0
        self._pending_ids: list[int] = []
        self._passes = 0
        self._progress_responses = 0
        self._revisions_in_pass = 0
        self._progress_responses_needed = 1

    def watch(self, request: rpc_pb2.WatchCreateRequest) -> None:
        """Open the watch that replays the history, or reopen it after a compaction. Unless it
        covers all keys, a helper watch follows, which detects when all past events have arrived."""
        if self.main_id:
            # etcd 3.7 answers no progress request on a stream that has a compacted watcher.
            self._stream.cancel(self.main_id)
        self.main_id = self._create(request)
        self._passes = 0
        self._revisions_in_pass = 0
        # The whole keyspace has an event of every revision: it needs no sentinel.
        self._needs_sentinel = not (request.key == FROM_NUL and request.range_end == FROM_NUL)

    def created(self, response: rpc_pb2.WatchResponse) -> None:
        """Match a watch's `created` response to the oldest pending request (spec/watch.md W4).
        Raises `CallFailed` if the server has rejected the main watch."""
        watch_id = self._pending_ids.pop(0)
        if not response.canceled:
            if watch_id == self.main_id and self._needs_sentinel:
                # Start sentinels at the newest revision, because etcd reads all later revisions.
                self._newest = max(self._until, response.header.revision)
                self._open_sentinel()
            return
        if watch_id == self.main_id:
            raise cancellation_error(response, self._stream.endpoint)
        # The server has rejected a sentinel, so rely on progress responses alone.
        self._progress_responses_needed = PROGRESS_RESPONSES_WITHOUT_SENTINEL
        self._stream.polls_progress = True

    def on_main_events(self, response: rpc_pb2.WatchResponse) -> None:
        self._progress_responses = 0
        self._revisions_in_pass += len({event.kv.mod_revision for event in response.events})

    def track_progress(self, response: rpc_pb2.WatchResponse) -> bool:
        """Handle a sentinel's event or a progress response, and open the next sentinel if one is
        needed. Return true once the main watch is known to have delivered all past events."""
        if response.watch_id == self._sentinel_id and response.events and not response.fragment:
            self._stream.cancel(self._sentinel_id)
            # After a full batch, the main watch may have more events, so count the passes again.
            is_full = self._revisions_in_pass >= BATCH_REVISIONS
            self._passes = 0 if is_full else self._passes + 1
            self._revisions_in_pass = 0
            if self._passes >= SENTINEL_PASSES:
                self._stream.polls_progress = True
            else:
                self._open_sentinel()
            return False
        if not is_progress(response) or not self._stream.polls_progress:
            return False
        if response.header.revision >= self._until:
            self._progress_responses += 1
        return self._progress_responses >= self._progress_responses_needed

    def _open_sentinel(self) -> None:
        self._sentinel_id = self._create(
            rpc_pb2.WatchCreateRequest(
                key=FROM_NUL, range_end=FROM_NUL, start_revision=self._newest
            )
        )

    def _create(self, request: rpc_pb2.WatchCreateRequest) -> int:
        self._id += 1
        request.watch_id = self._id
        self._pending_ids.append(self._id)
        self._stream.create(request)
        return self._id
