"""The in-memory key index, which maps each key to its revisions.

A read first finds a *revision key* here: an encoded revision, under which the backend stores one
put or deletion. The index consists of two ordered trees, `live` and `dead`.

Invariants
- `live` has the keys that exist now, each with the revision of its newest put. It also has
  *pending* keys: a large deletion has deleted them, but hasn't removed them from the tree yet
  (long_delete.py). The methods of `Index` treat pending keys as deleted.
- `dead` has the deleted keys that still have a history, each with the revision of its deletion.
- Every revision in the index has a record in the backend.

Reads of the current revision use `live` only. Reads of a past revision search the key histories in
both trees. Intervals are [key, end); an end of None means no upper bound.

Used only on the event loop."""

from __future__ import annotations

from bisect import bisect_left

from kvserver.limits import TOMBSTONE_BYTES, WorkLimits
from kvserver.storage.mvcc import key_history
from kvserver.storage.mvcc.key_history import KeyHistory
from kvserver.storage.mvcc.key_tree import KeyTree
from kvserver.storage.mvcc.long_delete import LongDelete
from kvserver.storage.mvcc.revision import PUT_LENGTH, RevisionKey, main_of, revision_key

Page = tuple[list[RevisionKey], bytes | None]
"""One batch of a key range: the revision keys of its records in key order, and the key at which the
next batch starts (None after the last batch)."""


