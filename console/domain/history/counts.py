"""Adds up the changes of keys by folder, for History's list "Where the changes are"."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from console.domain.keys.tree import folders_of
from console.domain.keys.view_options import SEPARATOR

ENTRIES_MAX = 12


@dataclass(slots=True)
class ChangeCount:
    """The number of changes to a key or in a folder, and the revision of the last change."""

    path: bytes
    is_folder: bool = False
    changes: int = 0
    last_revision: int = 0

    def add(self, changes: int, revision: int) -> None:
        self.changes += changes
        self.last_revision = max(self.last_revision, revision)


def by_folder(keys: Sequence[ChangeCount]) -> list[ChangeCount]:
    """Group the counts of keys, the most changes first. Each key is in exactly one entry.

    Folders are opened level by level, as long as the list has at most ENTRIES_MAX entries. A folder
    that is the only entry is always opened."""
    located = [(key, folders_of(key.path, SEPARATOR)) for key in keys]
    depth = 0
    entries = _at_depth(located, depth)
    while any(entry.is_folder for entry in entries):
        depth += 1
        deeper = _at_depth(located, depth)
        if len(entries) > 1 and len(deeper) > ENTRIES_MAX:
            break
        entries = deeper
    return sorted(entries, key=lambda entry: (-entry.changes, entry.path))


def _at_depth(keys: Iterable[tuple[ChangeCount, list[bytes]]], depth: int) -> list[ChangeCount]:
    entries: dict[tuple[bytes, bool], ChangeCount] = {}
    for key, folders in keys:
        is_folder = depth < len(folders)
        path = folders[depth] if is_folder else key.path
        entry = entries.setdefault((path, is_folder), ChangeCount(path, is_folder))
        entry.add(key.changes, key.last_revision)
    return list(entries.values())
