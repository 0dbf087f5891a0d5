"""Reads past changes, newest first, for `kvctl history`, `blame`, `log` and `undelete`.

The changes are found with a *replay*: a watch that starts at an old revision. On etcd, a long
replay can delay writes, so by default only recent revisions are replayed. `--all` removes that
limit.
"""

from __future__ import annotations

import sys
from collections import deque
from collections.abc import Iterator
from functools import partial
from itertools import islice

from kvserver.admin.history.changes import replay_backwards
from kvserver.admin.history.key_history import KeyHistory
from kvserver.admin.history.replay import Replay, compact_revision
from kvserver.admin.history.replay_limit import ReplayLimit
from kvserver.client import Client
from kvserver.proto import kv_pb2
from kvserver.tools.cli.arguments import CommandFailed, Switch

REPLAY_SECONDS = 600.0
ALL_OPTION = Switch.option(
    "--all", "is_all", help="on etcd, also search old revisions, which can delay writes"
)
BACKUP_ADVICE = "to look further back, add --backup with the URL of a continuous backup"


class PastChanges:
    """Reads the past changes of a key or a range.

    `replay_from` is the oldest revision to replay; with 0, `ReplayLimit` decides how far back to
    go. `until` is the newest revision to read, or 0 for the current one. The attribute `compacted`
    is the revision up to which the cluster's history is compacted."""

    def __init__(
        self, client: Client, key: bytes, range_end: bytes, replay_from: int, until: int = 0
    ) -> None:
        self._client = client
        self._key = key
        self._range_end = range_end
        self._newest = client.revision(key, range_end)
        self._until = min(until or self._newest, self._newest)
        self.compacted = compact_revision(client, key, self._newest, REPLAY_SECONDS)
        self._replay_from = replay_from
        self._limit = ReplayLimit()
        self.unread = 0
        """The newest revision that `read` didn't search because it is too old, or 0."""

    @property
    def unread_note(self) -> str:
        return f"revisions up to {self.unread} were not searched; --all searches them"

    def read(self, limit: int = 0, *, deletions_only: bool = False) -> list[kv_pb2.Event]:
        """Return the newest `limit` events, or all events if `limit` is 0. With `deletions_only`,
        return only deletions, with the deleted value in `prev_kv`. Raises `CommandFailed` if the
        history can't be read completely, and `CallFailed` if a request fails."""
        if self._range_end or deletions_only:
            events = self._replayed_events(limit, deletions_only=deletions_only)
        else:
            events = self._key_versions()
        try:
            return list(islice(events, limit or None))
        finally:
            self._show_status("")

    def _replay_start(self, until: int) -> int:
        """The first revision of a replay that ends at `until`."""
        if self._replay_from:
            return self._replay_from
        return self._limit.recent_start(self._client, self._newest, self.compacted, until)

    def _key_versions(self) -> Iterator[kv_pb2.Event]:
        history = KeyHistory(
            self._client,
            self._key,
            until=self._until,
            compacted=self.compacted,
            replay_from=self._replay_start,
            seconds=REPLAY_SECONDS,
        )
        for event in history:
            self._show_progress(self._newest - history.unread)
            yield event
        if not history.is_complete:
            self.unread = history.unread

    def _replayed_events(self, limit: int, *, deletions_only: bool) -> Iterator[kv_pb2.Event]:
        def collect(start: int, events: Iterator[kv_pb2.Event]) -> tuple[int, list[kv_pb2.Event]]:
            """Return `start` unchanged, and the last `limit` wanted events, newest first."""
            wanted = (event for event in events if event.type == event.DELETE or not deletions_only)
            return start, list(reversed(deque(wanted, maxlen=limit or None)))

        replay = partial(self._replay, has_prev=deletions_only)
        oldest = max(self.compacted + 1, 2)  # the first write has revision 2
        if self._until < oldest:
            return
        first = max(self._replay_start(self._until), oldest)
        if limit:
            for window in replay_backwards(replay, collect, first=first, last=self._until):
                yield from window.entries
        elif first <= self._until:  # for all events, one replay is cheaper than several short ones
            _, events = collect(first, replay(first, self._until))
            yield from events
        if first > oldest and not self._replay_from:
            self.unread = min(first - 1, self._until)

    def _replay(self, start: int, until: int, *, has_prev: bool) -> Iterator[kv_pb2.Event]:
        replay = Replay(
            self._client,
            self._key,
            self._range_end,
            start=start,
            until=until,
            seconds=REPLAY_SECONDS,
            has_prev=has_prev,
        )
        newer_revisions = self._newest - until  # earlier replays have read these
        self._show_progress(newer_revisions)
        for batch in replay.batches():
            yield from batch
            replayed_revisions = min(replay.last_revision, until) - start
            self._show_progress(newer_revisions + replayed_revisions)
        if not replay.is_complete or replay.compact_revision:
            raise CommandFailed(
                "reading the history timed out or was interrupted by a compaction; try again"
            )

    def _show_progress(self, revisions_read: int) -> None:
        percent = min(100, 100 * revisions_read // max(1, self._newest - self.compacted))
        self._show_status(f"Reading the history: {percent} %. Ctrl-C cancels.")

    def _show_status(self, text: str) -> None:
        if sys.stderr.isatty():
            # Use sys.__stderr__, because sys.stderr would escape the carriage return.
            print(f"{text:50}", end="\r", file=sys.__stderr__, flush=True)
