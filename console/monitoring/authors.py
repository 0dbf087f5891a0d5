"""Determines when a revision was written, and by whom.

There are three sources. Each overrides the sources before it:

1. The console's health samples contain the cluster's revision every ten seconds. They give an
   approximate time, but no author.
2. Keydeck's members record the time, etcd user and client address of each revision. etcd's don't.
3. The console records which account wrote a revision through its pages (`Authorship`). A restored
   or replaced cluster reuses revision numbers, so such a record counts only if the cluster ID, the
   time and the content of the change all match."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime, timedelta

from django.utils.crypto import salted_hmac
from django.utils.timezone import localdate, localtime, now

from console.cluster_api import ClusterError, Reader
from console.cluster_api.authors import RecordedAuthor, authors_from_all_members, authors_if_quick
from console.domain.history.timeline import TimelineEntry
from console.domain.keys.txn import TxnResult
from console.domain.records import Event, Key
from console.models import Authorship, Cluster
from console.monitoring.sampler import sampler
from console.monitoring.time_lookup import sampled_revisions, time_text
from kvserver.client.key_ranges import KeyRange, after
from kvserver.client.txn import Delete, Put

APPROXIMATE_INTERVAL_MAX = timedelta(seconds=40)
"""The longest interval that is shown as one approximate time."""
CLOCK_SKEW_MAX = timedelta(seconds=30)


@dataclass(frozen=True, slots=True)
class Change:
    """The time and author of a revision. It was written between `since` and `until`; an unknown
    bound is None. `author` is a console account, or the user or address of another client; it is
    empty if unknown. `address` is the client's address, if a member has recorded it."""

    since: datetime | None
    until: datetime | None
    author: str = ""
    address: str = ""

    def is_by(self, author: str) -> bool:
        """Whether `author` is this change's author or its address, ignoring case. Both names in
        `root (for alice)` match."""
        user, _, account = self.author.removesuffix(")").partition(" (for ")
        names = self.author, user, user.removeprefix("cert:"), account, self.address
        return author.casefold() in map(str.casefold, names)

    @property
    def shown_address(self) -> str:
        """The address if the author is a certificate, which several machines may share."""
        return self.address if self.author.startswith("cert:") else ""

    @property
    def at(self) -> datetime:
        """The latest time at which the revision can have been written."""
        return min(self.until or now(), now())

    @property
    def precision(self) -> str:
        if self.since is None:
            return "before" if self.until else "unknown"
        if self.since == self.until:
            return "exact"
        if self.at - self.since <= APPROXIMATE_INTERVAL_MAX:
            return "about"
        return "between" if self.until else "after"

    @property
    def is_precise(self) -> bool:
        return self.precision in {"exact", "about"}

    @property
    def seconds_ago(self) -> float:
        return (now() - self.at).total_seconds()

    @property
    def time_text(self) -> str:
        """The time in full, or its known bounds, such as "between … and …"."""
        if self.since is None:
            return f"before {time_text(self.at)}" if self.until else "at an unknown time"
        if self.since == self.until:
            return time_text(self.since)
        return f"between {time_text(self.since)} and {time_text(self.at)}"

    @property
    def short_text(self) -> str:
        """The time for a list: 18:20:05, ≈ 18:20, before 3 Nov 18:20."""
        last = _clock(self.at, "%H:%M:%S" if self.precision == "exact" else "%H:%M")
        first = _clock(self.since, "%H:%M") if self.since else ""
        last_rounded_up = _clock(self.at + timedelta(seconds=59), "%H:%M")
        return {
            "exact": last,
            "about": f"≈ {last}",
            "between": f"{first} – {last}" if first != last else f"≈ {last}",
            "before": f"before {last_rounded_up}",
            "after": f"after {first}",
            "unknown": "time unknown",
        }[self.precision]


def _clock(at: datetime, pattern: str) -> str:
    local = localtime(at)
    today = localdate()
    if local.date() == today:
        return f"{local:{pattern}}"
    year = "" if local.year == today.year else f" {local.year}"
    return f"{local.day} {local:%b}{year} {local:{pattern}}"


def record_author(cluster: Cluster, account_name: str, result: TxnResult) -> None:
    """Record the author of a transaction's revision, if the transaction created one."""
    writes = result.writes
    if writes and account_name:
        Authorship.objects.create(
            cluster=cluster,
            store_id=f"{result.cluster_id:x}",
            revision=result.revision,
            account_name=account_name,
            puts=[_digest(put.key, put.value) for put in writes if isinstance(put, Put)],
            deletes=[
                [delete.key.hex(), (delete.end or after(delete.key)).hex()]
                for delete in writes
                if isinstance(delete, Delete)
            ],
        )


