"""Names, lists, creates, repairs and deletes segments, the files of which the WAL consists.

A segment is named `<sequence %016x>-<first index %016x>.wal`, where `sequence` numbers the segments
from 0 (spec/storage.md §2.2). A member locks each segment that it still needs, and only unlocked
segments are deleted."""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Iterable, Sequence
from itertools import pairwise
from typing import NamedTuple

from kvserver.platform.system import BAD_SECTOR
from kvserver.storage.filesystem import (
    LOST_AND_FOUND,
    FileSystem,
    closing_handle,
    write_file,
)
from kvserver.storage.wal.errors import WalFileNotFound, WalLocked

_NAME = re.compile(r"(?P<sequence>[0-9a-f]{16})-(?P<first_index>[0-9a-f]{16})\.wal")
NEXT_NAMES = ("0.tmp", "1.tmp")
"""The two file names that are used in turn for the preallocated next segment."""
DAMAGED_SUFFIX = ".damaged"
"""The suffix of the files that a member has set aside to repair itself."""
SET_ASIDE_SUFFIX = ".set-aside"
"""The suffix of the files of an outdated directory that was refilled. No member deletes them."""
KEPT_SUFFIXES = (".wal.broken", DAMAGED_SUFFIX, SET_ASIDE_SUFFIX)

_BLOCK_BYTES = 1 << 20
_ZEROS = bytes(_BLOCK_BYTES)


class SegmentName(NamedTuple):
    """The parsed name of a segment file. `first_index` is the index of the first entry that may be
    in the file."""

    sequence: int
    first_index: int

    def __str__(self) -> str:
        return f"{self.sequence:016x}-{self.first_index:016x}.wal"


def parse_name(name: str) -> SegmentName | None:
    match = _NAME.fullmatch(name)
    if match is None:
        return None
    return SegmentName(int(match["sequence"], 16), int(match["first_index"], 16))


def list_segments(fs: FileSystem, directory: str) -> tuple[list[SegmentName], list[str]]:
    """Return the segments of a directory in order, and the names of unknown files in it."""
    segments: list[SegmentName] = []
    unknown_names: list[str] = []
    for name in fs.listdir(directory):
        segment = parse_name(name)
        if segment is not None:
            segments.append(segment)
        elif name not in (*NEXT_NAMES, LOST_AND_FOUND) and not name.endswith(KEPT_SUFFIXES):
            unknown_names.append(name)
    segments.sort(key=lambda segment: segment.sequence)
    return segments, unknown_names


def create_segment(fs: FileSystem, path: str, segment_bytes: int) -> int:
    """Create, lock and preallocate a segment, and return its handle. If there isn't enough space,
    delete the file and raise an OSError with its name."""
    handle = fs.create(path)
    try:
        if not fs.lock(handle):
            raise WalLocked(path)
        fs.allocate(handle, segment_bytes)
    except BaseException as error:
        fs.close(handle)
        if isinstance(error, OSError):
            error.filename = path
            with contextlib.suppress(OSError):
                fs.unlink(path)
        raise
    return handle


def has_segments(fs: FileSystem, directory: str) -> bool:
    """Whether a directory contains WAL segments."""
    if not fs.is_dir(directory):
        return False
    segments, _ = list_segments(fs, directory)
    return bool(segments)


def is_locked(fs: FileSystem, directory: str) -> bool:
    """Whether a server has the WAL in `directory` open. False if its last segment is damaged."""
    if not has_segments(fs, directory):
        return False
    segments, _ = list_segments(fs, directory)
    path = os.path.join(directory, str(segments[-1]))
    try:
        with closing_handle(fs, fs.open(path)) as handle:
            return not fs.lock(handle)
    except OSError as error:
        if error.errno not in BAD_SECTOR:
            raise
        return False


def select_from(segments: Sequence[SegmentName], index: int, directory: str) -> list[SegmentName]:
    """Return the segments to read for the entries after `index`: the last segment that may contain
    `index`, and all later ones. Raises `WalFileNotFound` if a segment is missing."""
    start = _last_at_or_below(segments, index)
    if start is None:
        raise WalFileNotFound(
            f"the start of the log is missing: no segment in {directory!r} begins at or below "
            f"index {index}"
        )
    chosen = list(segments[start:])
    for before, after in pairwise(chosen):
        if after.sequence != before.sequence + 1:
            raise WalFileNotFound(f"{directory!r} lacks the segment between {before} and {after}")
    return chosen


def _last_at_or_below(segments: Sequence[SegmentName], index: int) -> int | None:
    for position in range(len(segments) - 1, -1, -1):
        if segments[position].first_index <= index:
            return position
    return None


def releasable(segments: Iterable[SegmentName], index: int) -> int:
    """Return how many of the oldest segments contain only raft entries before `index`. The newest
    segment is never counted."""
    names = list(segments)
    for position, name in enumerate(names):
        if name.first_index >= index:
            return max(position - 1, 0)
    return max(len(names) - 1, 0)


def purge_segments(fs: FileSystem, directory: str, keep: int) -> list[str]:
    """Delete old segments, keeping the `keep` newest (0 keeps all), and return their paths. Stops
    at the first locked segment, which is still needed (spec/storage.md §3)."""
    if keep == 0:
        return []
    segments, _ = list_segments(fs, directory)
    deleted = []
    for name in segments[: max(len(segments) - keep, 0)]:
        path = os.path.join(directory, str(name))
        with closing_handle(fs, fs.open(path)) as handle:
            if not fs.lock(handle):
                break
            fs.unlink(path)
            deleted.append(path)
    if deleted:
        fs.sync_dir(directory)
    return deleted


def repair_tail(fs: FileSystem, path: str, handle: int, good_bytes: int) -> None:
    """Cut off an incomplete last record by truncating the segment to `good_bytes`. Keep a copy of
    the original file as `*.broken` (spec/storage.md §2.5)."""
    write_file(fs, path + ".broken", fs.read_file(path))
    fs.truncate(handle, good_bytes)
    fs.sync(handle)


def clear_tail(
    fs: FileSystem, handle: int, image: bytes, good_bytes: int, segment_bytes: int
) -> None:
    """Zero a segment from `good_bytes`, the end of its last intact record. `image` is the segment's
    current content.

    A crash can lose the first sector of a write but keep later ones. If those bytes stayed, they
    would follow the next appended records, and the next start would try to read them as records
    (spec/storage.md §2.4)."""
    if len(image) >= segment_bytes and is_zero_from(image, good_bytes):
        return
    fs.truncate(handle, good_bytes)
    # Ignore a failed preallocation, e.g. on a full disk. The file then grows with each write.
    with contextlib.suppress(OSError):
        fs.allocate(handle, segment_bytes)
    fs.sync(handle)


def is_zero_from(image: bytes, offset: int) -> bool:
    while offset < len(image):
        rest = min(_BLOCK_BYTES, len(image) - offset)
        if not image.startswith(_ZEROS if rest == _BLOCK_BYTES else bytes(rest), offset):
            return False
        offset += rest
    return True
