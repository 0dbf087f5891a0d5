"""Names, writes and reads the objects in a backup's directory or bucket (format 1).

The terms are defined in `__init__.py`. A snapshot that was saved alone is a series without a head.
A timeline has the number of its first series, and its object says why it began.

The objects have these names:

    snapshots/<series>-<index>-<time>-<compact revision>-<revision>-<bytes>-<digest>.db
    changes/<series>/<last revision>-<first revision>-<time of the first>-<compact revision>-<bytes>
    index/<series>/<last revision>-<first revision>-<earliest second>-<latest second>
    users/<series>/<index>-<generation>-<auth revision>-<enabled>[-<since>-<until>]
    compactions/<series>/<since>-<compact revision>
    losses/<series>-<end>[-<second when found>-[<object, with + for />]]
    heads/<series>-<start>[-<parent series>-<parent end>]
    timelines/<timeline>
    init/keydeck-backup

A series is named `<number>-<timeline>-<cluster ID>-<random>`. Objects are ordered by numbers and
indexes, never by times. Times are Unix milliseconds; only a snapshot has a readable UTC time.
`since`, `until`, `start`, `end` and `parent end` each have the form `<revision>-<time>`. For a
compaction, a loss and a change of users, the name holds all the information.

`init/keydeck-backup` is the marker of `initialization.py`. Only its name counts. A target that has
a series needs no marker.

Only the process that started a series writes to it. That process stops writing when it finds the
head of a later series, or a snapshot of a later timeline. Any runner may note a loss, and index
the series that it continues. Only heads and the index (`index.py`) are updated in place.

A snapshot is etcd's file, unchanged. That file ends with a SHA-256, whose first bytes are in the
name. Every other object has three parts:

1. `MAGIC`, the format number and a newline.
2. The SHA-256 of the object's name and of part 3.
3. A line of JSON and a body, compressed together with zlib. The body of changes is a
   `WatchResponse` with the events of whole, consecutive revisions.

Objects with other names are not ours, and are neither read nor deleted.
"""

from __future__ import annotations

import hashlib
import io
import json
import math
import re
import secrets
import zlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import asdict, dataclass, fields
from datetime import UTC, datetime, tzinfo
from typing import Any, NamedTuple

from kvserver.backup.errors import Damaged
from kvserver.backup.target import Target
from kvserver.backup.users import AuthVersion, Users
from kvserver.platform.clock import utc
from kvserver.proto import kv_pb2, rpc_pb2

MAGIC = b"keydeck-backup "
FORMAT = b"1"
SNAPSHOTS = "snapshots"
CHANGES = "changes"
INDEX = "index"
USERS = "users"
HEADS = "heads"
COMPACTIONS = "compactions"
LOSSES = "losses"
TIMELINES = "timelines"
INIT = "init"
MARKER = f"{INIT}/keydeck-backup"
UNKNOWN_SURPLUS = 2**63
"""The `surplus_min` of a head that an early release wrote, or that was derived from other files."""
NAME_DIGEST_BYTES = 8
DIGEST_BYTES = hashlib.sha256().digest_size

_SERIES = r"(\d{8}-\d{8}-[0-9a-f]{16}-[0-9a-f]{8})"
_TIME = r"(\d{4}(?:0[1-9]|1[0-2])[0-3]\dT\d{6}Z)"
_TWO_NUMBERS = r"(\d+)-(\d+)"
_SNAPSHOT = re.compile(
    rf"{SNAPSHOTS}/{_SERIES}-(\d+)-{_TIME}-{_TWO_NUMBERS}-(\d+)-([0-9a-f]{{16}})\.db"
)
_CHANGES = re.compile(rf"{CHANGES}/{_SERIES}/(\d{{19}})-(\d{{19}})-{_TWO_NUMBERS}-(\d+)")
_INDEX = re.compile(rf"{INDEX}/{_SERIES}/(\d{{19}})-(\d{{19}})-{_TWO_NUMBERS}")
_USERS = re.compile(
    rf"{USERS}/{_SERIES}/(\d{{8}})-{_TWO_NUMBERS}-([01])(?:-{_TWO_NUMBERS}-{_TWO_NUMBERS})?"
)
_COMPACTION = re.compile(rf"{COMPACTIONS}/{_SERIES}/{_TWO_NUMBERS}-(\d+)")
_LOSS = re.compile(rf"{LOSSES}/{_SERIES}-{_TWO_NUMBERS}(?:-(\d{{1,11}})-([\w+.-]*))?")
_HEAD = re.compile(rf"{HEADS}/{_SERIES}-{_TWO_NUMBERS}(?:-{_SERIES}-{_TWO_NUMBERS})?")

