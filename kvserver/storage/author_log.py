"""Records who wrote each revision, and when, for `kvctl blame`.

An *author* is a client's address, its user name and the type of its request. Only the member that
received a write knows the address, and this log is not replicated. So `kvctl blame` queries all
members.

    member/authors/<first revision>.log   16 bytes per record: revision, time, author number
    member/authors/<first revision>.json  one author per line; the first has number 0

Within a file, revisions only grow, so lookups use binary search. The log is written once a second
without a sync, so a crash loses the last second. A snapshot from the leader leaves a gap, too. The
oldest file is deleted when the log is too large or too old.

A record has the time at which this member applied the revision. If the member has just proposed the
write, this is also about the time of the write. Otherwise, the member may be catching up with old
entries. The record is then marked as *late*, and its time isn't shown.

Used only on the event loop; `find` may run in another thread."""

from __future__ import annotations

import json
import os
import re
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final, NamedTuple

from kvserver.platform.clock import Clock, SystemClock
from kvserver.platform.json_object import parse_texts

ENTRY_BYTES: Final = 16
FULL_FILES_MAX: Final = 8
"""The number of full log files that fit the size limit. The oldest file is deleted as a whole."""
FILES_MAX: Final = 256
"""The maximum number of log files. The member begins a new file after each restart."""
CACHED_AUTHORS_MAX: Final = 10_000
"""The cache of authors is emptied at this size. An author may then appear twice in a file."""
AUTHOR_BITS: Final = 32
LATE: Final = 1 << (AUTHOR_BITS - 1)
"""A flag in an author record: this member may have applied the write long after the client sent it,
so the record's time is unreliable."""
AUTHOR_MASK: Final = LATE - 1
LATE_SECONDS: Final = 1.0
"""A write that is applied this long after its proposal is marked as late, because other members may
have applied it much earlier."""
FILE_NAME: Final = re.compile(r"([0-9]{20})\.log")


class Author(NamedTuple):
    """The author of a revision. `seconds` is Unix time, or 0 if the record is late. `address` and
    `user` are empty if they aren't known."""

    revision: int
    seconds: int
    address: str
    user: str
    request: str


class KnownAuthor:
    """The cached author of a client connection's writes. It is reused until the next flush, while
    the user and the request type (`kind`) stay the same.

    `batch` is the value of `AuthorLog._batch` when the author was cached. `entry` is the second
    half of a record: the Unix time in the upper 32 bits, and the author number below."""

    __slots__ = ("batch", "entry", "kind", "user")

    def __init__(self, batch: object, kind: int, user: str, entry: int) -> None:
        self.batch = batch
        self.kind = kind
        self.user = user
        self.entry = entry


