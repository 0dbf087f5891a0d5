"""The *index* of a backup: which keys each revision changed, when, and who wrote it.

One object covers the changes of about a minute, without their values. It is built from the stored
changes, so it never delays them, and a restore doesn't read it. Where an object is missing or
damaged, a reader builds it again, without the authors.

The object's line of JSON has only `keys`, so that a search can skip the object without unpacking
the rest. The body is JSON too, with the other fields of `Index`. Bytes are stored as Latin-1."""

from __future__ import annotations

import json
import math
import zlib
from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import astuple, dataclass, field, fields, replace
from functools import partial
from itertools import accumulate, groupby
from typing import NamedTuple

from kvserver.admin.history.changes_service import best_authors
from kvserver.admin.history.unknown_authors import why_unknown
from kvserver.backup import format
from kvserver.backup.catalog import Series
from kvserver.backup.errors import Damaged
from kvserver.backup.format import ChangesFile, IndexFile
from kvserver.backup.target import Target
from kvserver.backup.threads import read_ahead
from kvserver.client.key_ranges import KeyRange
from kvserver.proto import changes_pb2, kv_pb2

FILES_MAX = 60
REVISIONS_MAX = 10_000
"""An object ends with the file of changes that reaches one of these limits."""
UNPACK_BYTES = 1024
CREATE = "c"
PUT = "p"
DELETE = "d"
UNINDEXED = (
    "the backup's index doesn't cover it, as in the last minute of a running backup, or if a file "
    "is lost"
)


@dataclass(frozen=True, slots=True)
class Authors:
    """The members' records of some revisions, and the names of the members that were asked."""

    by_revision: Mapping[int, changes_pb2.Author] = field(default_factory=dict)
    answered: frozenset[str] = frozenset()
    unanswered: frozenset[str] = frozenset()
    etcd_members: frozenset[str] = frozenset()
    applied: Mapping[str, int] = field(default_factory=dict)
    """The revision that each responding member had before it was asked."""


class Coverage(NamedTuple):
    """Says why an author may be unknown: the members weren't asked, or some gave no records."""

    is_indexed: bool = False
    unanswered: Sequence[str] = ()
    etcd_members: Sequence[str] = ()


class Entry(NamedTuple):
    """One change of one key. `kind` is CREATE, PUT or DELETE, and `file` has the value."""

    key: bytes
    revision: int
    kind: str
    author: changes_pb2.Author
    coverage: Coverage
    file: ChangesFile

    @property
    def why_unknown(self) -> str:
        """Why the client isn't known, as a part of a sentence; "" if it is known."""
        if self.author.address:
            return ""
        is_indexed, unanswered, etcd_members = self.coverage
        return (
            why_unknown(self.author.request, unanswered, etcd_members) if is_indexed else UNINDEXED
        )


