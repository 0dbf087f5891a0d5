"""Reads the changes of one key. Reading raises `CallFailed` if a call fails.

A watch from a past revision (a "replay") would return all changes, but it delays etcd's writes
(see replay_limit.py). So old versions are read with Range, and only deletions need a replay."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import chain

from kvserver.admin.history.replay import Replay
from kvserver.client import Client
from kvserver.proto import kv_pb2


class KeyHistory:
    """Iterates over the changes of one key up to the revision `until`, newest first. The events
    have no `prev_kv`.

    A Range at a version's `mod_revision - 1` returns the previous version. That finds all versions
    back to the key's creation. The oldest version found may have been written before `compacted`,
    the compact revision.

    Finding a deletion needs a replay, which may take up to `seconds`. `replay_from` is called with
    the replay's last revision, and returns the oldest revision at which the replay may start."""

    def __init__(
        self,
        client: Client,
        key: bytes,
        *,
        until: int,
        compacted: int,
        replay_from: Callable[[int], int],
        seconds: float,
    ) -> None:
        self._client = client
        self._key = key
        self._seconds = seconds
        self._oldest = max(compacted, 2)  # a cluster's first change has revision 2
        self._replay_from = replay_from
        self._replay_start = 0
        self._compacted = compacted
        self._deletions: list[int] | None = None
        self.unread = until
        """The newest revision that hasn't been searched."""

    @property
    def is_complete(self) -> bool:
        return self.unread < self._oldest

    def __iter__(self) -> Iterator[kv_pb2.Event]:
        while not self.is_complete:
            if kvs := self._client.range(self._key, revision=self.unread).kvs:
                event = kv_pb2.Event(kv=kvs[0])
            elif revision := self._previous_deletion():
                tombstone = kv_pb2.KeyValue(key=self._key, mod_revision=revision)
                event = kv_pb2.Event(type=kv_pb2.Event.DELETE, kv=tombstone)
            else:
                return
            self.unread = event.kv.mod_revision - 1
            yield event

    def _previous_deletion(self) -> int:
        """The revision of the last deletion up to `unread`; 0 if none was found."""
        if self._deletions is None:
            self._replay_start = max(self._replay_from(self.unread), self._compacted + 1)
            replay = Replay(
                self._client,
                self._key,
                b"",
                start=self._replay_start,
                until=self.unread,
                seconds=self._seconds,
            )
            events = chain.from_iterable(replay.batches())
            deletions = [event.kv.mod_revision for event in events if event.type == event.DELETE]
            if not replay.is_complete:
                return 0
            self._deletions = deletions
        if self._deletions:
            return self._deletions.pop()
        self.unread = min(self.unread, self._replay_start - 1)
        if self.unread <= self._compacted:
            self.unread = 0
        return 0