class AuthorLog:
    """Buffers author records, writes them to the log files, and finds them by revision."""

    def __init__(
        self,
        directory: str = "",
        bytes_max: int = 0,
        seconds_max: float = 0.0,
        clock: Clock | None = None,
        call_later: Callable[[float, Callable[[], None]], Any] | None = None,
        requests: Mapping[Any, str] | None = None,
        cached_authors_max: int = CACHED_AUTHORS_MAX,
    ) -> None:
        """Open the log. With `bytes_max` 0, nothing is recorded. `seconds_max` is the retention
        time (0: no limit). `requests` maps request types to their names. `call_later` schedules the
        flushes."""
        self.is_enabled = bytes_max > 0
        self._directory = directory
        self._file_bytes_max = max(bytes_max // FULL_FILES_MAX, ENTRY_BYTES)
        self._seconds_max = seconds_max
        self._clock: Clock = clock or SystemClock()
        self._call_later = call_later
        self._requests = requests or {}
        self._entries: list[int] = []
        """The buffered author records: a time and an index into the list of authors, for each
        revision."""
        self._seconds = 0
        """The Unix time of the revisions in `_entries`."""
        self._batch_end = 0.0
        """The monotonic time at which the second `_seconds` ends."""
        self._batch = object()
        """A marker that each flush replaces, which invalidates every cached `KnownAuthor`."""
        self._known_without_connection: KnownAuthor | None = None
        self._author_numbers: dict[tuple[str, str, str], int] = {}
        self._cached_authors_max = cached_authors_max
        self._next_number = 0
        self._new_authors: list[tuple[str, str, str]] = []
        self._first_revisions: set[int] = set()
        """The first revision of each log file."""
        self._last_revision = 0
        self._current_file_bytes = 0
        if self.is_enabled:
            self._open()

    def _path(self, first_revision: int, extension: str) -> str:
        return os.path.join(self._directory, f"{first_revision:020}.{extension}")

    def _open(self) -> None:
        os.makedirs(self._directory, mode=0o700, exist_ok=True)
        names = [FILE_NAME.fullmatch(name) for name in os.listdir(self._directory)]
        self._first_revisions = {int(name[1]) for name in names if name}
        if self._first_revisions:
            revisions = self._read(max(self._first_revisions))[::2]
            self._last_revision = revisions[-1] if revisions else 0
        # Start a new file with the next entry: the author numbers of the last file aren't loaded.
        self._current_file_bytes = self._file_bytes_max

    # Writing

    def record(
        self, revision: int, remote: Any, user: str, kind: int, now: float, is_late: bool = False
    ) -> None:
        """Record who wrote a revision. `remote` is the client's connection, or None if unknown.
        `kind` is the request type, and `now` the monotonic time. `is_late` means that the client
        may have sent the write much earlier. A revision that is applied again after a crash keeps
        its first record."""
        if not self._entries or revision != self._last_revision + 1 or now >= self._batch_end:
            if revision <= self._last_revision:
                if is_late:
                    return
                # A new write reuses a revision only after a restore, so all records are outdated.
                self._delete_all()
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
        ):
            known = self._cache_author(remote, user, kind)
        self._entries.append(known.entry | LATE if is_late else known.entry)

    def _begin_batch(self, now: float) -> None:
        """Flush the buffered records, and schedule the next flush for the end of this second."""
        self.flush()
        assert self._call_later is not None
        wall = self._clock.wall()
        self._seconds = int(wall)
        self._batch_end = now + self._seconds + 1 - wall
        self._call_later(self._batch_end - now, self.flush)

    def _cache_author(self, remote: Any, user: str, kind: int) -> KnownAuthor:
        author = ("" if remote is None else remote.address, user, self._requests[kind])
        number = self._author_numbers.get(author)
        if number is None:
            number = self._author_numbers[author] = self._next_number
            self._next_number += 1
            self._new_authors.append(author)
        entry = self._seconds << AUTHOR_BITS | number
        known = KnownAuthor(self._batch, kind, user, entry)
        if remote is None:
            self._known_without_connection = known
        else:
            remote.author = known
        return known

    def flush(self) -> None:
        """Write the buffered author records. A disk error only loses these records."""
        authors = self._entries
        self._entries = []
        if not authors:
            return
        self._batch = object()
        entries = array("q", bytes(ENTRY_BYTES * len(authors)))
        entries[::2] = array(
            "q", range(self._last_revision - len(authors) + 1, self._last_revision + 1)
        )
        entries[1::2] = array("q", authors)
        if self._current_file_bytes >= self._file_bytes_max:
            self._begin_file(entries)
        if len(self._author_numbers) >= self._cached_authors_max:
            self._author_numbers = {}
        first_revision = max(self._first_revisions)
        names = "".join(json.dumps(author) + "\n" for author in self._new_authors)
        self._new_authors = []
        try:
            _append(self._path(first_revision, "json"), names.encode())
            _append(self._path(first_revision, "log"), entries.tobytes())
        except OSError:
            self._current_file_bytes = self._file_bytes_max
            return
        self._current_file_bytes += len(entries) * entries.itemsize + len(names)

    def _begin_file(self, entries: array[int]) -> None:
        """Start a new log file, and delete the oldest files if necessary. The records in `entries`
        are changed to refer to the new file's own list of authors."""
        authors_by_number = {number: author for author, number in self._author_numbers.items()}
        used_numbers = sorted({number & AUTHOR_MASK for number in entries[1::2]})
        renumbered = {number: position for position, number in enumerate(used_numbers)}
        for position in range(1, len(entries), 2):
            time_and_flag = entries[position] & ~AUTHOR_MASK
            entries[position] = time_and_flag | renumbered[entries[position] & AUTHOR_MASK]
        self._new_authors = [authors_by_number[number] for number in used_numbers]
        self._author_numbers = {
            author: position for position, author in enumerate(self._new_authors)
        }
        self._next_number = len(used_numbers)
        self._first_revisions.add(entries[0])
        self._current_file_bytes = 0
        # Leave room for the new file to become full. The size limit never deletes the new file (age
        # 0) or the previous file (age 1).
        bytes_left = (FULL_FILES_MAX - 1) * self._file_bytes_max
        for age, first_revision in enumerate(sorted(self._first_revisions, reverse=True)):
            bytes_left -= self._file_bytes(first_revision)
            if (age > 1 and bytes_left < 0) or age >= FILES_MAX:
                self._delete(first_revision)
        while self._is_oldest_file_expired():
            self._delete(min(self._first_revisions))

    def _file_bytes(self, first_revision: int) -> int:
        try:
            return sum(
                [
                    os.path.getsize(self._path(first_revision, extension))
                    for extension in ("log", "json")
                ]
            )
        except OSError:
            return 0

    def _delete_all(self) -> None:
        self.flush()
        for first_revision in list(self._first_revisions):
            self._delete(first_revision)
        self._current_file_bytes = self._file_bytes_max

    def _delete(self, first_revision: int) -> None:
        for extension in ("log", "json"):
            try:
                os.unlink(self._path(first_revision, extension))
            except OSError:
                continue
        self._first_revisions.remove(first_revision)

    def _is_oldest_file_expired(self) -> bool:
        """Whether all records in the oldest log file are older than the retention time."""
        if not self._seconds_max or len(self._first_revisions) < 2:
            return False
        try:
            written = os.path.getmtime(self._path(min(self._first_revisions), "log"))
        except OSError:
            return True
        return written < self._clock.wall() - self._seconds_max

    # Reading

    def find(self, revisions: Iterable[int]) -> list[Author]:
        """Return the recorded authors of `revisions`, sorted by revision. Buffered records aren't
        searched, so call `flush` first."""
        by_file: dict[int, list[int]] = {}
        first_revisions = sorted(self._first_revisions)
        for revision in sorted(set(revisions)):
            position = bisect_right(first_revisions, revision) - 1
            if position >= 0:
                by_file.setdefault(first_revisions[position], []).append(revision)
        authors: list[Author] = []
        for first_revision, revisions_in_file in by_file.items():
            authors += self._find_in(first_revision, revisions_in_file)
        return authors

    def _find_in(self, first_revision: int, revisions: list[int]) -> list[Author]:
        entries = self._read(first_revision)
        recorded_revisions = entries[::2]
        try:
            with open(self._path(first_revision, "json"), encoding="utf-8") as file:
                authors = [_parse_author(line) for line in file]
        except (OSError, ValueError):
            return []
        result = []
        for revision in revisions:
            position = bisect_left(recorded_revisions, revision)
            if position < len(recorded_revisions) and recorded_revisions[position] == revision:
                entry = entries[2 * position + 1]
                if entry & AUTHOR_MASK < len(authors):
                    address, user, request = authors[entry & AUTHOR_MASK]
                    seconds = 0 if entry & LATE else entry >> AUTHOR_BITS
                    result.append(Author(revision, seconds, address, user, request))
        return result

    def _read(self, first_revision: int) -> array[int]:
        """Return the numbers in a log file. Each even position has a revision, and the next
        position has its time and author."""
        entries = array("q")
        try:
            with open(self._path(first_revision, "log"), "rb") as file:
                data = file.read()
        except OSError:
            return entries
        entries.frombytes(data[: len(data) - len(data) % ENTRY_BYTES])
        return entries


def _parse_author(line: str) -> tuple[str, str, str]:
    """Parse a line of an authors file into (address, user, request). Raises ValueError if the line
    is malformed."""
    address, user, request = parse_texts(line)
    return address, user, request


def _append(path: str, data: bytes) -> None:
    descriptor = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        os.write(descriptor, data)
    finally:
        os.close(descriptor)


DISABLED: Final = AuthorLog()
