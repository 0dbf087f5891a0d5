"""Computes the writes that an import, move, deletion, restore or undo of many keys needs.

The user previews these writes before they are sent, so they are stored in a plan (plan.py). Each
function in `COMPARISONS` compares the wanted keys with the cluster's current keys. It yields a
`Difference` (a planned write) for each key to change, and None for a key that needs no change. Keys
and prefixes in its arguments are escaped text (domain/byte_text.py).

The functions raise:

- `BadPlan` if the change is impossible;
- `KeyFileError` if the file to import is invalid;
- `Expired` if the plan of the job to undo or resume has been deleted;
- `ClusterError` if a read fails."""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import cache
from itertools import chain, groupby, islice
from typing import TypeVar

from console.cluster_api import Compacted, Denied, Reader
from console.cluster_api.limited_reader import try_limit_to_readable
from console.domain.byte_text import parse, show
from console.domain.history.key_filter import KeyFilter
from console.domain.paging import EVERYTHING
from console.domain.records import Event, Key, read_parts
from console.domain.transfer.differences import (
    WITH_LEASE,
    BadPlan,
    Caution,
    Difference,
    difference,
    move,
    with_old_key_restored,
)
from console.domain.transfer.prefixes import common_folder
from console.jobs.transfer.plan import Expired, Plan, open_plan
from kvserver.admin.batches import Change
from kvserver.admin.history.changes import paired
from kvserver.admin.imports.cluster_keys import ClusterKeys
from kvserver.admin.imports.key_files import KeyFileEntry, key_digest, read_entries, read_items
from kvserver.admin.imports.lists import Lists
from kvserver.admin.imports.naming import ROOT, Wording
from kvserver.admin.imports.plan import Missing, Row, Verdict, plan_import, syntax_warning
from kvserver.admin.imports.scope import ImportScope
from kvserver.client.key_ranges import KeyRange, after, one_key, prefix_range
from kvserver.limits import REQUEST_BYTES_MAX

NAMES_PER_CALL = 1000
VALUES_PER_CALL = 64
"""The number of values that one call reads. It is small, because a value may have a megabyte."""
WARNINGS_SHOWN = 5
IMPORTING = Wording(
    "import",
    '"Prefix in the file"',
    '"Also delete"',
    "Keys with a lease are written only if you select them",
)
COPYING = replace(IMPORTING, action="copy")
RESTORING = replace(IMPORTING, action="restore")

T = TypeVar("T")
Differences = Iterator[Difference | None]
RestoredKeys = Iterator[tuple[bytes, Difference | None]]
"""Each key that the source has or that is deleted, and its write."""


def walk(reader: Reader, keys: KeyRange, revision: int, *, has_values: bool) -> Iterator[Key]:
    """Yield the keys of a range at a revision, in order. Set `has_values` if you need the keys'
    leases, because etcd 3.7 and later omit them otherwise (spec/kv.md R11)."""
    limit = VALUES_PER_CALL if has_values else NAMES_PER_CALL
    parts = read_parts(lambda rest: reader.part(rest, limit, revision, has_values=has_values), keys)
    return chain.from_iterable(parts)


def blocks(items: Iterable[T], size: int = VALUES_PER_CALL) -> Iterator[list[T]]:
    rest = iter(items)
    while block := list(islice(rest, size)):
        yield block


def _versions(reader: Reader, names: Sequence[bytes], revision: int) -> dict[bytes, Key | None]:
    """Read keys at a revision (0: newest). Keys that are close together are read as one range,
    because each read of a past revision can be slow."""
    found: dict[bytes, Key | None] = {}
    if revision and names:
        with suppress(Denied):  # the keys in between may be unreadable
            keys = KeyRange(min(names), after(max(names)))
            part = reader.part(keys, 2 * len(names), revision, has_values=True)
            listed = {key.key: key for key in part.keys}
            last = max(listed, default=b"") if part.has_more else max(names)
            found = {name: listed.get(name) for name in names if name <= last}
    if rest := [name for name in names if name not in found]:
        found.update(zip(rest, reader.keys_at(rest, revision), strict=True))
    return found