@dataclass(frozen=True, slots=True)
class Index:
    """The content of one object, which covers consecutive revisions."""

    series: str
    files: list[list[int]]
    """The numbers in the name of each file of changes."""
    keys: list[str]
    """The changed keys, sorted."""
    key_numbers: list[int]
    """For each event, its key's position in `keys`."""
    kinds: str
    """For each event, its kind."""
    event_counts: list[int]
    """For each revision, the number of its events."""
    times: list[int]
    """For each revision, its Unix time in seconds, or 0 if that is unknown."""
    earliest: int
    latest: int
    """The bounds of all times, including the unknown ones."""
    author_numbers: list[int]
    """For each revision, its author's position in `authors`."""
    authors: list[str]
    """Encoded `Author` messages, without revision and time."""
    is_indexed: bool = False
    unanswered: list[str] = field(default_factory=list)
    etcd_members: list[str] = field(default_factory=list)

    @property
    def revisions(self) -> range:
        last = self.files[-1][0]
        return range(last - len(self.times) + 1, last + 1)

    def author(self, revision: int) -> changes_pb2.Author:
        offset = revision - self.revisions.start
        author = changes_pb2.Author.FromString(_bytes(self.authors[self.author_numbers[offset]]))
        author.revision = revision
        author.time = self.times[offset]
        return author

    def entries(self, keys: KeyRange, wanted: Callable[[bytes], bool] | None = None) -> list[Entry]:
        """Return the changes of the keys in a range that `wanted` accepts, newest first."""
        start = bisect_left(self.keys, _text(keys.start))
        end = bisect_left(self.keys, _text(keys.end)) if keys.has_end else len(self.keys)
        names = {number: _bytes(self.keys[number]) for number in range(start, end)}
        if wanted:
            names = {number: key for number, key in names.items() if wanted(key)}
        if not names:
            return []
        first = self.revisions.start
        ends = list(accumulate(self.event_counts))
        coverage = Coverage(self.is_indexed, self.unanswered, self.etcd_members)
        entries = []
        file = None
        author = changes_pb2.Author()
        for position, number in enumerate(self.key_numbers):
            if number in names:
                revision = first + bisect_left(ends, position + 1)
                if revision != author.revision:
                    author = self.author(revision)
                if file is None or file.last < revision:
                    numbers = self.files[bisect_left(self.files, [revision])]
                    file = ChangesFile(self.series, *numbers)
                kind = self.kinds[position]
                entries.append(Entry(names[number], revision, kind, author, coverage, file))
        return entries[::-1]

    def with_authors(self, found: Authors) -> Index:
        """Return this index with the members' records added to those that it has."""
        known = []
        if self.is_indexed:
            known = [self.author(revision) for revision in self.revisions]
            known = [author for author in known if author.request]
        records = changes_pb2.AuthorsResponse(authors=[*known, *found.by_revision.values()])
        best = best_authors([records])
        numbers: dict[bytes, int] = {}
        author_numbers = []
        times = []
        for revision, time in zip(self.revisions, self.times, strict=True):
            author = best.get(revision) or changes_pb2.Author()
            times.append(author.time or time)
            author.revision = author.time = 0
            author_numbers.append(numbers.setdefault(author.SerializeToString(), len(numbers)))
        unanswered = set(self.unanswered) - found.answered if self.is_indexed else found.unanswered
        return replace(
            self,
            times=times,
            author_numbers=author_numbers,
            authors=list(map(_text, numbers)),
            is_indexed=True,
            unanswered=sorted(unanswered),
            etcd_members=sorted({*self.etcd_members, *found.etcd_members}),
        )

    @property
    def file(self) -> IndexFile:
        """The name for a new object. A member's clock can date a change outside the bounds."""
        times = [self.earliest, self.latest, *filter(None, self.times)]
        return IndexFile(self.series, self.revisions[-1], self.revisions[0], min(times), max(times))


def _text(data: bytes) -> str:
    return data.decode("latin-1")


def _bytes(text: str) -> bytes:
    return text.encode("latin-1")


# Stored objects


def write(target: Target, file: IndexFile, index: Index) -> None:
    body = {part.name: getattr(index, part.name) for part in fields(Index)}
    header = {"keys": body.pop("keys")}
    format.write_index(target, file, header, json.dumps(body, separators=(",", ":")).encode())


def read(target: Target, file: IndexFile) -> Index:
    """Read an object. Raises `Damaged` if it is missing or damaged, or `TargetError`."""
    index = unpack(format.download_index(target, file))
    assert index is not None
    return index


def unpack(compressed: bytes, text: bytes = b"") -> Index | None:
    """Unpack a downloaded object. Return None if its keys lack `text`, a `search_text`."""
    if not _header_contains(compressed, text):
        return None
    header, _, body = zlib.decompressobj().decompress(compressed).partition(b"\n")
    return Index(**json.loads(header), **json.loads(body))


def _header_contains(compressed: bytes, text: bytes) -> bool:
    """Search piece by piece, because an object with very long keys can have hundreds of MB."""
    unpacker = zlib.decompressobj()
    step = max(UNPACK_BYTES, len(text))
    piece = b""
    for position in range(0, len(compressed), step):
        unpacked = unpacker.decompress(compressed[position : position + step])
        piece, newline, _ = (piece[-len(text) :] + unpacked).partition(b"\n")
        if text in piece or newline:
            break
    return text in piece


def search_text(keys: KeyRange) -> bytes:
    """Return a text that the JSON of every key in a range contains."""
    if not keys.range_end:
        return json.dumps(_text(keys.start)).encode()
    prefix = keys.start if keys.is_prefix else b""
    return json.dumps(_text(prefix)).encode().removesuffix(b'"')


