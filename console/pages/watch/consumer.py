"""The WebSocket that streams watch events to the watch page.

1. The browser's first message, the "hello", reports its position: the revision that it has reached
   in each key range. No events are therefore lost after a reconnect.
2. The console opens a `Feed`, which watches the ranges from that position and buffers the events.
3. The console sends the buffered events as HTML, and waits for the browser's acknowledgement before
   it sends more.

If the browser is too slow, the oldest events are dropped and only their number is shown."""

from __future__ import annotations

import asyncio
import json
import time
from collections import Counter
from contextlib import suppress
from typing import ClassVar

from channels.db import database_sync_to_async
from django.http import HttpRequest, QueryDict

from console.audit_log import reveal
from console.cluster_api import ClusterError, Denied, Reader
from console.cluster_api.feed import EventBatch, Feed
from console.domain.history.cursors import Cursor, Position, starts, unpack, was_seen
from console.domain.values import masking
from console.pages.watch.context import (
    ROWS_MAX,
    Counts,
    SentRows,
    chips_html,
    counts_html,
    export_url,
    position_after,
    reveal_html,
    rows_html,
    skipped_html,
)
from console.pages.watch.scope import Scope, scope_of
from console.web.live import CLOSE_SIGN_IN, LiveConsumer, account_of

TICK_SECONDS = 0.1
HELLO_SECONDS = 10.0
SECONDS_PER_EVENT = 0.003
"""The extra pause for each event sent, so that a busy watch can't use all of the console's CPU."""
MESSAGE_BYTES_MAX = 128 * 1024
RANGES_OPEN_MAX = 200
"""Maximum number of watched ranges in this process. Each uses a thread and a gRPC stream."""

RANGES_OPEN_MAX_ACCOUNT = 40
"""Maximum number of watched ranges per account, so that one account can't use them all."""

CLOSE_BAD_ADDRESS = 4400
CLOSE_UNAVAILABLE = 4503
CLOSE_HELLO_TIMEOUT = 4508
CLOSE_CONNECTION_CHANGED = 4512
CLOSE_TOO_MANY = 4513
CLOSE_TOO_MANY_ACCOUNT = 4529