def _lease_checker(reader: Reader) -> Callable[[int], bool]:
    """Return a function that checks whether a lease still exists. It caches its results."""
    return cache(lambda lease: not reader.lease_time(lease).is_gone)


def _no_lease(lease: int) -> bool:
    return False


def delete_range(reader: Reader, plan: Plan, prefix: str) -> Differences:
    name = parse(prefix)
    keys = prefix_range(name)
    plan.facts.listed_at = reader.newest_revision(keys)
    for key in walk(reader, keys, plan.facts.listed_at, has_values=True):
        found = difference(None, key, _no_lease)
        yield found.under(name) if found else None


def delete_listed(reader: Reader, plan: Plan, keys: list[str]) -> Differences:
    for key in reader.keys_at([parse(text) for text in keys], 0):
        yield difference(None, key, _no_lease)


def move_prefix(reader: Reader, plan: Plan, prefix: str, target: str) -> Differences:
    """Yield the differences that move the keys under `prefix` to `target`.

    All keys are read at one revision, so the prefixes may overlap, as in /a/ to /a/old/. Raises
    `BadPlan` if a key would be both moved and replaced."""
    source = parse(prefix)
    new = parse(target)
    revision = reader.newest_revision(prefix_range(source))
    for block in blocks(walk(reader, prefix_range(source), revision, has_values=True)):
        names = [new + key.key.removeprefix(source) for key in block]
        existing = _versions(reader, names, revision)
        for key, name in zip(block, names, strict=True):
            if existing[name] and name.startswith(source):
                raise BadPlan(
                    f"the source and the destination overlap at the key {show(name)}: move the "
                    "keys to a temporary folder first"
                )
            yield move(key, name, existing[name]).under(source)


def _entry_difference(
    entry: KeyFileEntry, now: Key | None, may_attach: Callable[[int], bool], *, restores: bool
) -> Difference | None:
    found = difference(entry, now, may_attach, restores=restores)
    if found is None:
        return None
    return found.with_caution(Caution.LARGE, when=found.change.size_bytes > REQUEST_BYTES_MAX)


def _cluster_keys(reader: Reader) -> ClusterKeys[Key]:
    def names(ranges: Sequence[KeyRange], limit: int) -> Iterator[bytes]:
        for keys in ranges:
            if limit:
                yield from (key.key for key in reader.part(keys, limit).keys)
            else:
                yield from (key.key for key in walk(reader, keys, 0, has_values=False))

    def under(prefix: bytes) -> Iterator[Key]:
        return walk(reader, prefix_range(prefix), 0, has_values=True)

    def newest_revision(key: bytes) -> int:
        return reader.newest_revision(one_key(key))

    return ClusterKeys(lambda keys: reader.keys_at(keys, 0), names, under, newest_revision, Denied)


def from_upload(
    reader: Reader, plan: Plan, kind: str, stripped: str, prefix: str, *, deletes: bool
) -> Differences:
    """Yield the differences that import the plan's source file, as `kvctl import` does.

    `kind` is the file's format. `prefix` replaces `stripped` in the file's keys. With `deletes`,
    the other keys under `prefix` are deleted."""
    target = parse(prefix)
    scope = ImportScope(target, [target] if deletes else [], parse(stripped), wording=IMPORTING)
    return _imported(reader, plan, kind, scope, _lease_checker(reader))


def from_copy(
    reader: Reader, plan: Plan, source_prefix: str, prefix: str, *, deletes: bool, spared: list[str]
) -> Differences:
    """Yield the differences that import the plan's source file, which has the keys under
    `source_prefix`, to `prefix`. With `deletes`, the other keys under `prefix` are deleted, except
    those under `spared`."""
    target = parse(prefix)
    _require_keys(plan, source_prefix)
    scope = ImportScope(
        target,
        [target] if deletes else [],
        parse(source_prefix) or (ROOT if target else b""),
        spared=list(map(parse, spared)),
        wording=COPYING,
    )
    for found in _imported(reader, plan, "ndjson", scope, _no_lease):
        yield found.under(target) if found else None


