"""Turns the files and options of an import into a plan, for kvctl and the console."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Generic

from kvserver.admin.imports.cluster_keys import ClusterKeys, K
from kvserver.admin.imports.key_files import Item, KeyFileEntry, KeyFileError
from kvserver.admin.imports.naming import key_text
from kvserver.admin.imports.neighbours import (
    UnmatchedExclusion,
    accidental_match,
    accidental_matches_text,
)
from kvserver.admin.imports.pruning import PrunedFolder, unusual_deletions
from kvserver.admin.imports.scope import ImportScope
from kvserver.admin.imports.split_check import check_splits
from kvserver.admin.values.value_check import is_text, problem_of

Source = tuple[str, Iterable[Item]]
"""The name of a file for errors, which may be empty, and the file's content."""


@dataclass(frozen=True, slots=True)
class Row(Generic[K]):
    """An entry of the files and the cluster's key of that name, which may be equal."""

    entry: KeyFileEntry
    current: K | None


@dataclass(frozen=True, slots=True)
class Missing(Generic[K]):
    """A pruned key that the files lack. If it has a lease, it belongs to a running program, like a
    lock, and is deleted only if the user chooses that key."""

    current: K


@dataclass(frozen=True, slots=True)
class Verdict:
    """The judgement on a whole plan. No key may be written while there is a refusal or an
    objection. The user can overrule an objection, but must correct the cause of a refusal."""

    refusals: list[str]
    objections: list[str]
    warnings: list[str]
    units: list[bytes]
    """The folders whose changes must be written together, or not at all (lists.py)."""


def plan_import(
    sources: Iterable[Source],
    scope: ImportScope,
    cluster: ClusterKeys[K],
    expected_deletions: int | None = None,
) -> Iterator[Row[K] | Missing[K] | Verdict]:
    """Yield the rows of an import, then the keys to delete, and last the verdict. The plan is a
    stream, because its values may not fit into memory.

    The exact number of `expected_deletions` overrules all objections. Raises `KeyFileError` if the
    files can't be turned into keys."""
    folders = [PrunedFolder(prefix, scope) for prefix in scope.pruned]
    exclusions = [
        UnmatchedExclusion(name, scope) for name in scope.excluded if not cluster.has_folder(name)
    ]
    accidental: set[bytes] = set()
    doubted: dict[str, list[bytes]] = defaultdict(list)
    lists = scope.lists
    for entry, current in cluster.paired(_entries(sources, scope, cluster)):
        if entry.doubt:
            doubted[entry.doubt].append(entry.key)
        differs = current is None or current.value != entry.value
        is_skipped = current is not None and scope.only_new
        lists.add(entry.key, is_changed=differs and not entry.lease and not is_skipped)
        if differs and (is_skipped or entry.lease):
            lists.withheld.add(entry.key)
        if is_skipped:
            continue
        for folder in folders:
            if entry.key.startswith(folder.prefix):
                folder.add(entry)
        for exclusion in exclusions:
            exclusion.add_entry(entry.key, overwrites=differs and current is not None)
        if differs and (name := accidental_match(entry, scope)):
            accidental.add(name)
        yield Row(entry, current)
    check_splits(scope, cluster)
    if not scope.has_keys:
        ending = " that aren't excluded" if scope.excluded_count else ""
        raise KeyFileError(f"the file has no keys{ending}")

    exclusions = [one for one in exclusions if one.name not in scope.matched_exclusions]
    for folder in folders:
        for kv in folder.missing(cluster.required_keys(folder.prefix)):
            if not kv.lease:
                lists.add(kv.key, is_changed=True)
                for exclusion in exclusions:
                    exclusion.add_deletion(kv.key)
            yield Missing(kv)

    for name in scope.excluded:
        lists.add(name[:-1], is_changed=False)
        lists.withheld.add(name[:-1])
    refusals, doubts, units = lists.judge(cluster, only_new=scope.only_new)
    if accidental:
        refusals.append(accidental_matches_text(sorted(accidental)))
    objections = list(unusual_deletions(folders, expected_deletions, scope.wording.action))
    if expected_deletions != sum(folder.losses.total() for folder in folders):
        objections = [one.objection for one in exclusions if one.objection] + doubts + objections
    warnings = scope.naming.warnings + [one.warning for one in exclusions]
    for doubt, keys in doubted.items():
        others = f" and {len(keys) - 1} more" if len(keys) > 1 else ""
        warnings.append(f"{key_text(keys[0])}{others}: {doubt}")
    yield Verdict(refusals, objections, warnings, units)


def _entries(
    sources: Iterable[Source], scope: ImportScope, cluster: ClusterKeys[K]
) -> Iterator[KeyFileEntry]:
    for name, items in sources:
        try:
            yield from scope.placed(items, name, cluster.has_key)
        except KeyFileError as error:
            raise KeyFileError(f"{name}: {error}" if name else str(error)) from None


def syntax_warning(key: bytes, before: bytes | None, after: bytes) -> str:
    """Describe the error that the editor would find in the new value `after`, or return ""."""
    problem = problem_of(key, before, after.decode()) if is_text(after) else None
    if problem is None:
        return ""
    return f"invalid {problem.format} in line {problem.line}: {problem.message}"
