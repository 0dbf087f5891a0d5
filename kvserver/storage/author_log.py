"""Records who wrote each revision, and when, for `kvctl blame`.

An *author* is a client's address, its user name and the type of its request. Without a user, the
name of the client's certificate is recorded, as `cert:NAME`. A client such as the console can add
the *account* for which it writes, as in `root (for alice)`. Only the member that received a write
knows the address, the certificate and the account, and this log is not replicated. So `kvctl blame`
queries all members.

The log must never block or stop a member. Records are collected in memory, and a separate thread
writes them once a second (author_files.py). Records that can't be written leave a *gap*: their
revisions have no author. A crash, a snapshot from the leader, a disk error and a disk that hangs
for long all leave gaps.

A record has the time at which this member applied the revision. If the member has just proposed the
write, this is also about the time of the write. Otherwise, the member may be catching up with old
entries. The record is then marked as *late*, and its time isn't shown."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any, Final
from urllib.parse import unquote

from kvserver import errors
from kvserver.observability.logs import Logger
from kvserver.platform.clock import Clock
from kvserver.storage.author_files import LATE, Author, AuthorFiles, Batch

LATE_SECONDS: Final = 1.0
"""A write that is applied this long after its proposal is marked as late, because other members may
have applied it much earlier."""
QUEUED_RECORDS_MAX: Final = 100_000
"""While this many records wait for the disk, new ones are dropped."""
QUEUED_LOOKUPS_MAX: Final = 64
"""While this many lookups wait for the disk, new ones are refused."""
CLOSE_SECONDS: Final = 1.0
"""How long a stopping member waits for the last records to be written."""
ACCOUNT_METADATA: Final = "keydeck-account"
"""The gRPC metadata that has the account of a write, percent-encoded."""
ACCOUNT_LENGTH_MAX: Final = 150
"""Longer accounts are shortened. The console allows no longer names."""
RECORDS_LOST: Final = "failed to write the author log; some changes will have no author"


class KnownAuthor:
    """The cached author of a client connection's writes. It is reused until the next flush, while
    the user, the account and the request type (`kind`) stay the same.

    `batch` is the value of `AuthorLog._batch` when the author was cached, and `number` is the
    author's position in that batch."""

    __slots__ = ("account", "batch", "kind", "number", "user")

    def __init__(self, batch: object, kind: int, user: str, account: str, number: int) -> None:
        self.batch = batch
        self.kind = kind
        self.user = user
        self.account = account
        self.number = number


