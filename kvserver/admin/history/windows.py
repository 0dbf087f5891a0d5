"""Reads history without delaying the cluster's writes.

etcd serves a watch from a past revision by reading all later revisions, of all keys, while writes
wait: about a second for 400,000 versions. So only recent revisions are replayed unless the user
asks for more, and the versions of a key are read with Range. All functions raise `CallFailed`."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from itertools import chain

from kvserver.admin.history.replay import Replay
from kvserver.client import CallFailed, Client, Compacted
from kvserver.client.key_ranges import FROM_NUL
from kvserver.errors import Code
from kvserver.proto import kv_pb2

RECENT_REVISIONS = 5_000
RECENT_KEYS_MAX = 20_000
"""How many keys the recent revisions may have added or removed."""


def compact_revision(client: Client, key: bytes, newest: int, seconds: float) -> int:
    """Return the revision of the last compaction, or 0. `key` must be readable."""
    try:
        client.range(key, revision=1, count_only=True)
    except Compacted:
        # The server cancels this watch without reading anything, and names the revision.
        replay = Replay(
            client, key, b"", start=1, until=newest, seconds=seconds, stops_at_compaction=True
        )
        deque(replay.batches(), maxlen=0)
        return replay.compact_revision
    return 0


def recent_start(client: Client, newest: int, compacted: int) -> int:
    """Return the oldest revision from which a watch is cheap; 1 if all retained ones are.

    The revisions of an import or a large deletion have many keys each, so fewer count as recent."""

    def keys_at(revision: int) -> int:
        return client.range(FROM_NUL, FROM_NUL, revision=revision, count_only=True).count

    retained = newest - max(compacted, 1)
    span = min(RECENT_REVISIONS, retained)
    try:
        keys_now = keys_at(newest)
        while span > 0 and abs(keys_now - keys_at(newest - span)) > RECENT_KEYS_MAX:
            span //= 2
    except CallFailed as error:
        if error.code not in (Code.PERMISSION_DENIED, Code.OUT_OF_RANGE):
            raise
    return 1 if span == retained else newest - span + 1


class KeyHistory:
    """The changes of one key up to the revision `until`, newest first, without `prev_kv`.

    Each version names the revision before it, so Range finds all of them back to the key's
    creation. Only a replay finds a deletion; it starts no earlier than `replay_from`, and takes at
    most `seconds`. The last version may be older than `compacted`, the compact revision."""

    def __init__(
        self,
        client: Client,
        key: bytes,
        *,
        until: int,
        compacted: int,
        replay_from: int,
        seconds: float,
    ) -> None:
        self._client, self._key, self._seconds = client, key, seconds
        self._oldest = max(compacted, 2)
        self._replay_from = max(replay_from, compacted + 1)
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
            replay = Replay(
                self._client,
                self._key,
                b"",
                start=self._replay_from,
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
        self.unread = min(self.unread, self._replay_from - 1)
        if self.unread <= self._compacted:
            self.unread = 0
        return 0