# Changes that have no object yet


@dataclass(frozen=True, slots=True)
class Unindexed:
    """Consecutive files of changes for one object. The other attributes are like `IndexFile`'s."""

    files: Sequence[ChangesFile]
    earliest: float
    latest: float

    @property
    def first(self) -> int:
        return self.files[0].first

    @property
    def last(self) -> int:
        return self.files[-1].last


def parts_of(
    target: Target, series: Series, after: int, until: int
) -> Iterator[IndexFile | Unindexed]:
    """Yield what covers the revisions of a series above `after` and up to `until`, oldest first:
    the objects of the index, and the files of changes that it lacks. Raises `TargetError`."""
    if series.origin:
        after = max(after, series.origin.parent_end.revision)
    if after >= series.head.revision:
        return
    for file in format.list_index(target, series.name, after):
        if file.first > until:
            break
        yield from unindexed(target, series, after, file.first - 1)
        yield file
        after = file.last
    yield from unindexed(target, series, after, until)


def unindexed(target: Target, series: Series, after: int, until: int) -> Iterator[Unindexed]:
    """Yield the files with the revisions above `after` and up to `until`, in groups."""
    until = min(until, series.head.revision)
    if after >= until:
        return
    group: list[ChangesFile] = []
    for file in format.list_changes(target, series.name, after):
        if file.first > until:
            break
        if file.last == after:
            continue  # it was stored again, with the TTLs of its leases
        if group and (
            file.first != after + 1
            or len(group) >= FILES_MAX
            or file.first - group[0].first >= REVISIONS_MAX
        ):
            yield Unindexed(group, _earliest(series, group[0]), file.first_time_ms // 1000)
            group = []
        group.append(file)
        after = file.last
    if group:
        yield Unindexed(group, _earliest(series, group[0]), math.inf)


def _was_seen(series: Series, revision: int) -> bool:
    """Whether the backup saw a revision when it was written, and not while catching up."""
    return series.origin is None or revision > series.origin.start.revision


def _earliest(series: Series, file: ChangesFile) -> int:
    if series.origin is None or _was_seen(series, file.first):
        return file.first_time_ms // 1000
    return series.origin.parent_end.time_ms // 1000


def build(target: Target, series: Series, files: Sequence[ChangesFile]) -> list[Index]:
    """Index consecutive files, without authors. A damaged file is left out, and divides the result.
    Raises `TargetError`."""
    downloads = read_ahead(partial(download, target), files, lambda file: file.size_bytes)
    runs = groupby(zip(files, downloads, strict=True), lambda pair: bool(pair[1]))
    return [_index_of(series, run) for is_readable, run in runs if is_readable]


def download(target: Target, file: ChangesFile) -> bytes:
    """Return the data for `format.unpack_changes`, or nothing if the file is missing or damaged."""
    with suppress(Damaged):
        return format.download_changes(target, file)
    return b""


def _index_of(series: Series, downloads: Iterable[tuple[ChangesFile, bytes]]) -> Index:
    files = []
    keys = []
    kinds = []
    counts: list[int] = []
    times_ms: list[int] = []
    for file, compressed in downloads:
        changes = format.unpack_changes(compressed)
        files.append(file)
        times_ms += changes.times_ms
        counts += [0] * len(changes.times_ms)
        for event in changes.events:
            kv = event.kv
            keys.append(kv.key)
            counts[kv.mod_revision - files[0].first] += 1
            if event.type == kv_pb2.Event.DELETE:
                kinds.append(DELETE)
            else:
                kinds.append(CREATE if kv.create_revision == kv.mod_revision else PUT)
    numbers = {key: number for number, key in enumerate(sorted(set(keys)))}
    return Index(
        series=series.name,
        files=[list(astuple(file)[1:]) for file in files],
        keys=list(map(_text, numbers)),
        key_numbers=[numbers[key] for key in keys],
        kinds="".join(kinds),
        event_counts=counts,
        times=[
            time_ms // 1000 if _was_seen(series, revision) else 0
            for revision, time_ms in enumerate(times_ms, files[0].first)
        ],
        earliest=_earliest(series, files[0]),
        latest=times_ms[-1] // 1000,
        author_numbers=[0] * len(counts),
        authors=[""],
    )