class WatchConsumer(LiveConsumer):
    ranges_open: ClassVar[Counter[int]] = Counter()
    """The number of watched ranges by account ID."""

    async def connect(self) -> None:
        self._hello: asyncio.Future[tuple[Position, Position]] = (
            asyncio.get_running_loop().create_future()
        )
        self._may_send = asyncio.Event()
        self._is_paused = False
        self._live_from = 0
        """The first revision that is written after the feed was opened."""
        self._sent_rows = SentRows()
        await super().connect()

    async def receive(self, text_data: str | None = None, bytes_data: bytes | None = None) -> None:
        """Handle a JSON message from the watch page. A message can have these fields:

        - `page`, in the first message: the watch position when the page was rendered.
        - `had`, in the first message: the last position that was received before a reconnect.
        - `ack`: the browser has received the last message.
        - `pause`: true pauses the event list, and false resumes it.
        - `clear`: the user has emptied the event list."""
        if not text_data or len(text_data) > MESSAGE_BYTES_MAX:
            return
        try:
            message = json.loads(text_data)
            if not isinstance(message, dict):
                return
            if "page" in message and not self._hello.done():
                page = unpack(message["page"])
                received = (
                    unpack(message["had"]) if message.get("had") else Position((), page.since)
                )
                self._hello.set_result((page, received))
        except (ValueError, RecursionError):
            return
        if "pause" in message:
            self._is_paused = message["pause"] is True
        if "clear" in message:
            self._sent_rows = SentRows()
        if "ack" in message:
            self._may_send.set()

    async def run(self) -> None:
        scope = scope_of(QueryDict(self.scope["query_string"]))
        if scope.errors:
            await self.close(CLOSE_BAD_ADDRESS)
            return
        account = await database_sync_to_async(account_of)(self.session_key)
        if account is None:
            await self.close(CLOSE_SIGN_IN)
            return
        range_count = len(scope.ranges)
        ranges_open = WatchConsumer.ranges_open
        if ranges_open[account.pk] + range_count > RANGES_OPEN_MAX_ACCOUNT:
            await self.close(CLOSE_TOO_MANY_ACCOUNT)
            return
        if ranges_open.total() + range_count > RANGES_OPEN_MAX:
            await self.close(CLOSE_TOO_MANY)
            return
        ranges_open[account.pk] += range_count
        feed: Feed | None = None
        try:
            try:
                page, received = await asyncio.wait_for(self._hello, HELLO_SECONDS)
            except TimeoutError:
                await self.close(CLOSE_HELLO_TIMEOUT)
                return
            try:
                feed = await self._open_feed(scope, page, received)
            except ClusterError:
                await self.close(CLOSE_UNAVAILABLE)
                return
            # No events have been sent yet, so a reconnect must start where this socket started.
            cursors = tuple(Cursor(part.keys, part.next_revision) for part in feed.parts)
            position = (
                received
                if received.cursors
                else Position(cursors, received.since, received.event_counts)
            )
            feed.start()
            await self._stream_events(self.as_request(account), feed, scope, position)
        finally:
            ranges_open[account.pk] -= range_count
            if feed:
                feed.close()

    async def _open_feed(self, scope: Scope, page: Position, received: Position) -> Feed:
        start_revisions = {
            cursor.keys: cursor.revision
            for cursor in starts(scope.ranges, received.cursors, page.cursors)
        }
        # A range has no start revision if the cluster denied access to it when the page was loaded.
        # The default hardly matters, because the cluster will deny the watch too.
        wanted = {keys: start_revisions.get(keys, page.last + 1) for keys in scope.ranges}
        read = database_sync_to_async(self._recent_revisions, thread_sensitive=False)
        oldest_allowed, newest = await read(scope)
        self._live_from = newest + 1
        oldest = min(wanted.values())
        if oldest < oldest_allowed:  # for example, after a laptop has slept
            await self.send(skipped_html(self.cluster, oldest, oldest_allowed - 1))
        feed: Feed = await database_sync_to_async(Reader(self.cluster).feed)(
            [(keys, max(start, oldest_allowed)) for keys, start in wanted.items()],
            puts=scope.has_puts,
            deletes=scope.has_deletes,
            reached=max(_reached_revision(page), _reached_revision(received)),
            wants=scope.change_filter.shows,
            is_new=lambda key, revision: not was_seen(key, revision, received.cursors),
            kept_max=ROWS_MAX,
        )
        return feed

    def _recent_revisions(self, scope: Scope) -> tuple[int, int]:
        """Return (oldest revision that may be watched, newest revision).

        Return (0, 0) if access to all ranges is denied. Raises `ClusterError` if a read fails."""
        reader = Reader(self.cluster)
        for keys in scope.ranges:
            with suppress(Denied):  # the feed reports denied ranges to the user
                newest, compacted = reader.retained(keys)
                return reader.recent_start(newest, compacted), newest
        return 0, 0

    def _rows_html(self, request: HttpRequest, scope: Scope, batch: EventBatch) -> str:
        """Render new rows. If a secret in them is masked, add a bar that offers to show it."""
        with masking.request_scope():
            if request.GET.get("reveal"):
                reveal(request, request.GET.get("key") or request.GET.get("prefix") or "watch")
            html = rows_html(self.cluster, scope, batch, self._live_from, self._sent_rows)
            if masking.current().has_masked:
                html += reveal_html(self.cluster, scope)
            return html

    async def _stream_events(
        self, request: HttpRequest, feed: Feed, scope: Scope, position: Position
    ) -> None:
        sent: dict[str, str] = {}
        rate = _EventRate()
        connection = self.cluster.changed_at, self.cluster.credentials
        while True:
            if (self.cluster.changed_at, self.cluster.credentials) != connection:
                # The settings or the etcd user have changed, but the feed still uses the old ones.
                await self.close(CLOSE_CONNECTION_CHANGED)
                return
            fragments = []
            pause_seconds = TICK_SECONDS
            if not self._is_paused:
                batch = feed.take()
                pause_seconds += SECONDS_PER_EVENT * len(batch.events)
                position = position_after(position, batch)
                if batch.has_rows:
                    # Rendering runs in a thread, so that other sockets aren't delayed.
                    render = database_sync_to_async(self._rows_html, thread_sensitive=False)
                    fragments.append(await render(request, scope, batch))
            counts = Counts(
                rate.update(feed.arrived),
                feed.waiting if self._is_paused else 0,
                ROWS_MAX,
                feed.filtered_out,
                self._is_paused,
            )
            export = export_url(self.cluster, scope, position.since, position.last)
            current = {"chips": chips_html(feed), "counts": counts_html(counts, position, export)}
            fragments += [html for name, html in current.items() if sent.get(name) != html]
            if fragments:
                sent = current
                self._may_send.clear()
                await self.send("\n".join(fragments))
                await self._may_send.wait()
            await asyncio.sleep(pause_seconds)


def _reached_revision(position: Position) -> int:
    """Return a revision that the cluster is known to have reached, or 0."""
    if position.last < position.since:
        return 0  # the watch is still at its start, which may be a future revision
    return position.last


class _EventRate:
    """Measures events per second, updated at most once a second."""

    def __init__(self) -> None:
        self._measured_at = time.monotonic()
        self._arrived = 0
        self._rate = 0

    def update(self, arrived: int) -> int:
        elapsed = time.monotonic() - self._measured_at
        if elapsed >= 1.0:
            self._rate = round((arrived - self._arrived) / elapsed)
            self._measured_at = time.monotonic()
            self._arrived = arrived
        return self._rate