def _imported(
    reader: Reader, plan: Plan, kind: str, scope: ImportScope, may_attach: Callable[[int], bool]
) -> Differences:
    """Yield the differences of `plan_import`, and record its verdict in the plan."""
    warnings = []
    folder = None
    cluster = _cluster_keys(reader)
    with plan.source_path.open("rb") as file:
        items = read_items(file, kind, must_be_complete=bool(scope.pruned))
        for step in plan_import([("", items)], scope, cluster):
            match step:
                case Row(entry, now):
                    folder = common_folder(entry.key if folder is None else folder, entry.key)
                    # A key in another folder would vanish with its original.
                    attaches = _no_lease if entry.is_renamed else may_attach
                    found = _entry_difference(entry, now, attaches, restores=False)
                    before = now.value if now else None
                    if found and (warning := syntax_warning(entry.key, before, entry.value)):
                        warnings.append(f"The new value of {show(entry.key[:200])} has {warning}.")
                    yield found
                case Missing(now):
                    yield difference(None, now, _no_lease)
                case Verdict():
                    plan.record_verdict(step, cluster.compared_at)
    plan.facts.folder = show(scope.naming.prefix or folder or b"")
    plan.facts.notes += warnings[:WARNINGS_SHOWN]
    if len(warnings) > WARNINGS_SHOWN:
        plan.facts.notes.append(f"In all, {len(warnings):,} new values have syntax errors.")


def _require_keys(plan: Plan, source_prefix: str) -> None:
    """Raise `BadPlan` if the plan's source file is empty."""
    if not plan.source_path.stat().st_size:
        where = f" under {source_prefix}" if source_prefix else ""
        # The notes may say why, for example that a backup was paused at the requested time.
        sentences = [f"the source has no keys{where}.", *plan.facts.notes]
        raise BadPlan(" ".join(sentences).removesuffix("."))


def from_backup(
    reader: Reader, plan: Plan, prefix: str, *, deletes: bool, since: int = 0
) -> Differences:
    """Yield the differences that restore the keys in the plan's source file, with their leases.

    With `deletes`, the other keys under `prefix` are deleted, and the file may be empty: the folder
    may have been empty at that time. With `since`, the file has only the keys that this revision
    has replaced."""
    name = parse(prefix)
    if not deletes:
        _require_keys(plan, prefix)
    compared_at = reader.newest_revision(prefix_range(name))
    rows = _backup_rows(reader, plan, name, deletes)
    return _restored(reader, plan, name, compared_at, rows, since)


def _backup_rows(reader: Reader, plan: Plan, prefix: bytes, deletes: bool) -> RestoredKeys:
    may_attach = _lease_checker(reader)
    seen: set[bytes] = set()
    with plan.source_path.open("rb") as file:
        for entry, now in _cluster_keys(reader).paired(read_entries(file, "ndjson")):
            seen.add(key_digest(entry.key))
            yield entry.key, _entry_difference(entry, now, may_attach, restores=True)
    if deletes:
        listed = walk(reader, prefix_range(prefix), 0, has_values=False)
        for names in blocks(key.key for key in listed if key_digest(key.key) not in seen):
            for name, now in zip(names, reader.keys_at(names, 0), strict=True):
                yield name, difference(None, now, _no_lease)


def to_revision(
    reader: Reader, plan: Plan, prefix: str, revision: int, *, deletes: bool
) -> Differences:
    """Yield the differences that restore the keys under `prefix` to their state at `revision`.
    With `deletes`, keys that didn't exist at `revision` are deleted."""
    name = parse(prefix)
    newest = reader.newest_revision(prefix_range(name))
    rows = _revision_rows(reader, name, (revision, newest), deletes)
    return _restored(reader, plan, name, newest, rows)


