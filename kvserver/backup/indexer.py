"""Writes the index (`index.py`) of a running backup, with the authors that the members report."""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress

from kvserver.backup import format, index
from kvserver.backup.catalog import Period, Series, period_up_to, read_catalog
from kvserver.backup.errors import Damaged
from kvserver.backup.format import Head, IndexFile, Origin
from kvserver.backup.index import Index, Unindexed
from kvserver.backup.progress import FAILURES, failure_text
from kvserver.backup.source import Source
from kvserver.backup.target import Target
from kvserver.backup.threads import in_thread
from kvserver.errors import BackupError

INCOMPLETE_MAX = 1440
"""How many objects, about a day, are completed when a member answers again."""

log = logging.getLogger(__name__)


class Indexer:
    """Indexes one series while it is recorded, and what the earlier series of its period have left,
    as after a crash. It runs on the runner's event loop, and its failures never affect the backup.

    An object doesn't wait for a member that is down or lags, because the other members may be lost
    too. It is stored again when that member has its revisions, and answers.

    `head` returns the series' stored head. `is_same_cluster` checks that the series goes on."""

    def __init__(
        self,
        source: Source,
        target: Target,
        origin: Origin,
        head: Callable[[], Head],
        is_same_cluster: Callable[[], Awaitable[bool]],
    ) -> None:
        self._source = source
        self._target = target
        self._origin = origin
        self._head = head
        self._is_same_cluster = is_same_cluster
        self._indexed = (origin.parent_end if origin.parent else origin.start).revision
        self._has_backlog = bool(origin.parent)
        self._backlog: Iterator[tuple[Series, Unindexed]] | None = None
        self._incomplete: dict[IndexFile, set[str]] = {}
        """The objects that lack the records of some members, with the names of these members."""
        self._has_failed = False

    async def run(self, seconds: float) -> None:
        """Store an object every `seconds`, and work on the earlier series in between."""
        clock = self._source.clock
        while True:
            due = clock.monotonic() + seconds
            await self._attempt(self._index_all(due))
            await asyncio.sleep(due - clock.monotonic())

    async def finish(self) -> None:
        """Index the last changes. `run` must have been cancelled."""
        await self._attempt(self._index_own_series())

    async def _attempt(self, work: Awaitable[None]) -> None:
        try:
            await work
            self._has_failed = False
        except Exception as error:
            if not self._has_failed:
                text = "the authors of the last changes aren't stored yet: %s"
                log.warning(text, failure_text(error), exc_info=not isinstance(error, FAILURES))
            self._has_failed = True
            self._backlog = None  # a generator that has raised can't continue

    async def _index_all(self, due: float) -> None:
        await self._index_own_series()
        await self._index_earlier_series(due)
        await self._complete(due)

    async def _index_own_series(self) -> None:
        series = Series(self._origin.series, self._origin, self._head(), ())
        if series.head.has_snapshot and series.head.revision > self._indexed:
            parts = index.unindexed(self._target, series, self._indexed, series.head.revision)
            while part := await in_thread(next, parts, None):
                await self._index(series, part)
                self._indexed = part.last

    async def _index_earlier_series(self, due: float) -> None:
        if self._has_backlog and self._backlog is None:
            catalog = await in_thread(read_catalog, self._target)
            period = period_up_to(self._target, catalog.series, self._origin.parent)
            self._has_backlog = period is not None
            if period:
                self._incomplete = await in_thread(_last_incomplete, period) | self._incomplete
                self._backlog = _unindexed_parts(period)
        while self._backlog and self._source.clock.monotonic() < due:
            if found := await in_thread(next, self._backlog, None):
                await self._index(*found)
            else:
                self._has_backlog = False
                self._backlog = None

    async def _index(self, series: Series, part: Unindexed) -> None:
        for built in await in_thread(index.build, self._target, series, part.files):
            await self._store(built)

    async def _store(self, content: Index, file: IndexFile | None = None) -> None:
        """Add the members' records to `content`, and store it as `file`, or as a new object."""
        authors = await in_thread(self._source.authors, content.revisions)
        # A restored cluster reuses revisions, so it could have named the authors of other changes.
        if not await self._is_same_cluster():
            raise BackupError("the recording is interrupted")
        content = await in_thread(content.with_authors, authors)
        file = file or content.file
        await in_thread(index.write, self._target, file, content)
        if content.unanswered:
            self._incomplete[file] = set(content.unanswered)
        else:
            self._incomplete.pop(file, None)
        if len(self._incomplete) > INCOMPLETE_MAX:
            del self._incomplete[min(self._incomplete, key=lambda file: file.last)]

    async def _complete(self, due: float) -> None:
        """Add the records of the members that answer again, oldest object first."""
        if not self._incomplete:
            return
        # Ask for the first revision, because a slow member may never have the newest one.
        probe = await in_thread(self._source.authors, range(1, 2))
        for file, members in list(self._incomplete.items()):
            is_ready = any(probe.applied[name] >= file.last for name in members & probe.answered)
            if is_ready and self._source.clock.monotonic() < due:
                try:
                    content = await in_thread(index.read, self._target, file)
                except Damaged:  # it has expired
                    del self._incomplete[file]
                else:
                    await self._store(content, file)


def _unindexed_parts(period: Period) -> Iterator[tuple[Series, Unindexed]]:
    for series in reversed(period.series):
        floor = period.snapshots[0].revision
        for part in index.parts_of(period.target, series, floor, series.head.revision):
            if isinstance(part, Unindexed):
                yield series, part


def _last_incomplete(period: Period) -> dict[IndexFile, set[str]]:
    """Return the objects at the end of a period that lack some members' records, oldest first."""
    found: deque[tuple[IndexFile, set[str]]] = deque()
    for series in reversed(period.series):
        for file in reversed(list(format.list_index(period.target, series.name))):
            with suppress(Damaged):
                members = set(index.read(period.target, file).unanswered)
                if not members or len(found) >= INCOMPLETE_MAX:
                    return dict(found)
                found.appendleft((file, members))
    return dict(found)
