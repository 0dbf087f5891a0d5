"""The WebSocket of a watch. The browser first sends what it has already shown, so that no events
are missing after it has connected again. It acknowledges each message, and the next one is only
sent after that. Events that a slow browser can't show are counted."""

from __future__ import annotations

import asyncio
import json
import time
from collections import Counter
from typing import ClassVar

from channels.db import database_sync_to_async
from django.http import QueryDict

from console.cluster_api import Reader
from console.cluster_api.feed import Feed
from console.domain.history.cursors import Cursor, Position, starts, unpack, was_seen
from console.pages.watch.context import (
    Counts,
    behind,
    chips_html,
    counts_html,
    export_url,
    rows_html,
)
from console.pages.watch.scope import Scope, scope_of
from console.web.live import CLOSE_SIGN_IN, LiveConsumer, account_of

TICK_SECONDS = 0.1
HELLO_SECONDS = 10.0
SHOWN_PER_FRAME = 10
KEPT_WHILE_PAUSED = 300
"""As many as the page keeps rows (static/pages/watch.js)."""
MESSAGE_BYTES_MAX = 128 * 1024
RANGES_OPEN_MAX = 200
"""In this process. Each is a thread and a stream to the cluster."""

RANGES_OPEN_MAX_ACCOUNT = 40
"""So that no account keeps the others from watching."""

CLOSE_BAD_ADDRESS = 4400
CLOSE_SILENT = 4508
CLOSE_CONNECTION_CHANGED = 4512
CLOSE_TOO_MANY = 4513
CLOSE_TOO_MANY_ACCOUNT = 4529


class WatchConsumer(LiveConsumer):
    ranges_open: ClassVar[Counter[int]] = Counter()
    """By account."""

    async def connect(self) -> None:
        self._hello: asyncio.Future[tuple[Position, Position]] = (
            asyncio.get_running_loop().create_future()
        )
        self._may_send = asyncio.Event()
        self._is_paused = False
        await super().connect()

    async def receive(self, text_data: str | None = None, bytes_data: bytes | None = None) -> None:
        """{"page": "...", "had": "..."} once: the place the page was made at and the one its
        reader has got to, if any. Then {"ack": 1}; {"pause": true} at any time."""
        if not text_data or len(text_data) > MESSAGE_BYTES_MAX:
            return
        try:
            text = json.loads(text_data)
            if not isinstance(text, dict):
                return
            if "page" in text and not self._hello.done():
                page = unpack(text["page"])
                had = unpack(text["had"]) if text.get("had") else Position((), page.since)
                self._hello.set_result((page, had))
        except (ValueError, RecursionError):
            return
        if "pause" in text:
            self._is_paused = text["pause"] is True
        if "ack" in text:
            self._may_send.set()

    async def run(self) -> None:
        scope = scope_of(QueryDict(self.scope["query_string"]))
        if scope.mistakes:
            await self.close(CLOSE_BAD_ADDRESS)
            return
        account = await database_sync_to_async(account_of)(self.session_key)
        if account is None:
            await self.close(CLOSE_SIGN_IN)
            return
        wanted, ranges_open = len(scope.ranges), WatchConsumer.ranges_open
        if ranges_open[account.pk] + wanted > RANGES_OPEN_MAX_ACCOUNT:
            await self.close(CLOSE_TOO_MANY_ACCOUNT)
            return
        if ranges_open.total() + wanted > RANGES_OPEN_MAX:
            await self.close(CLOSE_TOO_MANY)
            return
        ranges_open[account.pk] += wanted
        feed: Feed | None = None
        try:
            try:
                page, had = await asyncio.wait_for(self._hello, HELLO_SECONDS)
            except TimeoutError:
                await self.close(CLOSE_SILENT)
                return
            feed = await self._open(scope, page, had)
            # Nothing has been taken yet: who comes back begins where this socket did.
            begun = tuple(Cursor(part.keys, part.next_revision) for part in feed.parts)
            position = had if had.cursors else Position(begun, had.since, had.counted)
            feed.start()
            await self._show(feed, scope, position)
        finally:
            ranges_open[account.pk] -= wanted
            if feed:
                feed.close()

    async def _open(self, scope: Scope, page: Position, had: Position) -> Feed:
        begins = {one.keys: one.revision for one in starts(scope.ranges, had.cursors, page.cursors)}
        feed: Feed = await database_sync_to_async(Reader(self.cluster).feed)(
            # A range the page knows nothing of was refused there: the cluster says so again.
            [(keys, begins.get(keys, page.last + 1)) for keys in scope.ranges],
            puts=scope.has_puts,
            deletes=scope.has_deletes,
            wants=scope.wants_key,
            is_new=lambda key, revision: not was_seen(key, revision, had.cursors),
            kept_max=SHOWN_PER_FRAME,
        )
        return feed

    async def _show(self, feed: Feed, scope: Scope, position: Position) -> None:
        sent: dict[str, str] = {}
        rate = _Rate()
        connection = self.cluster.changed_at
        while True:
            if self.cluster.changed_at != connection:
                # Looked up again meanwhile: the feed still asks the cluster that was meant before.
                await self.close(CLOSE_CONNECTION_CHANGED)
                return
            pieces = []
            feed.kept_max = KEPT_WHILE_PAUSED if self._is_paused else SHOWN_PER_FRAME
            if not self._is_paused:
                taken = feed.take()
                position = behind(position, taken)
                if taken.has_rows:
                    # Rendering runs in a thread, so that other sockets aren't delayed.
                    pieces.append(await asyncio.to_thread(rows_html, self.cluster, taken))
            counts = Counts(
                rate.of(feed.arrived),
                feed.waiting if self._is_paused else 0,
                KEPT_WHILE_PAUSED,
                feed.filtered_out,
                self._is_paused,
            )
            export = export_url(self.cluster, scope, position.since, position.last)
            now = {"chips": chips_html(feed), "counts": counts_html(counts, position, export)}
            pieces += [html for name, html in now.items() if sent.get(name) != html]
            if pieces:
                sent = now
                self._may_send.clear()
                await self.send("\n".join(pieces))
                await self._may_send.wait()
            await asyncio.sleep(TICK_SECONDS)


class _Rate:
    """Events a second, over the last whole second."""

    def __init__(self) -> None:
        self._at = time.monotonic()
        self._arrived = self._rate = 0

    def of(self, arrived: int) -> int:
        passed = time.monotonic() - self._at
        if passed >= 1.0:
            self._rate = round((arrived - self._arrived) / passed)
            self._at, self._arrived = time.monotonic(), arrived
        return self._rate
