"""Keeps an import, copy or restore from mixing the items of a list.

An item is known only by its position. If `routes/0/path` changes and `routes/0/public` stays, one
route gets the field of another. So there is one rule: each *unit* ends as it is in the source, or
stays as it was. A unit is a list that a file spells out, or any other folder with an item 0 in the
source or in the cluster. Such a folder may also hold independent records, so the user can overrule
the rule for it.

If the folder also has other names, or the user can't read all of it, each item is a unit."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from functools import partial
from typing import NamedTuple

from kvserver.admin.batches import OPS_MAX, Change, txn_of
from kvserver.admin.imports.cluster_keys import ClusterKeys, K
from kvserver.admin.imports.key_files import KeyValue, key_digest
from kvserver.admin.imports.naming import KEYS_SHOWN, Wording, folders_of, key_text, keys_text
from kvserver.client.key_ranges import KeyRange, prefix_range
from kvserver.client.txn import Compare, Get, Txn

NUMBER = re.compile(rb"([0-9]+)(?:/|\Z)")
FIRST_ITEM = re.compile(rb"0+(?:/0+)*(?:\Z|/(?![0-9]+(?:/|\Z)))")
"""Matches `0/path` and `0/0`, but not a part of an address, such as `0/0/7`."""


def unit_in(units: Container[bytes], key: bytes) -> bytes:
    """Return the one of `units` that a key belongs to, or b""."""
    return next((folder for folder in folders_of(key + b"/") if folder in units), b"")


def mixed_units(
    unit_of: Callable[[bytes], bytes], changed: Iterable[bytes], left: Iterable[bytes]
) -> dict[bytes, list[bytes]]:
    """Return the units that break the rule, with their keys in `left`. Of the keys that differ from
    the source, `changed` are written or deleted, and `left` are not."""
    units = set(map(unit_of, changed)) - {b""}
    mixed = defaultdict(list)
    for key in left:
        if (unit := unit_of(key)) in units:
            mixed[unit].append(key)
    return mixed


class ListVerdict(NamedTuple):
    refusals: list[str]
    objections: list[str]
    units: list[bytes]


class Lists:
    """Finds the units of one change of the keys under `prefix`. If that names an item, the item is
    compared with its source too, but its keys can be selected separately."""

    def __init__(self, prefix: bytes, wording: Wording) -> None:
        self.spelled_out: dict[bytes, int] = {}
        """The length of each list that a file spells out, by its folder."""
        self.changed: list[bytes] = []
        """The keys that are written or deleted."""
        self.withheld: set[bytes] = set()
        """The keys that an option or a lease keeps from being written."""
        self._prefix = prefix
        self._wording = wording
        self._numbered: set[bytes] = set()
        self._known: set[bytes] = set()
        self._items: set[bytes] = set()

    def add(self, key: bytes, *, is_changed: bool) -> None:
        """Note a key that the source has, or that is deleted."""
        if items := [item for _, item in _numbers(key)]:
            self._items.update(items)
            self._known.add(key_digest(key))
            self._note_first_items(key)
            if is_changed:
                self.changed.append(key)

    def items(self) -> list[bytes]:
        """Return the changed items that have keys below them."""
        items = ((key, self._item_of(key)) for key in self.changed)
        return sorted({item for key, (_, item) in items if item and key.startswith(item)})

    def judge(
        self, cluster: ClusterKeys[K], *, only_new: bool = False, since: int = 0
    ) -> ListVerdict:
        """Say how the change breaks the rule. Unless the change is `only_new`, a list that a file
        spells out can't stay as it was, because the file may only have shortened it. A source
        with `since` lacks the keys that are older than that revision, because they are the same."""
        changed = self.changed + [folder + b"0" for folder in self.spelled_out if not only_new]
        folders = sorted({folder for key in changed for folder, _ in _numbers(key)})
        firsts = [KeyRange(one + b"0", one + b"1") for one in folders if one not in self._numbered]
        for name in cluster.readable_names(firsts, 1):
            self._note_first_items(name)
        units, names = self._units(cluster, changed)
        is_item = any(
            folder in self._numbered and item == self._prefix
            for folder, item in _numbers(self._prefix)
        )
        if is_item and changed:
            names += cluster.readable_names([prefix_range(self._prefix)])
            changed.append(self._prefix)

        def unit_of(key: bytes) -> bytes:
            return unit_in(units, key) or (self._prefix if is_item else b"")

        unknown = [name for name in names if key_digest(name) not in self._known and unit_of(name)]
        # etcd omits leases from a list of names.
        found = cluster.readable_keys(unknown)
        left = [kv.key for kv in found if kv.mod_revision >= since and self._is_left_behind(kv)]
        mixed = mixed_units(unit_of, changed, sorted({*self.withheld, *left}))
        # A user who overrules an objection says that the folder has independent records. Other
        # clients may then go on adding records, so the folder is no longer a unit.
        changed_units = units & set(map(unit_of, self.changed))
        verdict = ListVerdict([], [], sorted(changed_units - mixed.keys()))
        for unit, keys in mixed.items():
            texts = verdict.refusals if unit in self.spelled_out else verdict.objections
            if len(texts) < KEYS_SHOWN:
                texts.append(self._text(unit, keys, only_new))
        return verdict

    def _is_left_behind(self, kv: KeyValue) -> bool:
        """A key that ends in a slash marks a folder. One with a lease belongs to a running program,
        so it counts only inside an item that the change has too."""
        items = [item for _, item in _numbers(kv.key)]
        if kv.key.endswith(b"/") or not items:
            return False
        return not kv.lease or items[-1] in self._items

    def _units(
        self, cluster: ClusterKeys[K], changed: list[bytes]
    ) -> tuple[set[bytes], list[bytes]]:
        """Return the changed units, and at least the names that the cluster has in them."""
        items = {self._item_of(key) for key in changed} - {(b"", b"")}
        lists = {folder for folder, _ in items}
        try:
            names = list(cluster.names(list(map(prefix_range, sorted(lists))), 0))
            children = ((name, unit_in(lists, name)) for name in names)
            lists -= {
                folder
                for name, folder in children
                if name != folder and not NUMBER.match(name, len(folder))
            }
        except cluster.denied:
            names = [kv.key for _, item in sorted(items) for kv in cluster.required_keys(item)]
            lists.clear()
        lists.update(self.spelled_out)
        return {folder if folder in lists else item for folder, item in items}, names

    def _text(self, unit: bytes, keys: list[bytes], only_new: bool) -> str:
        words = self._wording
        name = key_text(unit)
        leaves = f"the {words.action} would leave {keys_text(keys)} behind"
        advice = (
            f"Delete these keys first, or use {words.prune} to delete all keys without a lease "
            "that aren't in the source"
        )
        if only_new or not self.withheld.isdisjoint(keys):
            advice = words.exclude.format(name)
        if unit in self.spelled_out:
            return f"the list {name} is replaced as a whole, but {leaves}. {advice}"
        return (
            f"{name} looks like a list or an item of one, but {leaves}, which could mix old and "
            f"new items. If these are independent records, confirm the {words.action}. If it is "
            f"a list: {advice}"
        )

    def _note_first_items(self, key: bytes) -> None:
        for folder, _ in _numbers(key):
            if FIRST_ITEM.match(key, len(folder)):
                self._numbered.add(folder)

    def _item_of(self, key: bytes) -> tuple[bytes, bytes]:
        """Return the folders of a key's outermost list under the prefix, and of its item."""
        for folder, item in _numbers(key):
            is_list = folder in self.spelled_out or folder in self._numbered
            if is_list and len(folder) >= len(self._prefix):
                return folder, item
        return b"", b""


def _numbers(key: bytes) -> Iterator[tuple[bytes, bytes]]:
    """For each name in a key that is a number, yield its parent folder and its own."""
    for folder in folders_of(key):
        if number := NUMBER.match(key, len(folder)):
            yield folder, folder + number[1] + b"/"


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
