"""The WebSocket that streams watch events to the watch page.

1. The browser's first message, the "hello", reports its position: the revision that it has reached
   in each key range. No events are therefore lost after a reconnect.
2. The console opens a `Feed`, which watches the ranges from that position and buffers the events.
3. The console sends the buffered events as HTML, and waits for the browser's acknowledgement before
   it sends more. Without events, it sends heartbeats, so that the browser can detect silence.

If the browser is too slow, the oldest events are dropped, and a notice above the list says so."""

from __future__ import annotations

import asyncio
import json
import sys
import time
from collections import Counter
from contextlib import suppress
from typing import ClassVar

from channels.db import database_sync_to_async
from django.http import HttpRequest

from console.audit_log import reveal
from console.cluster_api import ClusterError, Denied, Reader
from console.cluster_api.feed import EventBatch, Feed
from console.cluster_api.limited_reader import limit_to_readable
from console.domain.history.cursors import Position, unpack
from console.domain.values import masking
from console.domain.values.page_budget import page_scope
from console.pages.watch.context import (
    ROWS_MAX,
    Counts,
    chips_html,
    counts_html,
    dropped_html,
    position_after,
    reveal_html,
    rows_html,
)
from console.pages.watch.forms import WatchForm
from console.pages.watch.late_authors import LateAuthors
from console.pages.watch.scope import Scope
from console.web.live import CLOSE_SIGN_IN, LiveConsumer, account_of

TICK_SECONDS = 0.1
HELLO_SECONDS = 10.0
PERMISSION_CHECK_SECONDS = 10.0
HEARTBEAT_SECONDS = 10.0
"""The longest time without a message. After a longer silence, watch.js drops the connection."""
HEARTBEAT = "<!-- heartbeat -->"
SECONDS_PER_EVENT = 0.003
"""The extra pause for each event sent, so that a busy watch can't use all of the console's CPU."""
MESSAGE_BYTES_MAX = 128 * 1024
RANGES_OPEN_MAX = 200
"""Maximum number of watched ranges in this process. Each uses a thread and a gRPC stream."""

RANGES_OPEN_MAX_ACCOUNT = 40
"""Maximum number of watched ranges per account, so that one account can't use them all."""

CLOSE_BAD_ADDRESS = 4400
CLOSE_UNAVAILABLE = 4503
CLOSE_NO_AUTHORS = 4504
CLOSE_HELLO_TIMEOUT = 4508
CLOSE_CONNECTION_CHANGED = 4512
CLOSE_TOO_MANY = 4513
CLOSE_TOO_MANY_ACCOUNT = 4529