def changes_of(cluster: Cluster, shown: Iterable[Key | Event | int]) -> dict[int, Change]:
    """Return the time and author of each revision in `shown`, which has keys, events or revision
    numbers.

    A console account is named as the author only if the content of the change can be compared with
    the console's record. That isn't possible for a number. If a key lacks its value, and the
    console has a record of its revision, the value is read."""
    by_revision = {_revision(item): item for item in shown}
    if not by_revision:
        return {}
    authors = authors_if_quick(cluster, by_revision)
    changes = _members_changes(cluster, by_revision, authors)
    with suppress(ClusterError):
        changes |= _accounts_changes(cluster, by_revision, changes)
    return changes


class AuthorFilter:
    """Selects the changes of one author, ignoring case; all changes if `author` is empty.

    Afterwards, `is_refused` and `unanswered` say why changes may be missing, as in `AuthorLookup`.
    history/_author_gaps.html shows these reasons."""

    def __init__(self, cluster: Cluster, author: str) -> None:
        self._cluster = cluster
        self.author = author
        self.is_refused = False
        self.unanswered: list[str] = []

    def select(self, entries: list[TimelineEntry]) -> list[TimelineEntry]:
        """Return the entries that the author wrote. Raises `ClusterError` if no member answers."""
        if not self.author:
            return entries
        cluster = self._cluster
        shown: dict[int, Key | Event | int] = {entry.revision: entry.sample[0] for entry in entries}
        lookup = authors_from_all_members(cluster, sampler.poll(cluster).health, shown)
        self.is_refused |= lookup.is_refused
        self.unanswered = sorted({*self.unanswered, *lookup.unanswered})
        changes = _members_changes(cluster, shown, lookup.authors)
        changes |= _accounts_changes(cluster, shown, changes)
        return [entry for entry in entries if changes[entry.revision].is_by(self.author)]


def _members_changes(
    cluster: Cluster, revisions: Iterable[int], authors: dict[int, RecordedAuthor]
) -> dict[int, Change]:
    """Describe each revision with the members' record in `authors`, or else with the samples."""
    sampled = sampled_revisions(cluster)
    changes = {revision: Change(*sampled.interval(revision)) for revision in revisions}
    for revision, known in authors.items():
        since, until = sampled.interval(revision)
        changes[revision] = Change(known.at or since, known.at or until, known.name, known.address)
    return changes


def _accounts_changes(
    cluster: Cluster, shown: dict[int, Key | Event | int], times: dict[int, Change]
) -> dict[int, Change]:
    """Describe the changes in `shown` that match a record of the console in cluster ID, time and
    content. All dictionaries are indexed by revision. Raises `ClusterError` if a read fails."""
    changes = {}
    store_id = ""
    reader = Reader(cluster, is_serializable=True)
    for record in Authorship.objects.filter(cluster=cluster, revision__in=shown).order_by("pk"):
        item = shown[record.revision]
        change = times[record.revision]
        # An exact time comes from a member's clock, which may differ from the console's clock.
        skew = CLOCK_SKEW_MAX if change.precision == "exact" else timedelta()
        # A record that is older than the change is about an earlier use of the revision number.
        is_outdated = change.since is not None and record.at + skew < change.since
        if isinstance(item, int) or is_outdated or not _has_written(record, item, reader):
            continue
        store_id = store_id or f"{reader.cluster_id(item.key):x}"
        if record.store_id == store_id:
            changes[record.revision] = Change(record.at, record.at, record.account_name)
    return changes


def _has_written(record: Authorship, item: Key | Event, reader: Reader) -> bool:
    put = item.now if isinstance(item, Event) else item
    if put is None:
        return any(item.key in KeyRange(*map(bytes.fromhex, keys)) for keys in record.deletes)
    value = _value_of(put, reader) if put.value is None else put.value
    return value is not None and _digest(put.key, value) in record.puts


def _value_of(key: Key, reader: Reader) -> bytes | None:
    """Read the value of this version of a key. Returns None if it can't be read any more."""
    with suppress(ClusterError):
        found, _ = reader.key(key.key)  # usually the same version, and never compacted
        if found is None or found.mod_revision != key.mod_revision:
            found, _ = reader.version(key.key, key.mod_revision)
        return found.value if found else None
    return None


def _revision(item: Key | Event | int) -> int:
    if isinstance(item, int):
        return item
    return item.revision if isinstance(item, Event) else item.mod_revision


def _digest(key: bytes, value: bytes) -> str:
    """Return an HMAC of a key and its value. Unlike a plain hash, it doesn't let a reader of the
    console's database test guesses of the value."""
    data = b"%d:%b%b" % (len(key), key, value)
    return salted_hmac("authorship", data, algorithm="sha256").hexdigest()[:16]
