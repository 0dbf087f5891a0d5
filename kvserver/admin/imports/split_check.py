"""Checks that the cluster's keys allow a file's mappings and lists to be split into keys.

Each of these mistakes would leave a program with keys that it misreads:

- The key of a mapping or list holds a JSON document, which the program would go on reading.
- The keys around it are JSON documents, so the program would take its parts for documents too.
- A list isn't replaced as a whole, because old keys below it would stay, or a part of it is
  excluded. Its items are known only by their positions, so those keys could join another item."""

from __future__ import annotations

import re
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from functools import cache

from kvserver.admin.imports.cluster_keys import ClusterKeys, K
from kvserver.admin.imports.key_files import KeyFileError, KeyValue
from kvserver.admin.imports.key_mappings import item_digits
from kvserver.admin.imports.naming import folders_of, key_text, keys_text
from kvserver.admin.imports.scope import ImportScope
from kvserver.admin.values.value_check import is_json
from kvserver.client.key_ranges import KeyRange, prefix_range

SAMPLED_KEYS = 256
"""How many keys decide whether a folder holds JSON documents."""
ITEM_NUMBER = re.compile(rb"([0-9]{1,9})(?:/|\Z)")
DOCUMENT_ADVICE = (
    'write the file as a list of entries, such as [{"key": "NAME", "value": {"a": 1}}], or put the '
    "document's JSON in quotes"
)


def check_splits(scope: ImportScope, cluster: ClusterKeys[K]) -> None:
    """Raise `KeyFileError` if a split conflicts with a JSON document."""
    if documents := _documents(scope, cluster):
        raise KeyFileError(
            f"the import would split a mapping or list into separate keys, but the cluster has a "
            f"JSON document at {keys_text(documents)}. Nothing was changed. To keep a document, "
            f"{DOCUMENT_ADVICE}. To replace a document with separate keys, delete its key first"
        )
    for record, folder in _records_among_documents(scope, cluster):
        raise KeyFileError(
            f"the import would split {key_text(record)} into separate keys, but the other keys in "
            f"{key_text(folder)} are JSON documents. Nothing was changed. To store a "
            f"document, {DOCUMENT_ADVICE}. To store separate keys there, write an entry for each "
            'of them, such as [{"key": "NAME/a", "value": 1}]'
        )


def _documents(scope: ImportScope, cluster: ClusterKeys[K]) -> list[bytes]:
    # The keys below `a/` are also below `a`. If the import writes the key too, both are wanted.
    names = {name for key in scope.splits for name in (key, key.removesuffix(b"/"))}
    unwritten = sorted(name for name in names if name and not scope.has(name))
    return [kv.key for kv in cluster.readable_keys(unwritten) if is_json(kv.value or b"")]


def _records_among_documents(
    scope: ImportScope, cluster: ClusterKeys[K]
) -> Iterator[tuple[bytes, bytes]]:
    """Yield each split that would put the first plain values among JSON documents, and the folder
    of those documents. The nearest folder that has keys decides."""

    @cache
    def sample(folder: bytes) -> list[bytes]:
        # A key with a folder's name is a marker, such as APISIX's `init_dir`.
        names = cluster.readable_names([prefix_range(folder)], SAMPLED_KEYS)
        return [name for name in names if not name.endswith(b"/")]

    splits = [key.removesuffix(b"/") for key, split in scope.splits.items() if split.has_settings]
    settings = {key + b"/" for key in splits} - {b"/"}
    around = {
        key: [folder for folder in folders_of(key + b"/") if folder != b"/"]
        for key in splits
        if not scope.has(key) and settings.isdisjoint(folders_of(key))
    }
    # The first key of each folder settles most cases, with few requests.
    ranges = list(map(prefix_range, sorted(set().union(*around.values()))))
    first = list(cluster.readable_keys(sorted(set(cluster.readable_names(ranges, 1)))))
    occupied = {folder for kv in first for folder in folders_of(kv.key)}
    plain = {folder for kv in first if _is_plain(kv) for folder in folders_of(kv.key)}
    for record, folders in around.items():
        for folder in reversed(folders):
            if folder in plain:
                break
            names = sample(folder) if folder in occupied else []
            keys = list(cluster.readable_keys(names))
            if any(map(_is_plain, keys)):
                plain.add(folder)
                break
            names = [kv.key for kv in keys if is_json(kv.value or b"")]
            # Settings may have one document in their own folder.
            if len(names) > 1 or (names and folders_of(names[0])[-1] in folders[:-1]):
                yield record, folder


def _is_plain(kv: KeyValue) -> bool:
    """Whether a key shows that its folder holds settings. A lock or a marker shows nothing."""
    if kv.key.endswith(b"/") or kv.lease:
        return False
    return kv.key.endswith(b".json") or not is_json(kv.value or b"")


def outermost_lists(scope: ImportScope) -> list[bytes]:
    """Return the sorted folders of the lists that aren't part of another list."""
    folders: list[bytes] = []
    for folder in sorted(scope.lists):
        if not folders or not folder.startswith(folders[-1]):
            folders.append(folder)
    return folders


def list_of(key: bytes, outermost: Sequence[bytes]) -> bytes:
    """Return the one of `outermost_lists` that contains a key, or b"" if there is none."""
    position = bisect_right(outermost, key)
    folder = outermost[position - 1] if position else b""
    return folder if key.startswith(folder) else b""


def mixed_lists(scope: ImportScope, cluster: ClusterKeys[K]) -> Iterator[str]:
    """Yield a refusal if a part of a list is excluded, or if the import would leave keys of a list
    behind."""
    outermost = outermost_lists(scope)
    for excluded in scope.excluded:
        if folder := list_of(excluded[:-1], outermost):
            yield (
                f"{key_text(excluded)} is part of a list, whose items get other numbers when it "
                f"changes. Exclude the whole list, {key_text(folder)}"
            )
    lists = scope.lists
    ranges = [
        KeyRange(folder + b"0", folder + b":")  # the character after 9
        for folder in lists
        if not folder.startswith(scope.pruned)
    ]
    surplus = {
        key
        for key in cluster.readable_names(ranges)
        if not scope.has(key) and _is_surplus(key, lists, scope.only_new)
    }
    # A key with a lease belongs to a running program. etcd omits leases from a list of names.
    if keys := [kv.key for kv in cluster.readable_keys(sorted(surplus)) if not kv.lease]:
        pruning = f", or use {scope.wording.prune} to delete all keys that aren't in the file"
        yield (
            f"a list is replaced as a whole, but the import would leave {keys_text(keys)} behind. "
            f"Delete these keys first{'' if scope.only_new else pruning}"
        )


def _is_surplus(key: bytes, lists: dict[bytes, int], only_new: bool) -> bool:
    """Whether a key that isn't in the file belongs to a list's item. With `only_new`, such a key
    stays, unless the file would add its item again under a number with other digits."""
    for slash in re.finditer(b"/", key):
        number = ITEM_NUMBER.match(key, slash.end())
        if number and (length := lists.get(key[: slash.end()])) is not None:
            is_renumbered = int(number[1]) < length and len(number[1]) != item_digits(length)
            if not only_new or is_renumbered:
                return True
    return False
