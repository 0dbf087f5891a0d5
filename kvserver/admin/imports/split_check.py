"""Checks that the cluster's keys allow a file's mappings and lists to be split into keys.

Each of these mistakes would leave a program with a mixture of old and new settings:

- The key of a mapping or list holds a JSON document, which the program would go on reading.
- A list isn't replaced as a whole, because old keys below it would stay, or a part of it is
  excluded. Its items are known only by their positions, so those keys could join another item."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import TypeVar

from kvserver.admin.imports.key_files import KeyFileError, KeyValue
from kvserver.admin.imports.key_mappings import item_digits
from kvserver.admin.imports.scope import ImportScope, key_text
from kvserver.admin.values.value_check import is_json
from kvserver.client.key_ranges import KeyRange, prefix_range

T = TypeVar("T")
R = TypeVar("R")
READS_PER_CALL = 64
KEYS_SHOWN = 30
ITEM_NUMBER = re.compile(rb"([0-9]{1,9})(?:/|\Z)")


class SurplusItems(KeyFileError):
    """A list has keys in the cluster that the import would leave behind."""


@dataclass(frozen=True, slots=True)
class ClusterKeys:
    """How a program reads the cluster. `get` returns keys by name, with None for a missing key, and
    `names` returns the names in ranges. Both raise `denied` if the user lacks a permission."""

    get: Callable[[Sequence[bytes]], Iterable[KeyValue | None]]
    names: Callable[[Sequence[KeyRange]], Iterable[bytes]]
    denied: type[Exception]

    def exists(self, folder: bytes) -> bool:
        """Whether the user can see a key in a folder, or a key with the folder's name."""
        keys = _permitted(self.get, [folder.removesuffix(b"/") or folder], self.denied)
        return any(keys) or any(_permitted(self.names, [prefix_range(folder)], self.denied))


def check_splits(
    scope: ImportScope, cluster: ClusterKeys, prune_option: str, *, only_new: bool = False
) -> None:
    """Raise `KeyFileError` for any of the mistakes. `prune_option` names the place where the
    user asks for deletions. An import of `only_new` keys doesn't shorten lists."""
    if documents := _documents(scope, cluster):
        raise KeyFileError(
            f"the import would split a mapping or list into separate keys, but the cluster has a "
            f"JSON document at {_listed(documents)}. Nothing was changed. To keep a document, "
            'write the file as a list of entries, such as [{"key": "NAME", "value": {"a": 1}}], or '
            "put the document's JSON in quotes. To replace a document with separate keys, delete "
            "its key first"
        )
    lists = {
        key.removesuffix(b"/") + b"/": length
        for key, length in scope.splits.items()
        if length is not None
    }
    for excluded in scope.excluded:
        if folder := next(_lists_above(excluded[:-1], lists), None):
            raise KeyFileError(
                f"{key_text(excluded)} is part of a list, whose items get other numbers when it "
                f"changes. Nothing was changed. Exclude the whole list, {key_text(folder)}"
            )
    if surplus := _surplus_items(scope, cluster, lists, only_new):
        raise SurplusItems(
            "a list is replaced as a whole, but the import would leave "
            f"{_listed(surplus)} behind. Nothing was changed. Delete these keys first, or use "
            f"{prune_option} to delete all keys that aren't in the file"
        )


def _documents(scope: ImportScope, cluster: ClusterKeys) -> list[bytes]:
    # The keys below `a/` are also below `a`. If the import writes the key too, both are wanted.
    names = {name for key in scope.splits for name in (key, key.removesuffix(b"/"))}
    unwritten = sorted(name for name in names if name and not scope.has(name))
    found = _permitted(cluster.get, unwritten, cluster.denied)
    return [kv.key for kv in found if kv and is_json(kv.value or b"")]


def _surplus_items(
    scope: ImportScope, cluster: ClusterKeys, lists: dict[bytes, int], only_new: bool
) -> list[bytes]:
    ranges = [
        KeyRange(folder + b"0", folder + b":")  # the character after 9
        for folder in lists
        if not (scope.pruned and folder.startswith(scope.pruned))
    ]
    surplus = {
        key
        for key in _permitted(cluster.names, ranges, cluster.denied)
        if not scope.has(key) and _is_surplus(key, lists, only_new)
    }
    # A key with a lease belongs to a running program. etcd omits leases from a list of names.
    found = _permitted(cluster.get, sorted(surplus), cluster.denied)
    return [kv.key for kv in found if kv and not kv.lease]


def _lists_above(key: bytes, lists: dict[bytes, int]) -> Iterator[bytes]:
    folders = (key[: slash.end()] for slash in re.finditer(b"/", key))
    return (folder for folder in folders if folder in lists)


def _is_surplus(key: bytes, lists: dict[bytes, int], only_new: bool) -> bool:
    """Whether a key that isn't in the file belongs to a list's item. With `only_new`, such a key
    stays, unless the file would add its item again under a number with other digits."""
    for folder in _lists_above(key, lists):
        if number := ITEM_NUMBER.match(key, len(folder)):
            length = lists[folder]
            if not only_new or (int(number[1]) < length and len(number[1]) != item_digits(length)):
                return True
    return False


def _permitted(
    read: Callable[[Sequence[T]], Iterable[R]], items: Sequence[T], denied: type[Exception]
) -> Iterator[R]:
    """Read the items that the user may read. A user with permission for `app/` can't read `app`,
    nor the parents of that folder."""
    for start in range(0, len(items), READS_PER_CALL):
        group = items[start : start + READS_PER_CALL]
        try:
            yield from list(read(group))
        except denied:
            for item in group:
                with suppress(denied):
                    yield from read([item])


def _listed(keys: Sequence[bytes]) -> str:
    more = f" and {len(keys) - KEYS_SHOWN} more keys" if len(keys) > KEYS_SHOWN else ""
    return ", ".join(map(key_text, keys[:KEYS_SHOWN])) + more