class Index:
    """The in-memory index of all keys and their uncompacted revisions."""

    __slots__ = (
        "_changes_max",
        "_recent_long_deletes",
        "_skipped_keys",
        "changes",
        "changes_floor",
        "compacted_bytes",
        "dead",
        "deletions",
        "live",
        "tombstone_bytes",
    )

    def __init__(self, limits: WorkLimits) -> None:
        self._changes_max = limits.index_changes_max
        self._skipped_keys = limits.skipped_keys
        self.live = KeyTree(limits.leaf_keys_max)
        self.dead = KeyTree(limits.leaf_keys_max)
        self.tombstone_bytes = 0
        """About how much space the last tombstones of all deleted keys take in the database."""
        self.compacted_bytes = 0
        """The same for the keys that compactions have removed. `QuotaReserve` resets this, once
        their pages are free."""
        self.deletions: list[LongDelete] = []
        """The large deletions whose keys haven't all been removed from the index yet, oldest first.
        No key is pending in more than one deletion."""
        self.changes: list[tuple[int, bytes, int]] = []
        """The recent key creations as (revision, key, 1) and deletions as (revision, key, -1)."""
        self._recent_long_deletes: list[tuple[int, list[bytes]]] = []
        """(revision, keys) of each recent `LongDelete`. These deletions aren't in `changes`."""
        self.changes_floor = 0
        """The index remembers all key creations and deletions after this revision."""

    # Writing

    def put(self, key: bytes, revision: RevisionKey, main: int) -> tuple[int, int]:
        """Record a put under the revision key `revision`, whose main revision is `main`. Return the
        create revision and the version that the key has now."""
        if not self._seek(key):
            self._create(key, revision, main, 1)
            self._note_change(main, key, 1)
            return main, 1
        history = self._history_at_cursor()
        create_revision, version = key_history.generation(history)
        key_history.add_put(history, revision, create_revision, version + 1)
        self.live.replace(revision, history)
        return create_revision, version + 1

    def delete(self, key: bytes, tombstone: RevisionKey, main: int) -> None:
        """Record the deletion of a live key."""
        self.add_tombstone(key, tombstone)
        self._note_change(main, key, -1)

    def begin_deletion(self, deletion: LongDelete) -> None:
        """Mark very many keys as deleted. `step_deletions` removes them from the index later."""
        self.deletions.append(deletion)
        self.tombstone_bytes += TOMBSTONE_BYTES * len(deletion.keys) + sum(map(len, deletion.keys))
        self._recent_long_deletes.append((deletion.main, deletion.keys))
        while sum([len(keys) for _, keys in self._recent_long_deletes]) > self._changes_max:
            oldest_revision, _ = self._recent_long_deletes.pop(0)
            self.changes_floor = max(self.changes_floor, oldest_revision)

    def step_deletions(self) -> None:
        """Remove the next few keys of the oldest unfinished `LongDelete` from the index."""
        if self.deletions and self.deletions[0].step():
            del self.deletions[0]

    def add_put(
        self, key: bytes, revision: RevisionKey, create_revision: int, version: int
    ) -> None:
        """Add a stored put to the index while the index is rebuilt. The key's earlier puts might be
        missing because of a compaction."""
        if self.live.seek(key):
            history = self._history_at_cursor()
            key_history.add_put(history, revision, create_revision, version)
            self.live.replace(revision, history)
        else:
            self._create(key, revision, create_revision, version)

    def add_tombstone(self, key: bytes, tombstone: RevisionKey) -> None:
        """Record in the index that `key` was deleted. The index might not know the key yet, if its
        puts were compacted."""
        if self.live.seek(key):
            history = self._history_at_cursor()
            self.live.remove()
        else:
            history = self._take_dead(key) or key_history.empty()
        key_history.add_tombstone(history, tombstone)
        self.dead.seek(key)
        self.dead.insert(key, tombstone[:PUT_LENGTH], history)
        self.tombstone_bytes += TOMBSTONE_BYTES + len(key)

    def add_pending_tombstone(self, key: bytes, tombstone: RevisionKey) -> None:
        """Like `add_tombstone`, for a key that `begin_deletion` has already counted."""
        self.tombstone_bytes -= TOMBSTONE_BYTES + len(key)
        self.add_tombstone(key, tombstone)

    def _create(
        self, key: bytes, revision: RevisionKey, create_revision: int, version: int
    ) -> None:
        """Insert a new key into the tree of existing keys. The caller must have called `seek` for
        this key."""
        history = self._take_dead(key)
        if history is not None or version != 1:
            history = history or key_history.empty()
            key_history.add_put(history, revision, create_revision, version)
        self.live.insert(key, revision, history)

    def _history_at_cursor(self) -> KeyHistory:
        return self.live.history() or key_history.created_by(self.live.revision())

    def _take_dead(self, key: bytes) -> KeyHistory | None:
        if not self.dead.size or not self.dead.seek(key):
            return None
        history = self.dead.history()
        self.dead.remove()
        self.tombstone_bytes -= TOMBSTONE_BYTES + len(key)
        return history

    # Compacting

    def compactable(
        self, key: bytes, limit: int
    ) -> tuple[list[tuple[bytes, KeyHistory]], bytes | None]:
        """Find keys that a compaction might shorten, because they have old revisions or a
        tombstone. Return their (key, history) pairs, and the key at which to continue.

        The search starts at `key`, and examines up to `limit` existing and `limit` deleted keys."""
        stop = self._batch_end(key, None, limit)
        candidates = []
        # A compaction leaves an existing key at least one revision. A deleted key may lose all.
        for tree, revisions_min in ((self.live, 1), (self.dead, 0)):
            histories = tree.histories(key, stop)
            if any(histories):
                for position, current_key in enumerate(tree.keys(key, stop)):
                    history = histories[position]
                    if history is not None and key_history.length(history) > revisions_min:
                        candidates.append((current_key, history))
        candidates.sort()
        return candidates, stop

    def remove_oldest(self, key: bytes, history: KeyHistory, count: int) -> None:
        """Remove the `count` oldest revisions from the key's history."""
        key_history.remove_oldest(history, count)
        revisions_left = key_history.length(history)
        if not revisions_left:
            self._take_dead(key)
            self.compacted_bytes += TOMBSTONE_BYTES + len(key)
        elif revisions_left == 1:
            _, version = key_history.generation(history)
            if version == 1 and self.live.seek(key):
                # A key that was put only once needs no history.
                self.live.replace(self.live.revision(), None)

    def discard_some(self, count: int) -> bool:
        """Free about `count` keys of an index that is no longer used, and return whether the index
        is now empty. Keys are freed in steps, because freeing a million at once would block the
        event loop."""
        self.live.discard_some(count)
        self.dead.discard_some(count)
        self.changes.clear()
        return not (self.live.size or self.dead.size)

    # Looking up one key

    def _seek(self, key: bytes) -> bool:
        """Move the cursor of the `live` tree to `key`, and return whether the key exists now. If a
        large deletion has yet to remove the key, the key is removed first."""
        for deletion in self.deletions:
            deletion.remove(key)
        return self.live.seek(key)

    def is_live(self, key: bytes) -> bool:
        return self._seek(key)

    def revision(self, key: bytes) -> RevisionKey | None:
        """Return the revision of the key's newest put, or None if the key isn't live."""
        return self.live.revision() if self._seek(key) else None

    def mod_revision(self, key: bytes) -> int:
        """Return the key's mod revision, or 0 if the key isn't live."""
        return main_of(self.live.revision()) if self._seek(key) else 0

    def generation(self, key: bytes) -> tuple[int, int]:
        """Return the key's create revision and version, or (0, 0) if the key doesn't exist."""
        return key_history.generation(self._history_at_cursor()) if self._seek(key) else (0, 0)

    def find(self, key: bytes, bound: bytes) -> RevisionKey | None:
        """Return the revision key of the last put of `key` before `bound`, or None if the key
        didn't exist then."""
        if self._seek(key):
            newest = self.live.revision()
            return newest if newest < bound else _find(self.live.history(), bound)
        return _find(self.dead.history(), bound) if self.dead.seek(key) else None

    # Looking up several keys

    def count(self, key: bytes, end: bytes | None) -> int:
        """Return the number of existing keys in [key, end)."""
        return self.live.count(key, end) - self.pending_count(key, end)

    def pending_count(self, key: bytes, end: bytes | None) -> int:
        """Return how many keys in [key, end) are deleted, but are still in the `live` tree."""
        return sum([deletion.pending_count(key, end) for deletion in self.deletions])

    def keys(self, key: bytes, end: bytes | None) -> list[bytes]:
        """Return the existing keys in [key, end), in ascending order."""
        if not self.pending_count(key, end):
            return self.live.keys(key, end)
        keys: list[bytes] = []
        first: bytes | None = key
        while first is not None and first != end:
            stop = self.live.skip(first, end, self._skipped_keys)
            if self.count(first, stop):
                batch = self.live.keys(first, stop)
                pending = self._pending_keys(first, stop)
                if pending:
                    batch = [live_key for live_key in batch if live_key not in pending]
                keys += batch
            first = stop
        return keys

    def page(self, key: bytes, end: bytes | None, limit: int) -> Page:
        """Return the current revision keys of at most `limit` keys in [key, end), and the key at
        which to continue. The result can be shorter while a large deletion is unfinished, because
        deleted keys count towards `limit`."""
        stop = self.live.skip(key, end, limit)
        next_key = None if stop == end else stop
        if not self.pending_count(key, stop):
            return self.live.revisions(key, stop), next_key
        if not self.count(key, stop):
            return [], next_key
        pending = self._pending_keys(key, stop)
        rows = zip(self.live.keys(key, stop), self.live.revisions(key, stop), strict=True)
        return [revision for current_key, revision in rows if current_key not in pending], next_key

    def newest_puts(
        self, key: bytes, end: bytes | None
    ) -> dict[RevisionKey, tuple[bytes, int, int]]:
        """Describe the newest put of each `live` key in [key, end), as {revision key: (key, create
        revision, version)}."""
        puts = {}
        keys = self.live.keys(key, end)
        histories = self.live.histories(key, end)
        for position, revision in enumerate(self.live.revisions(key, end)):
            history = histories[position]
            if history:
                create_revision, version = key_history.generation(history)
            else:
                create_revision = main_of(revision)
                version = 1
            puts[revision] = keys[position], create_revision, version
        return puts

    def page_at(self, key: bytes, end: bytes | None, limit: int, bound: bytes) -> Page:
        """Return the revision keys that the keys in [key, end) had just before the revision key
        `bound`, and the key at which to continue. At most `limit` existing and `limit` deleted keys
        are examined."""
        stop = self._batch_end(key, end, limit)
        next_key = None if stop == end else stop
        live = self.live.revisions(key, stop)
        dead = self.dead.revisions(key, stop)
        pending = self._pending_keys(key, stop, bound)
        if not pending and max(live + dead, default=b"") < bound:  # no key has changed since
            return live, next_key
        rows: list[tuple[bytes, RevisionKey]] = []
        for tree, revisions in ((self.live, live), (self.dead, dead)):
            histories = tree.histories(key, stop)
            for position, current_key in enumerate(tree.keys(key, stop)):
                if revisions[position] >= bound:
                    earlier_put = _find(histories[position], bound)
                    if earlier_put:
                        rows.append((current_key, earlier_put))
                elif tree is self.live and not (pending and current_key in pending):
                    rows.append((current_key, revisions[position]))
        rows.sort()
        return [revision for _, revision in rows], next_key

    def _pending_keys(
        self, key: bytes, end: bytes | None, before: bytes | None = None
    ) -> set[bytes]:
        """Return the keys in [key, end) that a `LongDelete` has yet to remove from the index. With
        `before`, only deletions below that revision key count."""
        pending_keys: set[bytes] = set()
        for deletion in self.deletions:
            if before is None or revision_key(deletion.main, deletion.sub) < before:
                pending_keys.update(deletion.pending(key, end))
        return pending_keys

    def _batch_end(self, key: bytes, end: bytes | None, count: int) -> bytes | None:
        """Return a range end that shortens [key, end) to at most `count` existing keys and at most
        `count` deleted keys."""
        return self.dead.skip(key, self.live.skip(key, end, count), count)

    # Counting at a recent revision

    def count_at(self, revision: int, key: bytes, end: bytes | None) -> int | None:
        """Return the number of keys that existed in [key, end) at `revision`. Return None if the
        index no longer remembers all key creations and deletions since that revision."""
        if revision < self.changes_floor:
            return None
        if end == key + b"\0":  # one key needs no scan of the changes
            put = self.find(key, revision_key(revision + 1, 0))
            return 0 if put is None else 1
        count = self.count(key, end)
        # Start with the current count, and undo the later creations and deletions.
        first_later = bisect_left(self.changes, (revision + 1,))
        for _, changed_key, count_change in self.changes[first_later:]:
            if key <= changed_key and (end is None or changed_key < end):
                count -= count_change
        for main, keys in self._recent_long_deletes:
            if main > revision:
                first = bisect_left(keys, key)
                last = len(keys) if end is None else bisect_left(keys, end, first)
                count += last - first
        return count

    def _note_change(self, main: int, key: bytes, count_change: int) -> None:
        changes = self.changes
        changes.append((main, key, count_change))
        if len(changes) >= self._changes_max:
            middle_revision, _key, _count_change = changes[len(changes) // 2]
            self.forget_changes(middle_revision)

    def forget_changes(self, revision: int) -> None:
        """Forget which keys were created and deleted up to `revision`. `count_at` then returns None
        for earlier revisions."""
        self.changes_floor = max(self.changes_floor, revision)
        del self.changes[: bisect_left(self.changes, (revision + 1,))]
        self._recent_long_deletes = [
            (main, keys) for main, keys in self._recent_long_deletes if main > revision
        ]


def _find(history: KeyHistory | None, bound: bytes) -> RevisionKey | None:
    return None if history is None else key_history.find(history, bound)
