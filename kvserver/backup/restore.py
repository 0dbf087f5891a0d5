"""Rebuilds a cluster's earlier state from its backup, as a snapshot file or as a list of keys.

The state is given as a `Moment`, which names a stored snapshot and the changes after it:

1. The snapshot is downloaded to an unnamed temporary file (`storage/temporary.py`).
2. The changes are converted to the records that the cluster had stored. A record's *position* is
   its key in etcd's database: the encoded revision.
3. The cluster's compaction is repeated, so that size and HashKV equal the cluster's.

If the backup lacks information, the restore makes the safe choice and adds a *note* for the user.
For example, a key whose TTL is unknown is kept, and a user whose roles are unknown gets no access.

The functions raise `BackupError` if the backup can't be read or is damaged, and `OSError` if the
output file can't be written.
"""

from __future__ import annotations

import hashlib
import logging
import os
from bisect import bisect_left, bisect_right
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial, reduce
from itertools import groupby, pairwise
from typing import BinaryIO

from google.protobuf.message import DecodeError
from google_crc32c import extend as extend_crc

from kvserver.admin.locks import lock_name
from kvserver.backup import format
from kvserver.backup.catalog import Moment
from kvserver.backup.errors import Damaged
from kvserver.backup.format import ChangesFile, UsersFile, time_text
from kvserver.backup.target import temporary_file, temporary_space
from kvserver.backup.threads import read_ahead
from kvserver.backup.users import NO_USERS, AuthVersion, Users, users_in
from kvserver.client.key_ranges import KeyRange
from kvserver.proto import kv_pb2, lease_pb2, rpc_pb2
from kvserver.storage.backend import tables
from kvserver.storage.backend.api import Pair
from kvserver.storage.bbolt.digest import SnapshotFile
from kvserver.storage.bbolt.format import ImageError
from kvserver.storage.bbolt.reader import Image
from kvserver.storage.bbolt.restore import NEW_LOG_BYTES
from kvserver.storage.bbolt.writer import ImageWriter
from kvserver.storage.key_table import KeyTable, key_table
from kvserver.storage.mvcc.hash_scan import SEED
from kvserver.storage.mvcc.revision import (
    bound_after,
    is_tombstone,
    main_of,
    revision_key,
    tombstone_key,
)
from kvserver.storage.temporary import NoRoom, Room, temporary_room

UNKNOWN_TTL_SECONDS = 365 * 86400
UNKNOWN_LOCK_TTL_SECONDS = 60
"""The TTL for a lock's lease if none was recorded; etcd's sessions have the same default. It is
short, because a lock that outlives its holder blocks all other clients."""
LISTED_NAMES_MAX = 10

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Restored:
    """The result of a restore."""

    keys: int
    size_bytes: int
    notes: Sequence[str]
    """A sentence for each way in which the restored state may differ from the original."""


def write_snapshot(moment: Moment, file: BinaryIO, *, drops_history: bool = False) -> Restored:
    """Write the state of a moment in etcd's snapshot format. With `drops_history`, the snapshot is
    compacted to the moment's revision.

    `file` must be empty, and open for reading and writing. After an error its content is
    useless."""
    writer = ImageWriter()
    with open_state(moment) as state:
        file.writelines(_pages(state, writer, drops_history=drops_history))
        return _finish(state, writer, file)


def _pages(state: State, writer: ImageWriter, *, drops_history: bool) -> Iterator[bytes]:
    for name, slices in state.tables(drops_history=drops_history):
        writer.begin(name)
        for pairs in slices:
            writer.add(pairs)
            yield writer.take()
        writer.end()


def _finish(state: State, writer: ImageWriter, file: BinaryIO) -> Restored:
    """Complete a snapshot file with its meta pages and its digest."""
    meta_pages = writer.finish()
    file.write(writer.take())
    file.seek(0)
    file.write(meta_pages)
    file.seek(0)
    digest = hashlib.sha256()
    while data := file.read(1 << 20):
        digest.update(data)
    file.write(digest.digest())
    file.flush()
    return Restored(state.lease_of.count(), file.tell(), state.notes)