class AuthorLog:
    """Collects author records, and queues writes and lookups for the log's thread, which runs them
    in order. Used only on the event loop."""

    def __init__(
        self,
        files: AuthorFiles,
        loop: asyncio.AbstractEventLoop,
        clock: Clock,
        requests: Mapping[Any, str],
        log: Logger,
    ) -> None:
        """Open the log; this waits for the disk. `requests` maps request types to their names."""
        self._files = files
        self._loop = loop
        self._clock = clock
        self._requests = requests
        self._log = log
        self._executor = ThreadPoolExecutor(1, "authors")
        self._queued_records = 0
        self._dropped_records = 0
        """Logged only when the disk responds again, because the log may be on the same disk."""
        self._queued_lookups = 0
        self._batch = object()
        """A marker that each flush replaces, which invalidates every cached `KnownAuthor`."""
        self._numbers: list[int] = []
        """The author number of each revision since the last flush."""
        self._author_numbers: dict[tuple[str, str, str], int] = {}
        self._seconds = 0
        """The Unix time of the revisions in `_numbers`."""
        self._batch_end = 0.0
        """The monotonic time at which the second `_seconds` ends."""
        self._flush_timer: asyncio.TimerHandle | None = None
        self._known_without_connection: KnownAuthor | None = None
        self._last_revision = 0
        try:
            self._last_revision = self._executor.submit(files.open).result()
        except OSError as error:
            log.warn(RECORDS_LOST, error=str(error))

    def record(
        self,
        revision: int,
        remote: Any,
        user: str,
        kind: int,
        now: float,
        is_late: bool = False,
        account: str = "",
    ) -> None:
        """Record who wrote a revision. `remote` is the client's connection, or None if unknown.
        `kind` is the request type, and `now` the monotonic time. `is_late` means that the client
        may have sent the write much earlier. `account` is the value of `ACCOUNT_METADATA`. A
        revision that is applied again after a crash keeps its first record."""
        if not self._numbers or revision != self._last_revision + 1 or now >= self._batch_end:
            is_recorded = revision <= self._last_revision
            if is_recorded and is_late:
                return
            self._flush()
            if is_recorded:
                # A new write reuses a revision only after a restore, so all records are outdated.
                # Unlike records, this job is queued even if the queue is full.
                self._executor.submit(self._files.delete_all)
            self._begin_batch(now)
        self._last_revision = revision
        known: KnownAuthor | None = (
            self._known_without_connection if remote is None else remote.author
        )
        if (
            known is None
            or known.batch is not self._batch
            or known.kind != kind
            or known.user != user
            or known.account != account
        ):
            known = self._cache_author(remote, user, account, kind)
        self._numbers.append(known.number | LATE if is_late else known.number)

    def _begin_batch(self, now: float) -> None:
        """Schedule the next flush for the end of this second."""
        seconds, fraction = divmod(self._clock.wall(), 1.0)
        self._seconds = int(seconds)
        self._batch_end = now + 1 - fraction
        self._flush_timer = self._loop.call_later(1 - fraction, self._flush)

    def _cache_author(self, remote: Any, user: str, account: str, kind: int) -> KnownAuthor:
        address = ""
        name = user
        if remote is not None:
            address = remote.address
            if not user and remote.common_name:
                name = f"cert:{remote.common_name}"
        if account:
            # A character has up to 4 bytes, and each byte is encoded as 3 characters.
            decoded = unquote(account[: 12 * ACCOUNT_LENGTH_MAX])[:ACCOUNT_LENGTH_MAX]
            name += f" (for {decoded})" if name else f"(for {decoded})"
        author = (address, name, self._requests[kind])
        number = self._author_numbers.setdefault(author, len(self._author_numbers))
        known = KnownAuthor(self._batch, kind, user, account, number)
        if remote is None:
            self._known_without_connection = known
        else:
            remote.author = known
        return known

    def _flush(self) -> None:
        """Queue the collected records for writing, or drop them if the queue is full."""
        if self._flush_timer is None:
            return
        self._flush_timer.cancel()
        self._flush_timer = None
        count = len(self._numbers)
        first_revision = self._last_revision - count + 1
        batch = Batch(first_revision, self._seconds, list(self._author_numbers), self._numbers)
        self._batch = object()
        self._numbers = []
        self._author_numbers = {}
        if self._queued_records >= QUEUED_RECORDS_MAX:
            self._dropped_records += count
            return
        self._queued_records += count
        writing = self._loop.run_in_executor(self._executor, self._files.append, batch)
        writing.add_done_callback(partial(self._written, count))

    def _written(self, count: int, writing: asyncio.Future[None]) -> None:
        self._queued_records -= count
        if error := writing.exception():
            self._log.warn(RECORDS_LOST, error=str(error), revisions=count)
        if self._dropped_records:
            self._log.warn(RECORDS_LOST, error="the disk stalled", revisions=self._dropped_records)
            self._dropped_records = 0

    def find(self, revisions: list[int]) -> asyncio.Future[list[Author]]:
        """Look up the authors of `revisions`, including the latest. The result is sorted by
        revision. Raises `RequestError` if too many lookups wait."""
        if self._queued_lookups >= QUEUED_LOOKUPS_MAX:
            raise errors.RequestError(
                "keydeck: too many lookups of authors wait for this member's disk",
                errors.Code.RESOURCE_EXHAUSTED,
            )
        self._flush()
        self._queued_lookups += 1
        finding = self._loop.run_in_executor(self._executor, self._files.find, revisions)
        finding.add_done_callback(self._found)
        return finding

    def _found(self, finding: asyncio.Future[list[Author]]) -> None:
        self._queued_lookups -= 1

    async def close(self) -> None:
        """Write the last records, and end the thread. This doesn't wait for a disk that hangs."""
        self._flush()
        all_written = self._loop.run_in_executor(self._executor, lambda: None)
        await asyncio.wait([all_written], timeout=CLOSE_SECONDS)
        self._executor.shutdown(wait=False)