class WatchConsumer(LiveConsumer):
    ranges_open: ClassVar[Counter[int]] = Counter()
    """The number of watched ranges by account ID."""

    async def connect(self) -> None:
        self._hello: asyncio.Future[Position] = asyncio.get_running_loop().create_future()
        self._may_send = asyncio.Event()
        self._is_paused = False
        self._live_from = 0
        """The first revision that is written after the feed was opened."""
        self._dropped: tuple[int, ...] = ()
        """The first and the last revision with dropped events, if there are any."""
        self._feed: Feed | None = None
        self._late_authors = LateAuthors()
        await super().connect()

    async def _recheck_permissions(self, feed: Feed) -> None:
        """Stop each watched range that the etcd user may no longer read."""
        stop_denied = database_sync_to_async(feed.stop_denied, thread_sensitive=False)
        while True:
            await asyncio.sleep(PERMISSION_CHECK_SECONDS)
            await stop_denied(Reader(self.cluster).check_readable)

    async def receive(self, text_data: str | None = None, bytes_data: bytes | None = None) -> None:
        """Handle a JSON message from the watch page. A message can have these fields:

        - `page`, in the first message: the watch position that the page has reached.
        - `ack`: the browser has received the last message.
        - `pause`: true pauses the event list, and false resumes it."""
        if not text_data or len(text_data) > MESSAGE_BYTES_MAX:
            return
        try:
            message = json.loads(text_data)
            if not isinstance(message, dict):
                return
            if "page" in message and not self._hello.done():
                self._hello.set_result(unpack(message["page"]))
        except (ValueError, RecursionError):
            return
        if "pause" in message:
            self._is_paused = message["pause"] is True
        if "ack" in message:
            self._may_send.set()

    async def run(self) -> None:
        account = await database_sync_to_async(account_of)(self.session_key)
        if account is None:
            await self.close(CLOSE_SIGN_IN)
            return
        request = self.as_request(account)
        form = WatchForm(request)
        if not form.is_valid():
            await self.close(CLOSE_BAD_ADDRESS)
            return
        find_reader = database_sync_to_async(limit_to_readable, thread_sensitive=False)
        try:
            scope = form.scope.limited_to(await find_reader(Reader(self.cluster)))
        except ClusterError:
            await self.close(CLOSE_UNAVAILABLE)
            return
        range_count = len(scope.watched)
        ranges_open = WatchConsumer.ranges_open
        if ranges_open[account.pk] + range_count > RANGES_OPEN_MAX_ACCOUNT:
            await self.close(CLOSE_TOO_MANY_ACCOUNT)
            return
        if ranges_open.total() + range_count > RANGES_OPEN_MAX:
            await self.close(CLOSE_TOO_MANY)
            return
        ranges_open[account.pk] += range_count
        try:
            try:
                position = await asyncio.wait_for(self._hello, HELLO_SECONDS)
            except TimeoutError:
                await self.close(CLOSE_HELLO_TIMEOUT)
                return
            try:
                self._feed = await self._open_feed(scope, position)
            except ClusterError:
                await self.close(CLOSE_UNAVAILABLE)
                return
            self._feed.start()
            self.start_task(self._recheck_permissions(self._feed))
            await self._stream_events(request, self._feed, scope, position)
        finally:
            ranges_open[account.pk] -= range_count
            if self._feed:
                self._feed.close()

    async def _open_feed(self, scope: Scope, position: Position) -> Feed:
        start_revisions = {cursor.keys: cursor.revision for cursor in position.cursors}
        # A range has no start revision if the cluster denied access to it when the page was loaded.
        # The default hardly matters, because the cluster will deny the watch too.
        wanted = {keys: start_revisions.get(keys, position.last + 1) for keys in scope.watched}
        read = database_sync_to_async(self._recent_revisions, thread_sensitive=False)
        oldest_allowed, newest = await read(scope)
        self._live_from = newest + 1
        oldest = min(wanted.values())
        if oldest < oldest_allowed:  # for example, after a laptop has slept
            await self.send(self._dropped_html(scope, [oldest, oldest_allowed - 1]))
        feed: Feed = await database_sync_to_async(Reader(self.cluster).feed)(
            [(keys, max(start, oldest_allowed)) for keys, start in wanted.items()],
            puts=scope.has_puts,
            deletes=scope.has_deletes,
            reached=position.last,
            wants=scope.change_filter.shows,
            # Authors are looked up later, so until then only the events' size can be limited.
            kept_max=sys.maxsize if scope.change_filter.author else ROWS_MAX,
        )
        return feed

    def _recent_revisions(self, scope: Scope) -> tuple[int, int]:
        """Return (oldest revision that may be watched, newest revision).

        Return (0, 0) if access to all ranges is denied. Raises `ClusterError` if a read fails."""
        reader = Reader(self.cluster)
        for keys in scope.watched:
            with suppress(Denied):  # the feed reports denied ranges to the user
                newest, compacted = reader.retained(keys)
                return reader.recent_start(newest, compacted), newest
        return 0, 0

    def _dropped_html(self, scope: Scope, revisions: list[int]) -> str:
        """Extend the notice about dropped events to `revisions`, and render it."""
        revisions = [*self._dropped, *revisions]
        self._dropped = (min(revisions), max(revisions))
        return dropped_html(self.cluster, scope, *self._dropped)

    def _rows_html(self, request: HttpRequest, scope: Scope, batch: EventBatch) -> tuple[str, int]:
        """Render new rows. If a secret in them is masked, add a bar that offers to show it. Also
        return the first revision that is left for the next message, or 0."""
        with masking.request_scope(), page_scope():
            if request.GET.get("reveal"):
                reveal(request, request.GET.get("key") or request.GET.get("prefix") or "watch")
            html, rows, dropped, rest = rows_html(self.cluster, scope, batch, self._live_from)
            self._late_authors.add(rows)
            if batch.left_out.events:
                dropped += [batch.left_out.first, batch.left_out.last]
            if dropped:
                html += self._dropped_html(scope, dropped)
            if masking.current().has_masked:
                html += reveal_html(self.cluster, scope)
            return html, rest

    async def _corrected_authors(self) -> list[str]:
        if not self._late_authors.is_due:
            return []
        look_up = database_sync_to_async(
            self._late_authors.corrections_html, thread_sensitive=False
        )
        html = await look_up(self.cluster)
        return [html] if html else []

    async def _stream_events(
        self, request: HttpRequest, feed: Feed, scope: Scope, position: Position
    ) -> None:
        sent: dict[str, str] = {}
        sent_at = time.monotonic()
        rate = _EventRate()
        backlog: EventBatch | None = None
        connection = self.cluster.changed_at, self.cluster.credentials
        while True:
            if (self.cluster.changed_at, self.cluster.credentials) != connection:
                # The settings or the etcd user have changed, but the feed still uses the old ones.
                await self.close(CLOSE_CONNECTION_CHANGED)
                return
            fragments = []
            pause_seconds = TICK_SECONDS
            if not self._is_paused:
                batch = backlog or feed.take()
                backlog = None
                if batch.has_rows:
                    if scope.change_filter.author:
                        # An event can arrive just before its author is recorded.
                        await asyncio.sleep(TICK_SECONDS)
                    # Rendering runs in a thread, so that other sockets aren't delayed.
                    render = database_sync_to_async(self._rows_html, thread_sensitive=False)
                    try:
                        html, next_revision = await render(request, scope, batch)
                    except ClusterError:  # the browser gets these events after its reconnect
                        await self.close(CLOSE_NO_AUTHORS)
                        return
                    fragments.append(html)
                    if next_revision:
                        batch, backlog = batch.split(next_revision)
                pause_seconds += SECONDS_PER_EVENT * min(len(batch.events), ROWS_MAX)
                position = position_after(position, batch)
            fragments += await self._corrected_authors()
            waiting = feed.waiting + (len(backlog.events) if backlog else 0)
            counts = Counts(
                rate.update(feed.arrived),
                waiting if self._is_paused else 0,
                feed.kept_max,
                feed.filtered_out,
                self._is_paused,
                bool(scope.change_filter.author),
            )
            current = {"chips": chips_html(feed), "counts": counts_html(counts, position)}
            fragments += [html for name, html in current.items() if sent.get(name) != html]
            if fragments or time.monotonic() - sent_at > HEARTBEAT_SECONDS:
                sent = current
                sent_at = time.monotonic()
                self._may_send.clear()
                await self.send("\n".join(fragments) or HEARTBEAT)
                await self._may_send.wait()
            await asyncio.sleep(pause_seconds)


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