def _revision_rows(
    reader: Reader, prefix: bytes, revisions: tuple[int, int], deletes: bool
) -> RestoredKeys:
    """Values are read only for keys whose mod_revision has changed (spec/kv.md M4)."""
    may_attach = _lease_checker(reader)
    listings = (walk(reader, prefix_range(prefix), at, has_values=False) for at in revisions)
    for block in blocks(paired(*listings)):
        names = []
        for key, before, later in block:
            if before and later and before.mod_revision == later.mod_revision:
                yield key, None
            elif before or deletes:
                names.append(key)
        old, now = (_versions(reader, names, at) for at in revisions)
        for key in names:
            yield key, difference(old[key], now[key], may_attach, restores=True)


def _restored(
    reader: Reader, plan: Plan, prefix: bytes, compared_at: int, rows: RestoredKeys, since: int = 0
) -> Differences:
    """Yield the differences of a restore, and record whether it would mix the items of a list."""
    lists = Lists(prefix, RESTORING)
    for key, found in rows:
        lists.add(key, is_changed=found is not None and not found.cautions & WITH_LEASE)
        if found and found.cautions & WITH_LEASE:
            lists.withheld.add(key)
        yield found.under(prefix) if found else None
    refusals, objections, units = lists.judge(_cluster_keys(reader), since=since)
    plan.record_verdict(Verdict(refusals, objections, [], units), compared_at)


def _is_as_written(write: Change, old: Key | None, now: Key | None) -> bool:
    """Whether a key has the value and the lease that a past write gave it. `old` is the key before
    that write. Revisions aren't compared, because an undo and a redo change them too."""
    if now is None:
        return write.value is None
    lease = old.lease if old and write.keeps_lease else write.lease
    return (now.value, now.lease) == (write.value, lease)


def _undo_differences(
    reader: Reader,
    steps: Iterable[list[Change]],
    before: int,
    may_attach: Callable[[int], bool],
    *,
    moves_edits: bool,
) -> Differences:
    """Yield the differences that restore the keys of one transaction to the revision `before`.

    A step is either one write, or the two writes of a move: the new name, then the old name. A move
    is undone by moving the key back. A key that was edited after its move is moved back only with
    `moves_edits`, and then keeps the edit."""
    for block in blocks(steps):
        old: dict[bytes, Key | None] = {}
        now: dict[bytes, Key | None] = {}
        for position in (0, 1):  # new and old names are in different ranges
            names = [step[position].key for step in block if position < len(step)]
            old |= _versions(reader, names, before)
            now |= _versions(reader, names, 0)
        for step in block:
            found = [
                difference(old[write.key], now[write.key], may_attach, restores=True)
                for write in step
            ]
            is_intact = [_is_as_written(write, old[write.key], now[write.key]) for write in step]
            is_move = len(step) == 2
            if is_move and any(found):
                new_name, old_name = step
                moved = now[new_name.key]
                if moved and (moves_edits or is_intact[0]):
                    back = move(moved, old_name.key, now[old_name.key])
                    found = [with_old_key_restored(back, old[moved.key], may_attach)]
            has_changed = not all(is_intact)
            for undoing in found:
                yield undoing.with_caution(Caution.CHANGED, when=has_changed) if undoing else None


def _guard_units(reader: Reader, plan: Plan, units: Iterable[bytes]) -> None:
    newest = 0
    for unit in units:
        newest = newest or reader.newest_revision(prefix_range(unit))
        plan.facts.lists.setdefault(show(unit), newest)


def _rest_of_units(reader: Reader, plan: Plan, units: dict[bytes, int]) -> Iterator[Difference]:
    """Yield the differences that restore each list or item to its revision in `units`. An undo
    would mix two items unless it also reverts what others have changed there since."""
    for unit, before in units.items():
        revisions = (before, plan.facts.lists[show(unit)])
        rows = _revision_rows(reader, unit, revisions, deletes=True)
        yield from (found.with_caution(Caution.CHANGED, when=True) for _, found in rows if found)


