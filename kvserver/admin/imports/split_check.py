"""Checks that the cluster's keys allow a file's mappings and lists to be split into keys.

Each of these mistakes would leave a program with keys that it misreads:

- The key of a mapping or list holds a JSON document, which the program would go on reading.
- The keys around it are JSON documents, so the program would take its parts for documents too."""

from __future__ import annotations

import json
from collections.abc import Iterator
from functools import cache

from kvserver.admin.imports.cluster_keys import ClusterKeys, K
from kvserver.admin.imports.key_files import KeyFileError, KeyValue
from kvserver.admin.imports.naming import folders_of, key_text, keys_text
from kvserver.admin.imports.scope import ImportScope
from kvserver.admin.values.value_check import is_json
from kvserver.client.key_ranges import prefix_range

SAMPLED_KEYS = 256
"""How many keys decide whether a folder holds JSON documents."""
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
            documents = [kv for kv in keys if is_json(kv.value or b"")]
            if len(documents) > 1 or any(_is_like(record, kv, scope) for kv in documents):
                yield record, folder


def _is_like(record: bytes, document: KeyValue, scope: ImportScope) -> bool:
    """Whether a mapping is another record of the same kind as a folder's only document: it is below
    the document's folder, and has one of its fields. Otherwise it has settings."""
    fields = json.loads(document.value or b"", parse_int=str)
    if not isinstance(fields, dict) or folders_of(document.key)[-1] not in folders_of(record):
        return False
    return any(scope.has(record + b"/" + name.encode(errors="replace")) for name in fields)


def _is_plain(kv: KeyValue) -> bool:
    """Whether a key shows that its folder holds settings. A lock or a marker shows nothing."""
    if kv.key.endswith(b"/") or kv.lease:
        return False
    return kv.key.endswith(b".json") or not is_json(kv.value or b"")