_message_zone: ContextVar[tzinfo] = ContextVar("message_zone", default=UTC)


def new_series(number: int, timeline: int, cluster_id: int) -> str:
    """Return a unique name for a new series."""
    return f"{number:08}-{timeline:08}-{cluster_id:016x}-{secrets.token_hex(4)}"


def number_of(series: str) -> int:
    return int(series.split("-")[0])


def timeline_of(series: str) -> int:
    return int(series.split("-")[1])


def cluster_of(series: str) -> int:
    return int(series.split("-")[2], 16)


def time_text(time: float) -> str:
    """Format a Unix time for a message: in UTC, or in the zone of `times_in`."""
    return f"{utc(time).astimezone(_message_zone.get()):%Y-%m-%d %H:%M:%S %Z}"


@contextmanager
def times_in(zone: tzinfo) -> Iterator[None]:
    """Make the errors and notes that this thread creates during the block use a time zone."""
    token = _message_zone.set(zone)
    try:
        yield
    finally:
        _message_zone.reset(token)


class Point(NamedTuple):
    """A position in a series. Points of one series compare in the order in which they happened."""

    revision: int
    time_ms: int

    @classmethod
    def at(cls, revision: int, time: float) -> Point:
        return cls(revision, math.ceil(time * 1000))

    @property
    def time(self) -> float:
        return self.time_ms / 1000

    def __str__(self) -> str:
        return f"{self.revision}-{self.time_ms}"


BEGINNING = Point(0, 0)


# The marker


def write_marker(target: Target) -> None:
    _write(target, MARKER, _compressed({}))


def has_marker(target: Target) -> bool:
    return any(name == MARKER for name, _ in target.list(INIT))


# Timelines


def timeline_name(timeline: int) -> str:
    return f"{TIMELINES}/{timeline:08}"


def write_reason(target: Target, timeline: int, reason: str) -> None:
    _write(target, timeline_name(timeline), _compressed({"reason": reason}))


def read_reason(target: Target, timeline: int) -> str:
    """Read why a timeline began. The first timeline has no such object. Raises `Damaged` if the
    object is missing or damaged, or `TargetError` if the target is unavailable."""
    header, _ = _read(target, timeline_name(timeline))
    return str(header["reason"])


# Snapshots


@dataclass(frozen=True, slots=True, order=True)
class StoredSnapshot:
    """A stored snapshot. It holds all revisions from `compact_revision` to `revision`."""

    series: str
    index: int
    time: int
    """Unix time in seconds, rounded up."""
    compact_revision: int
    revision: int
    size_bytes: int
    digest: str

    @property
    def name(self) -> str:
        when = f"{self.index}-{utc(self.time):%Y%m%dT%H%M%SZ}"
        what = f"{self.compact_revision}-{self.revision}-{self.size_bytes}-{self.digest}"
        return f"{SNAPSHOTS}/{self.series}-{when}-{what}.db"


def timeline_of_file(path: str) -> int:
    """Return the timeline of a snapshot file, or 0 if it isn't named like a `StoredSnapshot`."""
    parts = _SNAPSHOT.fullmatch("/".join(path.split("/")[-2:]))
    return timeline_of(parts[1]) if parts else 0


def list_snapshots(target: Target, number_min: int = 0) -> dict[StoredSnapshot, bool]:
    """Map each snapshot to whether its stored object has the expected size, oldest first. Series
    with a number below `number_min` are skipped."""
    is_whole = {}
    for name, stored_bytes in target.list(SNAPSHOTS, after=f"{SNAPSHOTS}/{number_min:08}"):
        if parts := _SNAPSHOT.fullmatch(name):
            series, index, text, *numbers, digest = parts.groups()
            try:
                time = int(datetime.fromisoformat(text).timestamp())
            except ValueError:
                continue
            compacted, revision, size = map(int, numbers)
            snapshot = StoredSnapshot(series, int(index), time, compacted, revision, size, digest)
            is_whole[snapshot] = size == stored_bytes
    return dict(sorted(is_whole.items()))


# Heads


@dataclass(frozen=True, slots=True)
class Origin:
    """The beginning of a series. It is stored in the head's name, so it survives a damaged head."""

    series: str
    start: Point
    """The cluster's revision and the time when the series began. The series knows the times of
    later revisions only."""
    parent: str = ""
    parent_end: Point = BEGINNING
    """The end of the parent when this series began. This series has the later changes."""

    @property
    def name(self) -> str:
        link = f"-{self.parent}-{self.parent_end}" if self.parent else ""
        return f"{HEADS}/{self.series}-{self.start}{link}"