@contextmanager
def snapshot_file(moment: Moment, *, drops_history: bool = False) -> Iterator[tuple[str, Restored]]:
    """Write a snapshot of a moment to a temporary file, and yield its path and the result of the
    restore. The path works only in this process. The file disappears even if the process is
    killed.

    Raises `NoRoom` before the disk is full. The error's size includes a data directory, because the
    callers restore the snapshot."""
    room = temporary_room()
    download_bytes = moment.snapshot.size_bytes
    if not room.fits(download_bytes):
        raise room.shortage(2 * download_bytes + NEW_LOG_BYTES)
    writer = ImageWriter()
    with temporary_file() as file:
        with open_state(moment) as state:
            pages = _pages(state, writer, drops_history=drops_history)
            size_bytes = 0
            for data in pages:
                size_bytes += len(data)
                try:
                    file.write(data)
                except NoRoom:
                    # Only reading all changes shows the result's size. That is slow, so free the
                    # disk first.
                    os.ftruncate(file.fileno(), 0)
                    size_bytes += sum(map(len, pages))
                    later_bytes = size_bytes + NEW_LOG_BYTES - download_bytes
                    raise room.shortage(size_bytes + max(later_bytes, 0)) from None
            restored = _finish(state, writer, file)
        file.seek(0)
        yield f"/dev/fd/{file.fileno()}", restored


def read_keys(moment: Moment, keys: KeyRange) -> list[kv_pb2.KeyValue]:
    """Return the keys of a range as they were at a moment, sorted. They are held in memory."""
    current: dict[bytes, kv_pb2.KeyValue] = {}
    for position, kv in read_records(moment):
        if is_tombstone(position):
            current.pop(kv.key, None)
        elif kv.key and kv.key in keys:
            current[kv.key] = kv
    return [current[key] for key in sorted(current)]


def iterate_keys(moment: Moment, keys: KeyRange) -> Iterator[kv_pb2.KeyValue]:
    """Yield the keys of a range as they were at a moment, in the order of their last changes.
    Unlike `read_keys`, this needs little memory, but it reads the backup twice."""
    with temporary_space(), open_state(moment) as state:
        state.log_new_notes(moment)
        for pairs in state.compacted(moment.revision, moment.revision):
            for position, record in pairs:
                kv = kv_pb2.KeyValue.FromString(record)
                if kv.key and kv.key in keys and not is_tombstone(position):
                    yield kv


def read_versions(moment: Moment, keys: Collection[bytes]) -> dict[bytes, kv_pb2.KeyValue]:
    """Return those of `keys` that exist at a moment within the history of its snapshot. This reads
    the snapshot backwards, and only until it has found them."""
    unseen = set(keys)
    versions = {}
    end = bound_after(moment.revision)
    with open_state(moment) as state:
        buckets = {bucket.name: bucket for bucket in state.image.buckets()}
        for position, record in buckets[tables.KEY.encode()].descending():
            if position < end and (kv := kv_pb2.KeyValue.FromString(record)).key in unseen:
                unseen.remove(kv.key)
                if not is_tombstone(position):
                    versions[kv.key] = kv
                if not unseen:
                    break
    return versions


def read_records(moment: Moment) -> Iterator[tuple[bytes, kv_pb2.KeyValue]]:
    """Yield (revision key, record) for the whole history of a moment, oldest first."""
    with open_state(moment) as state:
        state.log_new_notes(moment)
        yield from state.history()


def count_keys(moment: Moment) -> int:
    """Return the number of keys at a moment. This reads its snapshot and all its changes."""
    with temporary_space(), key_table() as keys:
        for position, kv in read_records(moment):
            if kv.key:  # --bump-revision leaves a record without a key
                keys.set(kv.key, None if is_tombstone(position) else 1)
        return keys.count()


def hash_kv(moment: Moment, compact_revision: int) -> int:
    """Return the hash that HashKV would report for `moment` in a cluster that is compacted to
    `compact_revision`. The moment must have at least one key."""
    value: int = SEED
    with temporary_space(), open_state(moment) as state:
        for pairs in state.compacted(compact_revision, moment.revision):
            for position, record in pairs:
                if main_of(position) > compact_revision or not is_tombstone(position):
                    value = extend_crc(value, position + record)
    return value


@contextmanager
def open_state(moment: Moment) -> Iterator[State]:
    """Download the snapshot of a moment, and yield its state. If the snapshot is damaged, try the
    older snapshots. Raises `Damaged` if none is usable, `NoRoom`, or `TargetError`."""
    room = temporary_room()
    while True:
        with temporary_file() as file, key_table() as lease_of:
            try:
                image = _download(moment, file)
            except Damaged as damage:
                moment = moment.from_older_snapshot(damage)
                continue
            try:
                yield State(moment, image, lease_of, room)
            except (ImageError, DecodeError) as error:
                raise _damaged(moment, str(error)) from None
            return


