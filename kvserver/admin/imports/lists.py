"""Keeps an import, copy or restore from mixing the items of a list.

An item is known only by its position. If `routes/0/path` changes and `routes/0/public` stays, one
route gets the field of another. So there is one rule: each *unit* ends as it is in the source, or
stays as it was. A unit is one of these, whichever is outermost:

- a list that a file spells out, such as `routes/`;
- an item of any other folder that has an item 0, such as `routes/1/`. An export doesn't say whether
  such a folder is a list or has independent records, so its items can be changed separately.

Keys with a lease belong to running programs, and not to a unit."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from functools import partial

from kvserver.admin.batches import OPS_MAX, Change, txn_of
from kvserver.admin.imports.cluster_keys import ClusterKeys, K
from kvserver.admin.imports.key_files import key_digest
from kvserver.admin.imports.naming import KEYS_SHOWN, Wording, folders_of, key_text, keys_text
from kvserver.client.key_ranges import KeyRange, prefix_range
from kvserver.client.txn import Compare, Get, Txn

NUMBER = re.compile(rb"([0-9]+)(?:/|\Z)")
FIRST_ITEM = re.compile(rb"0+(?:/0+)*(?:\Z|/(?![0-9]+(?:/|\Z)))")
"""Matches `0/path` and `0/0`, but not a part of an address, such as `0/0/7`."""
PADDING = re.compile(rb"(?<=/)0+(?=[0-9]+/\Z)")


def unit_in(units: Container[bytes], key: bytes) -> bytes:
    """Return the one of `units` that a key belongs to, or b""."""
    return next((folder for folder in folders_of(key + b"/") if folder in units), b"")


def mixed_units(
    unit_of: Callable[[bytes], bytes], changed: Iterable[bytes], left: Iterable[bytes]
) -> dict[bytes, list[bytes]]:
    """Return the units that break the rule, with their keys in `left`. Of the keys that differ from
    the source, `changed` are written or deleted, and `left` are not. Item 01 is also item 1."""
    units = {PADDING.sub(b"", unit): unit for unit in map(unit_of, changed) if unit}
    mixed = defaultdict(list)
    for key in left:
        if unit := units.get(PADDING.sub(b"", unit_of(key))):
            mixed[unit].append(key)
    return mixed


class Lists:
    """Finds the units of one change. A list that contains `prefix` doesn't count, because the user
    has then chosen an item."""

    def __init__(self, prefix: bytes, wording: Wording) -> None:
        self.spelled_out: dict[bytes, int] = {}
        """The length of each list that a file spells out, by its folder."""
        self.changed: list[bytes] = []
        """The keys that are written or deleted."""
        self.withheld: set[bytes] = set()
        """The keys that an option keeps from being written."""
        self._prefix = prefix
        self._wording = wording
        self._numbered: set[bytes] = set()
        self._known: set[bytes] = set()

    def add(self, key: bytes, *, is_changed: bool) -> None:
        """Note a key that the source has, or that is deleted."""
        for folder, _ in self._numbers(key):
            self._known.add(key_digest(key))
            if FIRST_ITEM.match(key, len(folder)):
                self._numbered.add(folder)
        if is_changed and any(self._numbers(key)):
            self.changed.append(key)

    def units(self) -> list[bytes]:
        """Return the changed units, except items that are a single key."""
        return sorted({unit for key in self.changed if (unit := self._folder_of(key))})

    def refusals(
        self, cluster: ClusterKeys[K], *, only_new: bool = False, since: int = 0
    ) -> list[str]:
        """Say how the change breaks the rule. Unless the change is `only_new`, a list that a file
        spells out can't stay as it was, because the file may only have shortened it. A source
        with `since` lacks the keys that are older than that revision, because they are the same."""
        changed = self.changed + [folder + b"0" for folder in self.spelled_out if not only_new]
        newer = (kv.key for kv in self._unknown_keys(cluster, changed) if kv.mod_revision >= since)
        left = sorted({*self.withheld, *newer})
        mixed = mixed_units(self._unit_of, changed, left)
        return [self._refusal(unit, keys, only_new) for unit, keys in mixed.items()][:KEYS_SHOWN]

    def _refusal(self, unit: bytes, keys: list[bytes], only_new: bool) -> str:
        words = self._wording
        name = key_text(unit)
        is_list = unit in self.spelled_out
        if only_new or not self.withheld.isdisjoint(keys):
            advice = f"To leave all of it unchanged, add --exclude {name}"
        else:
            record = (
                f"If it is a record that should keep its other keys, {words.action} that record "
                f"alone, with {words.prefix.format(name)}. Otherwise, delete"
            )
            advice = (
                f"{'Delete' if is_list else record} these keys first, or use {words.prune} to "
                "delete all keys that aren't in the source"
            )
        return (
            f"the {'list' if is_list else 'numbered item'} {name} is replaced as a whole, but the "
            f"{words.action} would leave {keys_text(keys)} behind. {advice}"
        )

    def _unknown_keys(self, cluster: ClusterKeys[K], changed: list[bytes]) -> Iterator[K]:
        """Yield the keys of the changed units that the source lacks, and that aren't deleted."""
        folders = sorted({self._item_of(key)[0] for key in changed} - {b""})
        ranges = [KeyRange(folder + b"0", folder + b":") for folder in folders]  # : follows 9
        try:
            names = list(cluster.names(ranges, 0))
        except cluster.denied:  # the user may have permission for only some items
            units = sorted(set(map(self._folder_of, changed)) - {b""})
            names = [kv.key for unit in units for kv in cluster.required_keys(unit)]
        unknown = [key for key in names if key_digest(key) not in self._known]
        for keys in mixed_units(self._unit_of, changed, unknown).values():
            # etcd omits leases from a list of names. A key that ends in a slash marks a folder.
            found = cluster.readable_keys(keys)
            yield from (kv for kv in found if not kv.lease and not kv.key.endswith(b"/"))

    def _numbers(self, key: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yield each name in a key that is a number, after its folder."""
        for folder in folders_of(key):
            if len(folder) >= len(self._prefix) and (number := NUMBER.match(key, len(folder))):
                yield folder, number[1]

    def _item_of(self, key: bytes) -> tuple[bytes, bytes]:
        for folder, number in self._numbers(key):
            if folder in self.spelled_out or folder in self._numbered:
                return folder, number
        return b"", b""

    def _unit_of(self, key: bytes) -> bytes:
        folder, number = self._item_of(key)
        return folder + number + b"/" if folder and folder not in self.spelled_out else folder

    def _folder_of(self, key: bytes) -> bytes:
        unit = self._unit_of(key)
        return unit if key.startswith(unit) else b""


class ListGuard:
    """Makes a transaction fail if another client has written into one of its units. `revisions` has
    the revision at which each unit was compared, or at which this change has last written it."""

    def __init__(self, revisions: dict[bytes, int]) -> None:
        self.revisions = revisions
        self.unit_of = partial(unit_in, revisions)

    def txn_of(self, batch: Sequence[Change]) -> Txn:
        """Like `batches.txn_of`, but also compare and read the units."""
        units = self.units(batch)
        guards, writes, reads = txn_of(batch)
        if len(batch) + len(units) > OPS_MAX:
            # A unit's comparison misses only deletions. A put that keeps a lease fails after one.
            guards, _, reads = txn_of(
                [
                    change
                    for change in batch
                    if not change.key.startswith(units)
                    or (change.kind == "change" and not change.keeps_lease)
                ]
            )
        for unit in units:
            keys = prefix_range(unit)
            guards += (Compare(keys.start, "mod", "<", self.revisions[unit] + 1, keys.end),)
            reads += (Get(keys.start, keys.end, keys_only=True),)
        return Txn(guards, writes, reads)

    def note_written(self, batch: Sequence[Change], revision: int) -> None:
        for unit in self.units(batch):
            self.revisions[unit] = max(self.revisions[unit], revision)

    def broken_units(self, mod_revisions: dict[bytes, int]) -> set[bytes]:
        """Return the units that another client has written, given the current keys."""
        units = ((self.unit_of(key), revision) for key, revision in mod_revisions.items())
        return {unit for unit, revision in units if unit and revision > self.revisions[unit]}

    def units(self, batch: Sequence[Change]) -> tuple[bytes, ...]:
        return tuple(sorted({self.unit_of(change.key) for change in batch} - {b""}))