@dataclass(frozen=True, slots=True)
class Head:
    """The end of a series. It has all changes up to `revision`."""

    revision: int = 0
    time: float = 0.0
    """All changes of keys and users that the cluster made before this Unix time are stored."""
    sampled_revision: int = 0
    """The cluster's revision at `time`."""
    compact_revision: int = 0
    digest: str = ""
    """The SHA-256 of the events of `revision`, if a watch has sent them."""
    users_files: int = 0
    """The number of `UsersFile`s that the series has stored."""
    surplus_min: int = UNKNOWN_SURPLUS
    """A lower bound of the cluster's Raft index minus its revision, at `time`. This difference
    falls only in a restore, so a lower value later proves a restore."""
    has_snapshot: bool = False
    """Whether the series has ever been restorable from a stored snapshot and the later changes."""
    is_stopped: bool = False
    """Whether the runner has shut down cleanly."""
    unread_revision: int = 0
    """The first revision of the oldest `ChangesFile` that still lacks the TTL of a lease, or 0. The
    next backup process requests the missing TTLs from this revision on."""


def list_origins(target: Target, number_min: int = 0) -> list[Origin]:
    origins = []
    for name, _ in target.list(HEADS, after=f"{HEADS}/{number_min:08}"):
        if parts := _HEAD.fullmatch(name):
            series, revision, time_ms, parent, end_revision, end_time_ms = parts.groups()
            start = Point(int(revision), int(time_ms))
            parent_end = Point(int(end_revision), int(end_time_ms)) if parent else BEGINNING
            origins.append(Origin(series, start, parent or "", parent_end))
    return origins


def write_head(target: Target, origin: Origin, head: Head) -> None:
    _write(target, origin.name, _compressed(asdict(head)))


def read_head(target: Target, origin: Origin) -> Head:
    """Read the head of a series. Raises `Damaged` if the object is missing or damaged, or
    `TargetError` if the target is unavailable."""
    stored, _ = _read(target, origin.name)
    return Head(**{field.name: stored.get(field.name, field.default) for field in fields(Head)})


# Changes


@dataclass(frozen=True, slots=True)
class ChangesFile:
    """A stored object with the changes of the revisions `first` to `last`.

    A watch event has a lease's ID but not its TTL, so the backup requests TTLs separately. If they
    arrive after the object was stored, the object is stored again with them."""

    series: str
    last: int
    first: int
    first_time_ms: int
    compact_revision: int
    """The cluster's compact revision, within a second of the revision `last`."""
    size_bytes: int = 0

    @property
    def name(self) -> str:
        details = f"{self.first_time_ms}-{self.compact_revision}-{self.size_bytes}"
        return f"{CHANGES}/{self.series}/{self.last:019}-{self.first:019}-{details}"


@dataclass(frozen=True, slots=True)
class Changes:
    """The content of a `ChangesFile`."""

    body: bytes
    """An encoded `WatchResponse`."""
    times_ms: Sequence[int]
    """The time of each revision."""
    ttl_seconds: Mapping[int, int]
    """The granted TTL of the events' leases, as far as known."""

    @property
    def events(self) -> Iterable[kv_pb2.Event]:
        return rpc_pb2.WatchResponse.FromString(self.body).events


def list_changes(
    target: Target, series: str, after: int = 0, *, also_damaged: bool = False
) -> Iterator[ChangesFile]:
    """Yield the files of `series` that contain revisions above `after`, oldest first. Files with a
    wrong size are skipped, unless `also_damaged` is set.

    A week can have 300,000 files, so callers should stop as early as they can."""
    folder = f"{CHANGES}/{series}"
    for name, size in target.list(folder, after=f"{folder}/{after + 1:019}"):
        if parts := _CHANGES.fullmatch(name):
            file = ChangesFile(series, *map(int, parts.groups()[1:]))
            if also_damaged or file.size_bytes == size:
                yield file


def write_changes(
    target: Target, series: str, first: int, compact_revision: int, changes: Changes
) -> ChangesFile:
    header = {"times_ms": changes.times_ms, "leases": list(changes.ttl_seconds.items())}
    compressed = _compressed(header, changes.body)
    last = first + len(changes.times_ms) - 1
    size = len(MAGIC + FORMAT) + 1 + DIGEST_BYTES + len(compressed)
    file = ChangesFile(series, last, first, changes.times_ms[0], compact_revision, size)
    _write(target, file.name, compressed)
    return file


