"""Computes the differences of a plan: one function for each way to change many keys.

Each yields a `Difference` for a key to write, and None for a key that needs no change. Keys in
their arguments are byte text. They raise `BadPlan`, `KeyFileError`, `Expired` and `ClusterError`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, replace
from functools import cache
from hashlib import blake2b
from itertools import chain, groupby, islice
from typing import TypeVar

from console.cluster_api import Reader
from console.cluster_api.limited_reader import within_own_ranges
from console.domain.byte_text import parse, show
from console.domain.paging import EVERYTHING
from console.domain.records import Key, read_parts
from console.domain.transfer.differences import (
    BadPlan,
    Caution,
    Difference,
    difference,
    move,
    paired,
)
from console.jobs.transfer.plan import Plan, open_plan
from kvserver.admin.batches import Change
from kvserver.admin.key_files import KeyFileEntry, KeyFileError, read_entries
from kvserver.client.key_ranges import KeyRange, prefix_range

NAMES_PER_CALL = 1000
VALUES_PER_CALL = 64
"""Small, because each value may be a megabyte."""

T = TypeVar("T")
Differences = Iterator[Difference | None]


def walk(reader: Reader, keys: KeyRange, revision: int, *, has_values: bool) -> Iterator[Key]:
    """Yield the keys of a range at a revision, in order. From etcd 3.7 on, they have their leases
    only with `has_values` (spec/kv.md R11)."""
    limit = VALUES_PER_CALL if has_values else NAMES_PER_CALL
    parts = read_parts(lambda rest: reader.part(rest, limit, revision, has_values=has_values), keys)
    return chain.from_iterable(parts)


def blocks(items: Iterable[T], size: int = VALUES_PER_CALL) -> Iterator[list[T]]:
    rest = iter(items)
    while block := list(islice(rest, size)):
        yield block


def _leases(reader: Reader) -> Callable[[int], bool]:
    return cache(lambda lease: not reader.lease_time(lease).is_gone)


def _no_lease(lease: int) -> bool:
    return False


def delete_range(reader: Reader, plan: Plan, prefix: str) -> Differences:
    keys = prefix_range(name := parse(prefix))
    plan.facts.listed_at = reader.newest_revision(keys)
    for key in walk(reader, keys, plan.facts.listed_at, has_values=True):
        found = difference(None, key, _no_lease)
        yield found and found.under(name)


def delete_listed(reader: Reader, plan: Plan, keys: list[str]) -> Differences:
    for key in reader.keys_at([parse(text) for text in keys], 0):
        yield difference(None, key, _no_lease)


def move_prefix(reader: Reader, plan: Plan, prefix: str, target: str) -> Differences:
    """All keys are read at one revision, so the prefixes may overlap, as in /a/ to /a/old/."""
    source, new = parse(prefix), parse(target)
    revision = reader.newest_revision(prefix_range(source))
    for block in blocks(walk(reader, prefix_range(source), revision, has_values=True)):
        names = [new + key.key.removeprefix(source) for key in block]
        for key, name, taken in zip(block, names, reader.keys_at(names, revision), strict=True):
            if taken and name.startswith(source):
                raise BadPlan(
                    f"the key {show(name)} would be both moved and replaced: move the keys to a "
                    "temporary folder first"
                )
            yield move(key, name, taken).under(source)


def from_file(
    reader: Reader, plan: Plan, kind: str, prefix: str, *, deletes: bool, attaches: bool
) -> Differences:
    """Write the keys in the plan's source file, which are under `prefix`. With `deletes`, also
    delete the other keys under it. With `attaches`, the file's leases are of this cluster."""
    name, may_attach = parse(prefix), _leases(reader) if attaches else _no_lease
    seen: set[bytes] = set()
    with plan.source_path.open("rb") as file:
        for block in blocks(read_entries(file, kind)):
            current = reader.keys_at([entry.key for entry in block], 0)
            for entry, now in zip(block, current, strict=True):
                if _digest(entry.key) in seen:
                    raise KeyFileError(f"line {entry.line}: duplicate key")
                seen.add(_digest(entry.key))
                found = difference(entry, now, may_attach)
                yield found and found.under(name)
    if deletes:
        listed = walk(reader, prefix_range(name), 0, has_values=False)
        for names in blocks(key.key for key in listed if _digest(key.key) not in seen):
            for now in reader.keys_at(names, 0):
                found = difference(None, now, _no_lease)
                yield found and found.under(name)
    elif not seen:
        raise BadPlan(f"the source has no keys under {prefix}" if prefix else "there are no keys")


def _digest(key: bytes) -> bytes:
    return blake2b(key, digest_size=16).digest()


def to_revision(
    reader: Reader, plan: Plan, prefix: str, revision: int, *, deletes: bool
) -> Differences:
    """Values are read only for keys whose mod_revisions differ (spec/kv.md M4)."""
    keys, may_attach = prefix_range(name := parse(prefix)), _leases(reader)
    revisions = (revision, reader.newest_revision(keys))
    listings = (walk(reader, keys, at, has_values=False) for at in revisions)
    for block in blocks(paired(*listings)):
        names = [key for key, is_same in block if not is_same]
        yield from [None] * (len(block) - len(names))
        versions = (reader.keys_at(names, at) if names else [] for at in revisions)
        for old, now in zip(*versions, strict=True):
            if old or deletes:
                found = difference(old, now, may_attach)
                yield found and found.under(name)