def _download(moment: Moment, file: BinaryIO) -> Image:
    temporary_room().require(moment.snapshot.size_bytes)
    moment.target.read(moment.snapshot.name, file)
    file.flush()
    try:
        opened = SnapshotFile("", file.fileno())
        opened.verify_digest()
    except ImageError:
        raise _damaged(moment, "its checksum is wrong") from None
    file.seek(-format.DIGEST_BYTES, os.SEEK_END)
    if not file.read().hex().startswith(moment.snapshot.digest):
        raise _damaged(moment, "it was replaced by another snapshot")
    return opened.image


def _damaged(moment: Moment, reason: str) -> Damaged:
    text = f"{moment.snapshot.name} in {moment.target.url} is damaged: {reason}"
    return Damaged(text, moment.snapshot.revision)


class State:
    """The tables of a snapshot, moved forwards or backwards to a moment."""

    def __init__(self, moment: Moment, image: Image, lease_of: KeyTable[int], room: Room) -> None:
        self.notes = list(moment.notes)
        self.lease_of = lease_of
        """The lease of each key that exists, or 0."""
        self.moment = moment
        self.image = image
        self._room = room
        self._ttls: dict[int, set[int]] = {}
        """The TTLs in seconds that were recorded for each lease ID."""

    def log_new_notes(self, requested: Moment) -> None:
        """Log the notes that the caller doesn't know, because `requested` lacks them."""
        for note in self.notes:
            if note not in requested.notes:
                log.warning("%s", note)

    def tables(self, *, drops_history: bool) -> Iterator[tuple[bytes, Iterable[list[Pair]]]]:
        """Yield the buckets in the order of their names, so the keys come before the leases."""
        moment = self.moment
        users = self._users()
        compacted = moment.revision if drops_history else moment.compact_revision()
        for name, slices in self.image.tables():
            table = name.decode(errors="replace")
            if table == tables.KEY:
                yield name, map(self._note_keys, self.compacted(compacted, compacted))
                continue
            rows = {key: value for pairs in slices for key, value in pairs}
            if table == tables.ALARM:
                rows = self._without_alarms(rows)
            elif table == tables.LEASE:
                rows = self._leases(rows)
            elif table == tables.META and compacted > 0:
                marks = (tables.SCHEDULED_COMPACT_REVISION, tables.FINISHED_COMPACT_REVISION)
                rows |= dict.fromkeys(marks, revision_key(compacted, 0))
            yield name, [sorted(users.tables.get(table, rows).items())]

    # Keys

    def history(self) -> Iterator[tuple[bytes, kv_pb2.KeyValue]]:
        for pairs in self.records(self.moment.changes, self.moment.revision):
            for position, record in pairs:
                yield position, kv_pb2.KeyValue.FromString(record)

    def records(self, files: Sequence[ChangesFile], last: int) -> Iterator[list[Pair]]:
        """Yield the records of the snapshot and of `files`, up to the revision `last`.

        Callers fill temporary tables with the keys, so this raises `NoRoom` when the disk has only
        its reserve left."""
        end = bound_after(last)
        for pairs in dict(self.image.tables()).get(tables.KEY.encode(), ()):
            self._room.check()
            yield [(position, record) for position, record in pairs if position < end]
        reached = self.moment.snapshot.revision
        for file, changes in zip(files, self._changes(files), strict=True):
            self._room.check()
            for lease, ttl in changes.ttl_seconds.items():
                self._ttls.setdefault(lease, set()).add(ttl)
            yield list(records_of(changes.events, reached + 1, last))
            reached = file.last

    def _changes(self, files: Sequence[ChangesFile]) -> Iterator[format.Changes]:
        """Yield the content of `files` in order. They are unpacked one at a time, because a small
        file can hold megabytes of compressed values."""
        download = partial(self.moment.period.download_changes, self.moment.snapshot)
        return map(format.unpack_changes, read_ahead(download, files, lambda one: one.size_bytes))

    def compacted(self, revision: int, superseded_by: int) -> Iterator[list[Pair]]:
        """Yield the records that a compaction to `revision` keeps (spec/kv.md Z3):

        - All records after `revision`.
        - Each key's newest record up to `revision`, unless it is a deletion before `revision`.

        A record of the second kind is omitted if its key changed again at or before the revision
        `superseded_by`. For an ordinary compaction, pass `revision` for both parameters. `hash_kv`
        passes the revision that it hashes as `superseded_by`."""
        files = self.moment.changes
        if revision <= 0:
            yield from self.records(files, self.moment.revision)
            return
        with key_table() as newest:
            for pairs in self.records(
                [file for file in files if file.first <= superseded_by], superseded_by
            ):
                for position, record in pairs:
                    is_gone = is_tombstone(position) and main_of(position) < revision
                    key = kv_pb2.KeyValue.FromString(record).key
                    newest.set(key, None if is_gone else position)
            # Read the records a second time, but skip the files in which no record is kept.
            files = tuple(
                file
                for file in files
                if file.last > revision
                or any(newest.values_between(revision_key(file.first, 0), bound_after(file.last)))
            )
            end = bound_after(revision)
            for pairs in filter(None, self.records(files, self.moment.revision)):
                first_position, _ = pairs[0]
                last_position, _ = pairs[-1]
                kept = set(newest.values_between(first_position, last_position))
                yield [
                    (position, record)
                    for position, record in pairs
                    if position >= end or position in kept
                ]

    def _note_keys(self, pairs: list[Pair]) -> list[Pair]:
        """Update `lease_of` from these records, and return them unchanged."""
        for position, record in pairs:
            kv = kv_pb2.KeyValue.FromString(record)
            if kv.key:  # --bump-revision leaves a record without a key
                self.lease_of.set(kv.key, None if is_tombstone(position) else kv.lease)
        return pairs

    # The other tables

    def _leases(self, stored: dict[bytes, bytes]) -> dict[bytes, bytes]:
        """Return the rows of the lease table: the snapshot's leases, plus every lease that a
        restored key uses. A key whose lease is missing would never expire.

        Each lease starts with its full TTL, because the backup doesn't record renewals."""
        leases = {
            record.ID: record.TTL for record in map(lease_pb2.Lease.FromString, stored.values())
        }
        used = {lease for _, lease in self.lease_of.items() if lease}
        sessions = {lease for key, lease in self.lease_of.items() if lock_name(key, lease)}
        unknown = []
        locks = []
        reused = []
        for lease in sorted(used):
            ttls = {*self._ttls.get(lease, ()), leases.get(lease, 0)} - {0}
            if ttls:
                leases[lease] = max(ttls)
                if len(ttls) > 1:
                    reused.append(lease)
            elif lease in sessions:
                leases[lease] = UNKNOWN_LOCK_TTL_SECONDS
                locks.append(lease)
            else:
                leases[lease] = UNKNOWN_TTL_SECONDS
                unknown.append(lease)
        self._note_leases(unknown, "have an unknown TTL, and last a year unless you revoke them")
        self._note_leases(locks, "have an unknown TTL, and last a minute unless they are renewed")
        self._note_leases(reused, "were granted with several TTLs, and get the longest")
        return {
            lease.to_bytes(8, signed=True): lease_pb2.Lease(ID=lease, TTL=ttl).SerializeToString()
            for lease, ttl in leases.items()
        }

    def _note_leases(self, leases: list[int], text: str) -> None:
        if leases:
            key_of = {lease: key for key, lease in self.lease_of.items()}
            names = [f"{lease:x} of {repr(key_of[lease])[1:]}" for lease in leases]
            self.notes.append(f"These leases {text}: {_abbreviated_list(names)}.")

    def _without_alarms(self, rows: dict[bytes, bytes]) -> dict[bytes, bytes]:
        """Drop all alarms, with a note. They belong to the old members."""
        for alarm in sorted({rpc_pb2.AlarmMember.FromString(key).alarm for key in rows}):
            name = rpc_pb2.AlarmType.Name(alarm)
            self.notes.append(
                f"The snapshot was taken during a {name} alarm, which isn't restored."
            )
        return {}

    def _users(self) -> Users:
        """Return the users and roles to restore, and add a note if they are uncertain. `users.py`
        describes the rules.

        A *change* records only that the users got a new version. A *copy* contains the users of one
        version. The time of a change is approximate, so several `changes` may fit the moment."""
        moment = self.moment
        stored = users_in(self.image)
        if stored.version <= NO_USERS and _has_no_users_after(moment):
            return stored
        try:
            changes, files = moment.users_files()
            copy_files = copies_around(changes, files)
            copies = [format.read_users(moment.target, file) for file in copy_files]
        except Damaged as error:
            self.notes.append(f"Authentication is on, and users have no roles, because {error}.")
            return self._usable(stored.locked(), AuthVersion(stored.version.revision, True))
        if not changes:
            return stored
        head = moment.period.series[-1].head
        versions = [change.state.version for change in changes]
        if max(versions) > NO_USERS and head.sampled_revision < moment.revision <= head.revision:
            self.notes.append(f"Users and roles were last checked at {time_text(head.time)}.")
        version = AuthVersion(
            max(versions).revision, any(candidate.is_enabled for candidate in versions)
        )
        # If the backup has no copy that is old enough, use the snapshot's users as that copy.
        if not copy_files or copy_files[0].state > changes[0].state:
            copies.insert(0, stored)
        if not copy_files or copy_files[-1].state < changes[-1].state:
            self.notes.append(
                "Users have lost their passwords and roles, because the backup has no snapshot "
                "after their last change. Users, and the permissions of roles, "
                f"may be out of date: check them.{self._describe_last_known_users(files)}"
            )
            return self._usable(copies[-1].locked(), version)
        if all(copy == copies[0] for copy in copies) and set(versions) == {copies[0].version}:
            return copies[0]
        self.notes.append(
            "Users or roles have changed at about this time. Access is restored only if the "
            f"snapshots before and after this time both grant it."
            f"{self._describe_last_known_users(files)}"
        )
        return self._usable(reduce(Users.common_with, reversed(copies)), version)

    def _describe_last_known_users(self, files: list[UsersFile]) -> str:
        """Return a sentence that names the last time before the moment at which the users are fully
        known, or an empty string."""
        copied = {file.state for file in files if file.is_copy}
        moment = self.moment
        text = ""
        for change, following in pairwise(file for file in files if not file.is_copy):
            # The last whole second, in Unix time, before the following change can have happened.
            second = (following.since.time_ms - 1) // 1000
            since = max(change.until.time, moment.period.start)
            if change.state in copied and since <= second <= moment.time:
                text = f" The users are fully known for the state of {time_text(second)}."
        return text

    def _usable(self, users: Users, version: AuthVersion) -> Users:
        """Return `users` with `version` and with a root who can sign in. Add notes about missing
        and new passwords."""
        users, password = users.usable(version)
        names = [
            repr(name)[1:]
            for name, user in users.users.items()
            if not (user.password or user.options.no_password)
        ]
        if names:
            self.notes.append(
                f"These users have no password until you set one: {_abbreviated_list(names)}."
            )
        if password:
            self.notes.append(f"The password of root isn't known, and is now {password}")
        return users