def read_changes(target: Target, file: ChangesFile) -> Changes:
    """Read a file of changes. Raises `Damaged` if the object is missing or damaged, or
    `TargetError` if the target is unavailable."""
    return unpack_changes(download_changes(target, file))


def download_changes(target: Target, file: ChangesFile) -> bytes:
    """Like `read_changes`, but return the compressed data for `unpack_changes`."""
    return download(target, file.name, file.last)


def unpack_changes(compressed: bytes) -> Changes:
    header, body = _unpack(compressed)
    return Changes(body, header["times_ms"], dict(header["leases"]))


# The index


class IndexFile(NamedTuple):
    """A stored object of the index. It covers the revisions `first` to `last`, which were written
    from the Unix time `earliest` to `latest`, in seconds."""

    series: str
    last: int
    first: int
    earliest: int
    latest: int

    @property
    def name(self) -> str:
        times = f"{self.earliest}-{self.latest}"
        return f"{INDEX}/{self.series}/{self.last:019}-{self.first:019}-{times}"


def list_index(target: Target, series: str, after: int = 0) -> Iterator[IndexFile]:
    """Yield the objects of `series` that cover revisions above `after`, oldest first."""
    folder = f"{INDEX}/{series}"
    for name, _ in target.list(folder, after=f"{folder}/{after + 1:019}"):
        if parts := _INDEX.fullmatch(name):
            yield IndexFile(series, *map(int, parts.groups()[1:]))


def write_index(target: Target, file: IndexFile, header: Mapping[str, Any], body: bytes) -> None:
    _write(target, file.name, _compressed(header, body))


def download_index(target: Target, file: IndexFile) -> bytes:
    """Return the compressed part of an object. Raises `Damaged` if the object is missing or
    damaged, or `TargetError` if the target is unavailable."""
    return download(target, file.name)


# Compactions


class Compaction(NamedTuple):
    """A compaction to `revision`. `since` is the earliest point at which it can have happened."""

    series: str
    since: Point
    revision: int

    @property
    def name(self) -> str:
        return f"{COMPACTIONS}/{self.series}/{self.since}-{self.revision}"


def list_compactions(target: Target, series: str) -> Iterator[Compaction]:
    for name, _ in target.list(f"{COMPACTIONS}/{series}"):
        if parts := _COMPACTION.fullmatch(name):
            _, revision, time_ms, compacted = parts.groups()
            yield Compaction(series, Point(int(revision), int(time_ms)), int(compacted))


def write_compaction(target: Target, compaction: Compaction) -> None:
    _write(target, compaction.name, _compressed({}))


# Losses


class Loss(NamedTuple):
    """A check's note that an object of `series` is damaged or missing. Restores don't use such
    notes. They let a page show the loss without reading all objects."""

    series: str
    end: Point
    """For changes, the last point before the loss. If it has the revision 0, the first snapshot
    that was stored is missing, and had this time."""
    object_name: str = ""
    """The damaged object; empty if one is missing."""
    found_at: int = 0
    """A Unix time; 0 if the loss isn't noted, or was noted by 0.3.0 or earlier."""

    @property
    def name(self) -> str:
        details = f"-{self.found_at}-{self.object_name.replace('/', '+')}" if self.found_at else ""
        return f"{LOSSES}/{self.series}-{self.end}{details}"

    @property
    def ends_changes(self) -> bool:
        """Whether a snapshot from before `end` leads only that far."""
        return not self.object_name or self.object_name.startswith(CHANGES)

    @property
    def is_of_users(self) -> bool:
        return self.object_name.startswith(USERS)

    @property
    def is_of_first_snapshot(self) -> bool:
        return not (self.object_name or self.end.revision)

    def __str__(self) -> str:
        if self.is_of_users:
            return f"{self.object_name} is damaged, so a restore may lack passwords and roles"
        if self.object_name:
            return f"{self.object_name} is damaged"
        if not self.end.revision:
            since = time_text(self.end.time)
            return f"a snapshot is gone, so the time from {since} to the next can't be restored"
        return f"the changes of revision {self.end.revision + 1} are missing"

    @classmethod
    def from_name(cls, name: str) -> Loss | None:
        if not (parts := _LOSS.fullmatch(name)):
            return None
        series, revision, time_ms, found_at, object_name = parts.groups("")
        end = Point(int(revision), int(time_ms))
        return cls(series, end, object_name.replace("+", "/"), int(found_at or 0))


def list_losses(target: Target) -> list[Loss]:
    return [loss for name, _ in target.list(LOSSES) if (loss := Loss.from_name(name))]