@dataclass(frozen=True, slots=True)
class _Write:
    """A past write of a key. If its outcome is unknown, `revision` is 0 and `value` is set."""

    key: bytes
    is_deletion: bool
    revision: int
    value: bytes | None = None

    def is_last(self, now: Key | None) -> bool:
        if now is None or self.is_deletion:
            return now is None and self.is_deletion
        return now.mod_revision == self.revision if self.revision else now.value == self.value


def _undone(
    reader: Reader, writes: Iterable[_Write], before: int, may_attach: Callable[[int], bool]
) -> Differences:
    """Return the keys of one transaction to their state at the revision `before`."""
    blocked: set[bytes] = set()
    for block in blocks(sorted(writes, key=lambda write: not write.is_deletion)):
        versions = (reader.keys_at([write.key for write in block], at) for at in (before, 0))
        for write, old, now in zip(block, *versions, strict=True):
            found, has_changed = difference(old, now, may_attach), not write.is_last(now)
            if old and now and now.lease and not old.lease and not has_changed:
                # The write attached the lease, so the key must not keep it.
                found = Difference(Change(old.key, now.mod_revision, old.value), Caution.LEASED)
            if found and old and write.is_deletion and has_changed:
                blocked.add(_digest(old.value or b""))
            # A moved key stays if it can't get its old name back.
            is_only_copy = now and not old and _digest(now.value or b"") in blocked
            yield found and found.with_caution(Caution.CHANGED, when=has_changed or is_only_copy)


def before_revision(
    reader: Reader, plan: Plan, start: str, end: str, revision: int, *, only_deleted: bool
) -> Differences:
    """Undo what one revision did to a range. Like the timeline, this covers the permitted keys."""
    reader, keys = within_own_ranges(reader), KeyRange(parse(start), parse(end))
    reader.count(keys, revision)  # fails for a future revision
    # The replay ends before anything else is read, so that it can't time out.
    writes = [
        _Write(event.key, event.is_delete, revision)
        for event in reader.events_at(EVERYTHING, revision)
        if event.is_delete or not only_deleted
    ]
    inside = [write for write in writes if write.key in keys]
    yield from _undone(reader, inside, revision - 1, _leases(reader))
    if len(inside) < len(writes) and not only_deleted:
        plan.facts.notes.append(
            f"Revision {revision} also changed keys in other folders, which stay as they are. "
            "If it moved keys, their old names aren't restored."
        )


def check_cluster(reader: Reader, plan: Plan, key: bytes) -> None:
    """Raise `BadPlan` if the connection now leads to another cluster. `key` must be readable."""
    if reader.cluster_id(key) != plan.facts.cluster_id:
        raise BadPlan("the connection now leads to another cluster")


def undo(reader: Reader, plan: Plan, applied: str) -> Differences:
    """Undo what the plan with the token `applied` has written, or may have written."""
    may_attach = _leases(reader)
    with open_plan(applied) as earlier:
        for row in islice(earlier.sent(), 1):
            check_cluster(reader, earlier, row.difference.key)
        for before, rows in groupby(earlier.sent(), lambda row: row.before):
            writes = (
                _Write(
                    change.key, change.value is None, row.is_written * (before + 1), change.value
                )
                for row in rows
                for change in row.difference.changes
            )
            yield from _undone(reader, writes, before, may_attach)


def remainder(reader: Reader, plan: Plan, applied: str) -> Differences:
    """Write the selected keys that the plan with the token `applied` has not written."""
    may_attach = _leases(reader)
    with open_plan(applied) as earlier:
        for row in islice(earlier.unwritten(), 1):
            check_cluster(reader, earlier, row.difference.key)
        for block in blocks(earlier.unwritten()):
            names = [change.key for row in block for change in row.difference.changes]
            current = dict(zip(names, reader.keys_at(names, 0), strict=True))
            for row in block:
                yield _again(row.difference, current, may_attach)


def _again(
    old: Difference, current: dict[bytes, Key | None], may_attach: Callable[[int], bool]
) -> Difference | None:
    """Compare a difference again. It loses the cautions that the user has accepted."""
    change, now = old.change, current[old.change.key]
    if old.origin:
        source = current[old.origin.key]
        found = move(source, change.key, now) if source else None
    elif change.value is None:
        found = difference(None, now, may_attach)
    else:
        found = difference(KeyFileEntry(change.key, change.value, change.lease, 0), now, may_attach)
    if found is None:
        return None
    has_changed = [one.base for one in found.changes] != [one.base for one in old.changes]
    found = replace(found, cautions=found.cautions & ~old.cautions)
    return found.with_caution(Caution.CHANGED, when=has_changed)


COMPARISONS: dict[str, Callable[..., Differences]] = {
    function.__name__: function
    for function in (
        *(delete_range, delete_listed, move_prefix, from_file),
        *(to_revision, before_revision, undo, remainder),
    )
}


def differences(reader: Reader, plan: Plan) -> Differences:
    """Run the plan's comparison, and record which cluster it is about."""
    facts = plan.facts
    for found in COMPARISONS[facts.comparison](reader, plan, **facts.arguments):
        if found and not facts.cluster_id:
            facts.cluster_id = reader.cluster_id(found.key)
        yield found
