"""The files of the author log (author_log.py).

    member/authors/<first revision>.log   16 bytes per record: revision, time, author number
    member/authors/<first revision>.json  one author per line; the first has number 0

A record is two unsigned 64-bit numbers. The second has the Unix time in its upper half, which is
enough until 2106. A time that doesn't fit is stored as 0, for "unknown".

Within a file, revisions only grow, so lookups use binary search. The files are never synced. The
oldest file is deleted when the log is too large or too old."""

from __future__ import annotations

import json
import os
import re
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterable
from typing import Final, NamedTuple

from kvserver.platform.json_object import parse_texts

ENTRY_BYTES: Final = 16
FULL_FILES_MAX: Final = 8
"""The number of full log files that fit the size limit. The oldest file is deleted as a whole."""
FILES_MAX: Final = 256
"""The maximum number of log files. The member begins a new file after each restart."""
CACHED_AUTHORS_MAX: Final = 10_000
"""The cache of authors is emptied at this size. An author may then appear twice in a file."""
AUTHOR_BITS: Final = 32
SECONDS_MAX: Final = (1 << 32) - 1
LATE: Final = 1 << (AUTHOR_BITS - 1)
"""A flag in an author number: this member may have applied the write long after the client sent it,
so the record's time is unreliable."""
AUTHOR_MASK: Final = LATE - 1
FILE_NAME: Final = re.compile(r"([0-9]{20})\.log")


class Author(NamedTuple):
    """The author of a revision. `seconds` is Unix time, or 0 if it isn't known. `address` and
    `user` are empty if they aren't known."""

    revision: int
    seconds: int
    address: str
    user: str
    request: str


class Batch(NamedTuple):
    """The records of consecutive revisions that were applied in the same second."""

    first_revision: int
    seconds: int
    """Unix time."""
    authors: list[tuple[str, str, str]]
    """Each is (address, user, request)."""
    numbers: list[int]
    """For each revision, its position in `authors`, with the flag `LATE` if it is late."""