def write_loss(target: Target, loss: Loss) -> None:
    _write(target, loss.name, _compressed({}))


# Users


class UsersState(NamedTuple):
    """Identifies one state of the users and roles. An earlier state compares as less than a later
    one."""

    series: str
    generation: int
    """A counter that rises when the series' earlier copies of the users can no longer be trusted,
    even if `version` is unchanged."""
    version: AuthVersion


@dataclass(frozen=True, slots=True)
class UsersFile:
    """A stored object about users and roles, of one of two kinds.

    A *change* records that `state` took effect between `since` and `until`. A *copy* contains the
    users and roles of `state`, taken from a snapshot. The indexes in a series are consecutive, so a
    missing file is noticed."""

    index: int
    state: UsersState
    since: Point = BEGINNING
    until: Point = BEGINNING
    is_copy: bool = False

    @property
    def name(self) -> str:
        series, generation, (revision, is_enabled) = self.state
        points = "" if self.is_copy else f"-{self.since}-{self.until}"
        return f"{USERS}/{series}/{self.index:08}-{generation}-{revision}-{is_enabled:d}{points}"


def list_users(target: Target, series: str) -> list[UsersFile]:
    files = []
    for name, _ in target.list(f"{USERS}/{series}"):
        if parts := _USERS.fullmatch(name):
            _, index, generation, revision, enabled, *points = parts.groups()
            state = UsersState(series, int(generation), AuthVersion(int(revision), enabled == "1"))
            if any(points):
                since_revision, since_ms, until_revision, until_ms = map(int, points)
                since = Point(since_revision, since_ms)
                until = Point(until_revision, until_ms)
                files.append(UsersFile(int(index), state, since, until))
            else:
                files.append(UsersFile(int(index), state, is_copy=True))
    return files


def list_series_in(target: Target, folder: str) -> set[str]:
    """Return the names of the series that have objects in a folder. For USERS, these are all series
    except single snapshots."""
    # A directory target lists "users/<series>", and a bucket lists "users/<series>/<file>".
    pattern = rf"{folder}/(?P<series>{_SERIES})(/|$)"
    matches = (re.match(pattern, name) for name, _ in target.list(folder))
    return {parts["series"] for parts in matches if parts}


def write_users(target: Target, file: UsersFile, users: Users) -> None:
    tables = {
        table: {key.hex(): value.hex() for key, value in rows.items()}
        for table, rows in users.tables.items()
    }
    _write(target, file.name, _compressed({"tables": tables}))


def read_users(target: Target, file: UsersFile) -> Users:
    """Read a copy of the users. Raises `Damaged` if the object is missing or damaged, or
    `TargetError` if the target is unavailable."""
    header, _ = _read(target, file.name)
    tables = {
        table: {bytes.fromhex(key): bytes.fromhex(value) for key, value in rows.items()}
        for table, rows in header["tables"].items()
    }
    return Users(tables)


# The envelope


def _compressed(header: Mapping[str, Any], body: bytes = b"") -> bytes:
    return zlib.compress(json.dumps(header).encode() + b"\n" + body, level=1)


def _write(target: Target, name: str, compressed: bytes) -> None:
    target.write(name, io.BytesIO(MAGIC + FORMAT + b"\n" + _digest(name, compressed) + compressed))


def _read(target: Target, name: str) -> tuple[dict[str, Any], bytes]:
    return _unpack(download(target, name))


def download(target: Target, name: str, revision: int = 0) -> bytes:
    """Return the compressed part of an object, which holds `revision`. Raises `Damaged` if the
    object is missing or damaged, or `TargetError` if the target is unavailable."""
    file = io.BytesIO()
    target.read(name, file)
    first_line, _, data = file.getvalue().partition(b"\n")
    version = first_line.removeprefix(MAGIC)
    if version != FORMAT and version.isdigit() and len(version) < 4:
        raise Damaged(f"{name} has format {version.decode()}, which needs a newer Keydeck")
    digest = data[:DIGEST_BYTES]
    compressed = data[DIGEST_BYTES:]
    if first_line != MAGIC + FORMAT or digest != _digest(name, compressed):
        raise Damaged(f"{name} in {target.url} is damaged: its checksum is wrong", revision)
    return compressed


def _unpack(compressed: bytes) -> tuple[dict[str, Any], bytes]:
    header, _, body = zlib.decompress(compressed).partition(b"\n")
    return json.loads(header), body


def _digest(name: str, data: bytes) -> bytes:
    """Return an object's checksum. It covers the name, so that a moved object is rejected."""
    return hashlib.sha256(name.encode() + data).digest()