def _steps_of(events: Iterable[Event]) -> list[list[Change]]:
    """Group the events of one revision into steps to undo. A put and a deletion with the same value
    and lease form one step, a move. Every other event is a separate step."""
    steps: list[list[Change]] = []
    unpaired: dict[tuple[bool, bytes, int], deque[list[Change]]] = defaultdict(deque)
    for event in events:
        now = event.now
        step = [Change(event.key, 0, now.value, now.lease) if now else Change(event.key, 0, None)]
        version = event.prev if event.is_delete else event.now
        if version:
            content = (key_digest(version.value or b""), version.lease)
            if counterparts := unpaired.get((not event.is_delete, *content)):
                position = 1 if event.is_delete else 0  # a move lists its put first
                counterparts.popleft().insert(position, step[0])
                continue
            unpaired[event.is_delete, *content].append(step)
        steps.append(step)
    return steps


def _events_at(reader: Reader, revision: int) -> Iterable[Event]:
    """Read the events of a revision.

    The keys' previous versions are slow to read, and are needed only to detect moves. They are
    therefore skipped if the revision has only puts or only deletions."""
    scan = reader.scan(EVERYTHING, start=revision, until=revision).without_prev()
    events = list(scan)
    if scan.covered().is_complete and len({event.is_delete for event in events}) == 1:
        return events
    return reader.events_at(EVERYTHING, revision)


def before_revision(
    reader: Reader,
    plan: Plan,
    start: str,
    end: str,
    revision: int,
    *,
    only_deleted: bool,
    hidden_keys: Sequence[str] = (),
    hidden_prefixes: Sequence[str] = (),
    text: str = "",
) -> Differences:
    """Yield the differences that undo what `revision` did to the key range from `start` to `end`,
    including moves into and out of the range. Keys that the etcd user may not read are left out.

    With `only_deleted`, only the revision's deletions are undone. The last three arguments are
    those of a `KeyFilter`; the keys that it hides are left out too."""
    reader = try_limit_to_readable(reader)
    keys = KeyRange(parse(start), parse(end))
    key_filter = KeyFilter(
        tuple(map(parse, hidden_keys)), tuple(map(parse, hidden_prefixes)), parse(text)
    )
    reader.count(keys, revision)  # fails for a future revision
    # Read all events before reading any keys, so that the watch for the events can't time out.
    events = list(_events_at(reader, revision))
    steps = _steps_of(event for event in events if event.is_delete or not only_deleted)
    inside = [
        step
        for step in steps
        if any(write.key in keys and key_filter.shows(write.key) for write in step)
    ]
    undone = {write.key for step in inside for write in step}
    lists = Lists(parse(plan.facts.folder), RESTORING)
    for event in events:
        lists.add(event.key, is_changed=event.key in undone)
    units = dict.fromkeys(lists.items(), revision - 1)
    _guard_units(reader, plan, units)
    yield from _undo_differences(
        reader, inside, revision - 1, _lease_checker(reader), moves_edits=False
    )
    yield from (found for found in _rest_of_units(reader, plan, units) if found.key not in undone)
    if len(inside) < len(steps) and not only_deleted:
        plan.facts.notes.append(
            f"Revision {revision} also changed keys that are hidden or in other folders. "
            "They stay as they are."
        )


def check_cluster(reader: Reader, plan: Plan, key: bytes) -> None:
    """Raise `BadPlan` if the connection's cluster isn't the one that `plan` was computed for. The
    etcd user must have read permission on `key`."""
    if reader.cluster_id(key) != plan.facts.cluster_id:
        raise BadPlan(
            "this change can't be made, because the connection now leads to another cluster than "
            "the one it was previewed on. Check the connection's endpoints"
        )


def undo(reader: Reader, plan: Plan, applied: list[str]) -> Differences:
    """Yield the differences that undo a job's writes, including those with an unknown outcome.

    `applied` has the plan tokens of that job and of the jobs that resumed it, newest first."""
    seen: set[bytes] = set()
    units: dict[bytes, int] = {}
    undone = (_undo_differences_of_plan(reader, plan, token, units) for token in applied)
    try:
        for found in chain(chain.from_iterable(undone), _rest_of_units(reader, plan, units)):
            names = {key_digest(change.key) for change in found.changes} if found else set()
            if seen.isdisjoint(names):
                seen |= names
                yield found
    except (Compacted, Expired):
        if not seen:
            raise
        plan.facts.notes.append(
            "This undoes only the later part of the change. The earlier part is more than a day "
            "old, or its history has been compacted."
        )
    else:
        if len(applied) > 1:
            plan.facts.notes.append(f"The change's {len(applied)} jobs are undone together.")