class AuthorFiles:
    """Writes, deletes and searches the files. Every method may block; used only in the author log's
    thread."""

    def __init__(
        self,
        directory: str,
        bytes_max: int,
        seconds_max: float,
        cached_authors_max: int = CACHED_AUTHORS_MAX,
    ) -> None:
        """`seconds_max` is the retention time (0: no limit)."""
        self._directory = directory
        self._file_bytes_max = max(bytes_max // FULL_FILES_MAX, ENTRY_BYTES)
        self._seconds_max = seconds_max
        self._cached_authors_max = cached_authors_max
        self._first_revisions: set[int] = set()
        """The first revision of each log file."""
        self._current_file = 0
        """The first revision of the file that is being written. With 0, the next batch begins a new
        file."""
        self._current_file_bytes = 0
        self._author_numbers: dict[tuple[str, str, str], int] = {}
        self._next_number = 0

    def open(self) -> int:
        """Return the last recorded revision, or 0. Raises `OSError`."""
        os.makedirs(self._directory, mode=0o700, exist_ok=True)
        names = [FILE_NAME.fullmatch(name) for name in os.listdir(self._directory)]
        self._first_revisions = {int(name[1]) for name in names if name}
        if not self._first_revisions:
            return 0
        newest_file = max(self._first_revisions)
        revisions = self._read(newest_file)[::2]
        return revisions[-1] if revisions else newest_file - 1

    def _path(self, first_revision: int, extension: str) -> str:
        return os.path.join(self._directory, f"{first_revision:020}.{extension}")

    # Writing

    def append(self, batch: Batch) -> None:
        """Store records that are newer than all others. Raises `OSError`; only this batch is lost
        then."""
        try:
            if not self._current_file or self._current_file_bytes >= self._file_bytes_max:
                self._begin_file(batch.first_revision, batch.seconds)
            numbers_in_file, new_authors = self._number(batch.authors)
            self._write("json", new_authors)
            self._write("log", _encode(batch, numbers_in_file))
        except BaseException:
            if self._current_file == batch.first_revision:
                self._delete(self._current_file)  # or empty files would displace the older ones
            self._current_file = 0  # the file may lack some authors, or end in half a record
            raise

    def _number(self, authors: list[tuple[str, str, str]]) -> tuple[list[int], bytes]:
        """Return the numbers of `authors` in the current file, and the lines for the new ones."""
        if len(self._author_numbers) >= self._cached_authors_max:
            self._author_numbers = {}
        lines = []
        for author in authors:
            if author not in self._author_numbers:
                self._author_numbers[author] = self._next_number
                self._next_number += 1
                lines.append(json.dumps(author) + "\n")
        return [self._author_numbers[author] for author in authors], "".join(lines).encode()

    def _write(self, extension: str, data: bytes, mode: str = "ab") -> None:
        with open(self._path(self._current_file, extension), mode, opener=_open_private) as file:
            file.write(data)
        self._current_file_bytes += len(data)

    def _begin_file(self, first_revision: int, now_seconds: int) -> None:
        """Start a new log file, and delete the oldest files if necessary."""
        self._current_file = first_revision
        self._current_file_bytes = 0
        self._author_numbers = {}
        self._next_number = 0
        # After a crash, files with this name may exist, and have other author numbers.
        self._write("log", b"", "wb")
        self._write("json", b"", "wb")
        self._first_revisions.add(first_revision)
        # Leave room for the new file to become full. The size limit never deletes the new file (age
        # 0) or the previous file (age 1).
        bytes_left = (FULL_FILES_MAX - 1) * self._file_bytes_max
        for age, file in enumerate(sorted(self._first_revisions, reverse=True)):
            bytes_left -= self._file_bytes(file)
            if (age > 1 and bytes_left < 0) or age >= FILES_MAX:
                self._delete(file)
        while self._is_oldest_file_expired(now_seconds):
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

    def delete_all(self) -> None:
        for first_revision in list(self._first_revisions):
            self._delete(first_revision)
        self._current_file = 0

    def _delete(self, first_revision: int) -> None:
        for extension in ("log", "json"):
            try:
                os.unlink(self._path(first_revision, extension))
            except OSError:
                continue
        self._first_revisions.discard(first_revision)

    def _is_oldest_file_expired(self, now_seconds: int) -> bool:
        """Whether all records in the oldest log file are older than the retention time."""
        if not self._seconds_max or len(self._first_revisions) < 2:
            return False
        try:
            written = os.path.getmtime(self._path(min(self._first_revisions), "log"))
        except OSError:
            return True
        return written < now_seconds - self._seconds_max

    # Reading

    def find(self, revisions: Iterable[int]) -> list[Author]:
        """Return the recorded authors of `revisions`, sorted by revision."""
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
        records: dict[int, int] = {}
        for revision in revisions:
            position = bisect_left(recorded_revisions, revision)
            if position < len(recorded_revisions) and recorded_revisions[position] == revision:
                records[revision] = entries[2 * position + 1]
        numbers = {entry & AUTHOR_MASK for entry in records.values()}
        authors = self._read_authors(first_revision, numbers)
        result = []
        for revision, entry in records.items():
            if entry & AUTHOR_MASK in authors:
                address, user, request = authors[entry & AUTHOR_MASK]
                seconds = 0 if entry & LATE else entry >> AUTHOR_BITS
                result.append(Author(revision, seconds, address, user, request))
        return result

    def _read_authors(
        self, first_revision: int, numbers: set[int]
    ) -> dict[int, tuple[str, str, str]]:
        """Return the authors with these numbers, or none if the file is damaged. Only their lines
        are parsed, because a file can have a line for each of its records."""
        try:
            with open(self._path(first_revision, "json"), "rb") as file:
                data = file.read()
            # A full disk can leave half a line, which no record refers to.
            lines = data.split(b"\n")[:-1]
            if b"\0" in data or data.count(b'"]') != len(lines):
                # Damage may have joined or split lines, which would give records another author.
                for line in lines:
                    _parse_author(line)
            return {
                number: _parse_author(lines[number]) for number in numbers if number < len(lines)
            }
        except (OSError, ValueError):
            return {}

    def _read(self, first_revision: int) -> array[int]:
        """Return the numbers in a log file. Each even position has a revision, and the next
        position has its time and author."""
        entries = array("Q")
        try:
            with open(self._path(first_revision, "log"), "rb") as file:
                data = file.read()
        except OSError:
            return entries
        entries.frombytes(data[: len(data) - len(data) % ENTRY_BYTES])
        return entries


def _encode(batch: Batch, numbers_in_file: list[int]) -> bytes:
    """Return the records of `batch`. `numbers_in_file` has a number for each of its authors."""
    time = batch.seconds << AUTHOR_BITS if 0 <= batch.seconds <= SECONDS_MAX else 0
    numbers = [numbers_in_file[number & AUTHOR_MASK] | number & LATE for number in batch.numbers]
    entries = array("Q", bytes(ENTRY_BYTES * len(numbers)))
    entries[::2] = array("Q", range(batch.first_revision, batch.first_revision + len(numbers)))
    entries[1::2] = array("Q", [time | number for number in numbers])
    return entries.tobytes()


def _parse_author(line: bytes) -> tuple[str, str, str]:
    """Parse a line of an authors file into (address, user, request). Raises ValueError if the line
    is malformed."""
    address, user, request = parse_texts(line.decode())
    return address, user, request


def _open_private(path: str, flags: int) -> int:
    return os.open(path, flags, 0o600)
