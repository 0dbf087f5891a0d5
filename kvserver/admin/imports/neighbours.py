"""Finds the keys that an import would change because a name is slightly wrong."""

from __future__ import annotations

import re
from collections.abc import Iterator
from difflib import SequenceMatcher
from functools import lru_cache

from kvserver.admin.imports.key_files import KeyFileEntry
from kvserver.admin.imports.naming import DEPTH_MAX, KEYS_SHOWN, key_text, keys_text
from kvserver.admin.imports.scope import ImportScope

PATTERN_OR_LIST = re.compile(rb"[*?\[{^$|\\,;\s]")
SERIES = re.compile(rb"(.{3,}?)(?:[0-9]+|[a-d])")
"""Matches names such as `team1` and `teamb`, whose endings differ on purpose."""


@lru_cache(4096)
def _resembles(one: bytes, other: bytes) -> bool:
    """Whether one name may be a typo or an abbreviation of the other."""
    short, long = sorted((one[:64].lower(), other[:64].lower()), key=len)
    equal = sum(block.size for block in SequenceMatcher(None, short, long).get_matching_blocks())
    return len(long) - equal <= max(1, len(long) // 3) or (equal > 2 and long.startswith(short))


def _is_series(one: bytes, other: bytes) -> bool:
    stems = [match[1] for name in (one, other) if (match := SERIES.fullmatch(name))]
    return one != other and len(stems) == 2 and stems[0] == stems[1]


class UnmatchedExclusion:
    """An exclusion that matches no key. It is either a typo, or the folder of a team that has no
    keys yet. It may mean a key next to it, or a key or folder with a similar name at any depth."""

    def __init__(self, name: bytes, scope: ImportScope) -> None:
        self.name = name
        self._separator = re.compile(b"[/%b]" % re.escape(name[-1:]))
        self._levels = self._separator.split(name[:-1])
        has_folder = scope.naming.prefix or scope.pruned
        self._may_mean_any_key = bool(PATTERN_OR_LIST.search(name)) or not has_folder
        """Whether the exclusion is a pattern, a list, or possibly a relative name."""
        self._changed: set[bytes] = set()
        self._deleted: set[bytes] = set()
        self._staying: set[bytes] = set()

    def add_entry(self, key: bytes, *, overwrites: bool) -> None:
        for neighbour, is_likely in self._neighbours(key):
            self._staying.add(neighbour)
            if overwrites and is_likely:
                self._changed.add(neighbour)

    def add_deletion(self, key: bytes) -> None:
        for neighbour, is_likely in self._neighbours(key):
            (self._changed if is_likely else self._deleted).add(neighbour)

    @property
    def warning(self) -> str:
        return f"the exclusion {key_text(self.name)} matches no key in the files or the cluster"

    @property
    def objection(self) -> str:
        lost = sorted(self._changed | (self._deleted - self._staying))
        if not lost:
            return ""
        return (
            f"{self.warning}, and the import would overwrite or delete {keys_text(lost)}. An "
            "exclusion is the full name of one key or folder, not a pattern or a list. Correct it "
            "if it should protect these keys"
        )

    def _neighbours(self, key: bytes) -> Iterator[tuple[bytes, bool]]:
        """Yield the key or its folders if they may have been meant, and whether that is likely.
        `tcp/routers/` is unlikely to mean `http/routers/`, or `team2/` to mean `team1/`. Such a
        folder may change as long as it keeps a key."""
        *parents, name = self._levels
        levels = self._separator.split(key, DEPTH_MAX)
        if self._may_mean_any_key or levels[:-1] == parents:
            yield key, True
            return
        for depth, level in enumerate(levels):
            if levels[: depth + 1] != parents[: depth + 1] and _resembles(name, level):
                neighbour = key[: sum(len(one) + 1 for one in levels[: depth + 1])]
                above = iter(levels[:depth])
                has_parents = all(any(_resembles(one, it) for it in above) for one in parents)
                is_likely = has_parents and not _is_series(name, level)
                yield neighbour, is_likely or neighbour == key


def accidental_match(entry: KeyFileEntry, scope: ImportScope) -> bytes:
    """Return the entry's folder or key if that only begins like a pruned folder. An export of
    `/prod` also has `/prod-eu/`, which an import into `/prod/` must not change."""
    key = entry.key
    if not entry.is_listed or key.startswith(scope.pruned):
        return b""
    for folder in scope.pruned:
        name = folder.removesuffix(b"/")
        if name and key.startswith(name) and key != name:
            return key[: key.find(b"/", len(name)) + 1] or key
    return b""


def accidental_matches_text(names: list[bytes]) -> str:
    exclusions = " ".join(f"--exclude {key_text(name)}" for name in names[:KEYS_SHOWN])
    return (
        f"the file would also change {keys_text(names)}, which only begins like the pruned "
        f"folder. Export the folder again with its final slash, or add {exclusions}"
    )