def _undo_differences_of_plan(
    reader: Reader, plan: Plan, token: str, units: dict[bytes, int]
) -> Differences:
    """Also add the lists and items to `units`, with the revision before their first write."""
    may_attach = _lease_checker(reader)
    with open_plan(token) as earlier:
        first = next(earlier.sent(), None)
        if first is not None:
            check_cluster(reader, earlier, first.difference.key)
        unit_of = earlier.list_guard().unit_of
        units |= {unit: row.before for row in earlier.sent() if (unit := unit_of(row.key))}
        _guard_units(reader, plan, units)
        for before, rows in groupby(earlier.sent(), lambda row: row.before):
            steps = (row.difference.changes for row in rows)
            yield from _undo_differences(reader, steps, before, may_attach, moves_edits=True)


def remainder(reader: Reader, plan: Plan, applied: str) -> Differences:
    """Yield the differences that resume a stopped job: the keys that were selected but not written.
    `applied` is the token of that job's plan."""
    may_attach = _lease_checker(reader)
    with open_plan(applied) as earlier:
        plan.facts.source = earlier.facts.source
        guard = earlier.list_guard()
        for row in earlier.sent():
            if row.is_written:
                guard.note_written([row.difference.change], row.before + 1)
        plan.facts.arguments = earlier.facts.arguments | plan.facts.arguments
        first = next(earlier.unwritten(), None)
        if first is not None:
            check_cluster(reader, earlier, first.difference.key)
        for block in blocks(earlier.unwritten()):
            names = [change.key for row in block for change in row.difference.changes]
            current = dict(zip(names, reader.keys_at(names, 0), strict=True))
            for row in block:
                found = _recompute_difference(row.difference, current, may_attach)
                if row.before and not found and (now := current[row.key]):  # only unconfirmed
                    guard.note_written([row.difference.change], now.mod_revision)
                yield found
        plan.facts.lists = {show(unit): revision for unit, revision in guard.revisions.items()}


def _recompute_difference(
    old: Difference, current: dict[bytes, Key | None], may_attach: Callable[[int], bool]
) -> Difference | None:
    """Recompute the planned write `old` against the `current` keys. Return None if there is nothing
    left to write. The result doesn't repeat the cautions of `old`, because the user has accepted
    them."""
    change = old.change
    now = current[old.change.key]
    if origin := old.origin:  # a move; `origin` deletes the old key or restores its earlier value
        source = current[origin.key]
        value = origin.value
        previous = None if value is None else KeyFileEntry(origin.key, value, origin.lease)
        found = (
            with_old_key_restored(move(source, change.key, now), previous, may_attach)
            if source
            else None
        )
    elif change.value is None:
        found = difference(None, now, may_attach)
    else:
        wanted = KeyFileEntry(change.key, change.value, change.lease)
        found = difference(wanted, now, may_attach, restores=old.is_permanent_put)
    if found is None:
        return None
    current_mod_revisions = [write.base for write in found.changes]
    previewed_mod_revisions = [write.base for write in old.changes]
    has_changed = current_mod_revisions != previewed_mod_revisions
    found = replace(found, cautions=found.cautions & ~old.cautions)
    return found.with_caution(Caution.CHANGED, when=has_changed)


COMPARISONS: dict[str, Callable[..., Differences]] = {
    function.__name__: function
    for function in (
        delete_range,
        delete_listed,
        move_prefix,
        from_upload,
        from_copy,
        from_backup,
        to_revision,
        before_revision,
        undo,
        remainder,
    )
}


def differences(reader: Reader, plan: Plan) -> Differences:
    """Yield the differences of the plan's comparison, and store the cluster's ID in
    `plan.facts`."""
    facts = plan.facts
    for found in COMPARISONS[facts.comparison](reader, plan, **facts.arguments):
        if found and not facts.cluster_id:
            facts.cluster_id = reader.cluster_id(found.key)
        yield found