def _has_no_users_after(moment: Moment) -> bool:
    """Whether the names of the users files show that the cluster still had never had a user after
    `moment`. The other users files then don't matter."""
    return any(
        file.state.version == NO_USERS and not file.is_copy and file.until >= moment.point
        for series in moment.period.series
        if moment.series and series.name >= moment.series.name
        for file in format.list_users(moment.target, series.name)
    )


def copies_around(changes: list[UsersFile], files: list[UsersFile]) -> list[UsersFile]:
    """Return the `files` that hold a full copy of the users from around the time of `changes`.

    The result begins with the last copy at or before the first change, and ends with the first copy
    at or after the last change. Either of these two copies may be missing."""
    copies = {file.state: file for file in files if file.is_copy}
    states = sorted(copies)
    if not changes:
        return []
    first = max(bisect_right(states, changes[0].state) - 1, 0)
    last = bisect_left(states, changes[-1].state)
    return [copies[state] for state in states[first : last + 1]]


def _abbreviated_list(names: list[str]) -> str:
    more = [f"and {len(names) - LISTED_NAMES_MAX} more"] if len(names) > LISTED_NAMES_MAX else []
    return ", ".join(names[:LISTED_NAMES_MAX] + more)


def records_of(events: Iterable[kv_pb2.Event], first: int, last: int) -> Iterator[Pair]:
    """Convert the events of the revisions `first` to `last` to records (spec/kv.md X1). An event's
    position in its revision is its sub-revision (spec/watch.md V3)."""
    for main, group in groupby(events, key=lambda event: event.kv.mod_revision):
        if not first <= main <= last:
            continue
        for sub, event in enumerate(group):
            if event.type == kv_pb2.Event.DELETE:
                tombstone = kv_pb2.KeyValue(key=event.kv.key)
                yield tombstone_key(main, sub), tombstone.SerializeToString()
            else:
                yield revision_key(main, sub), event.kv.SerializeToString()
