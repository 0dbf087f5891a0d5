"""The objects of a backup, format 1.

    snapshots/<series>-<time>-<compact revision>-<revision>-<digest>.db
    changes/<series>/<last revision>-<first revision>-<time of the first, in ms>
    heads/<series>

A *series* is one uninterrupted recording, named `<start in ms>-<cluster ID>-<random>`. Only the
process that started a series writes to it. Its *head* says how far it is complete, and is the only
object that is ever overwritten. A snapshot that was saved alone is a series without a head.

A snapshot is etcd's file, unchanged; its name has the start of the SHA-256 that ends it. The other
objects are `MAGIC`, the format number, a newline, the SHA-256 of the object's name and the rest,
and the rest: a line of JSON and a body, compressed with zlib. The body of changes is a
`WatchResponse` with the events of whole, consecutive revisions.

Objects with other names are not ours, and are neither read nor deleted.
"""

from __future__ import annotations

import hashlib
import io
import json
import re
import secrets
import zlib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass
from datetime import datetime
from typing import Any

from kvserver.backup.errors import Damaged
from kvserver.backup.target import Target
from kvserver.platform.clock import utc
from kvserver.proto import kv_pb2, rpc_pb2

MAGIC = b"keydeck-backup "
FORMAT = b"1"
SNAPSHOTS, CHANGES, HEADS = "snapshots", "changes", "heads"
NAME_DIGEST_BYTES = 8
DIGEST_BYTES = hashlib.sha256().digest_size

_SERIES = r"\d{13}-[0-9a-f]{16}-[0-9a-f]{8}"
_TIME = r"\d{4}(?:0[1-9]|1[0-2])[0-3]\dT\d{6}Z"
_SNAPSHOT = re.compile(rf"{SNAPSHOTS}/({_SERIES})-({_TIME})-(\d+)-(\d+)-([0-9a-f]{{16}})\.db")
_CHANGES = re.compile(rf"{CHANGES}/({_SERIES})/(\d{{19}})-(\d{{19}})-(\d{{13}})")
_HEAD = re.compile(rf"{HEADS}/({_SERIES})")


def new_series(cluster_id: int, time: float) -> str:
    return f"{int(time * 1000):013}-{cluster_id:016x}-{secrets.token_hex(4)}"


def cluster_of(series: str) -> int:
    return int(series.split("-")[1], 16)


def time_text(time: float) -> str:
    return f"{utc(time):%Y-%m-%d %H:%M:%S} UTC"


@dataclass(frozen=True, slots=True)
class StoredSnapshot:
    """A stored snapshot. It holds all revisions from `compact_revision` to `revision`."""

    series: str
    time: int
    """Unix time in seconds, rounded up."""
    compact_revision: int
    revision: int
    digest: str
    size_bytes: int

    @property
    def name(self) -> str:
        revisions = f"{self.compact_revision}-{self.revision}"
        time = f"{utc(self.time):%Y%m%dT%H%M%SZ}"
        return f"{SNAPSHOTS}/{self.series}-{time}-{revisions}-{self.digest}.db"


def list_snapshots(target: Target) -> list[StoredSnapshot]:
    """Return all snapshots, oldest first."""
    found = []
    for name, size in target.list(SNAPSHOTS).items():
        if parts := _SNAPSHOT.fullmatch(name):
            series, text, compacted, revision, digest = parts.groups()
            try:
                time = int(datetime.fromisoformat(text).timestamp())
            except ValueError:
                continue
            found.append(StoredSnapshot(series, time, int(compacted), int(revision), digest, size))
    return sorted(found, key=lambda snapshot: (snapshot.time, snapshot.series, snapshot.revision))


@dataclass(frozen=True, slots=True)
class Head:
    """The end of a series. It has all changes up to `revision`, which include all that the cluster
    made before `time`."""

    revision: int
    time: float


def list_heads(target: Target) -> list[str]:
    """Return the series that have a head."""
    return [parts[1] for name in target.list(HEADS) if (parts := _HEAD.fullmatch(name))]


def write_head(target: Target, series: str, head: Head) -> None:
    _write(target, f"{HEADS}/{series}", asdict(head), b"")


def read_head(target: Target, series: str) -> Head:
    return Head(**_read(target, f"{HEADS}/{series}")[0])


@dataclass(frozen=True, slots=True)
class Revision:
    """A revision that is ready to be stored. `events` is an encoded `WatchResponse`."""

    number: int
    time_ms: int
    events: bytes
    leases: frozenset[int]


@dataclass(frozen=True, slots=True)
class ChangesFile:
    """A stored object with the changes of the revisions `first` to `last`."""

    series: str
    first: int
    last: int
    first_time_ms: int

    @property
    def name(self) -> str:
        return f"{CHANGES}/{self.series}/{self.last:019}-{self.first:019}-{self.first_time_ms:013}"


@dataclass(frozen=True, slots=True)
class Changes:
    """The content of a `ChangesFile`."""

    events: Sequence[kv_pb2.Event]
    times_ms: Sequence[int]
    """The time of each revision."""
    ttl_seconds: Mapping[int, int]
    """The granted TTL of the leases that the events use, as far as it is known."""


def list_changes(target: Target, series: str, after: int = 0) -> Iterator[ChangesFile]:
    """Yield the files of a series that have revisions above `after`, oldest first. A week can have
    300,000 files, so callers stop as early as they can."""
    folder = f"{CHANGES}/{series}"
    for name in target.names_after(folder, f"{folder}/{after + 1:019}"):
        if parts := _CHANGES.fullmatch(name):
            yield ChangesFile(parts[1], int(parts[3]), int(parts[2]), int(parts[4]))


def write_changes(
    target: Target, series: str, revisions: Sequence[Revision], ttl_seconds: Mapping[int, int]
) -> None:
    file = ChangesFile(series, revisions[0].number, revisions[-1].number, revisions[0].time_ms)
    header = {"times_ms": [r.time_ms for r in revisions], "leases": list(ttl_seconds.items())}
    _write(target, file.name, header, b"".join(revision.events for revision in revisions))


def read_changes(target: Target, file: ChangesFile) -> Changes:
    header, body = _read(target, file.name)
    events = rpc_pb2.WatchResponse.FromString(body).events
    return Changes(events, header["times_ms"], dict(header["leases"]))


def _write(target: Target, name: str, header: Mapping[str, Any], body: bytes) -> None:
    rest = zlib.compress(json.dumps(header).encode() + b"\n" + body, level=1)
    target.write(name, io.BytesIO(MAGIC + FORMAT + b"\n" + _digest(name, rest) + rest))


def _read(target: Target, name: str) -> tuple[dict[str, Any], bytes]:
    file = io.BytesIO()
    target.read(name, file)
    first_line, _, data = file.getvalue().partition(b"\n")
    version = first_line.removeprefix(MAGIC)
    if version != FORMAT and version.isdigit() and len(version) < 4:
        raise Damaged(f"{name} has format {version.decode()}, which needs a newer Keydeck")
    digest, rest = data[:DIGEST_BYTES], data[DIGEST_BYTES:]
    if first_line != MAGIC + FORMAT or digest != _digest(name, rest):
        raise Damaged(f"{name} in {target.url} is damaged: its checksum is wrong")
    header, _, body = zlib.decompress(rest).partition(b"\n")
    return json.loads(header), body


def _digest(name: str, data: bytes) -> bytes:
    """The checksum covers the name, so that an object of another series or place is rejected."""
    return hashlib.sha256(name.encode() + data).digest()
