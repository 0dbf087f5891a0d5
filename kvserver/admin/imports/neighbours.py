"""Finds the keys that an import would change because a name is slightly wrong."""

from __future__ import annotations

import re

from kvserver.admin.imports.key_files import KeyFileEntry
from kvserver.admin.imports.naming import KEYS_SHOWN, key_text, keys_text
from kvserver.admin.imports.scope import ImportScope

PATTERN_OR_LIST = re.compile(rb"[*?\[{^$|\\,;\s]")


class UnmatchedExclusion:
    """An exclusion that matches no key. It is either a typo, or the folder of a team that has no
    keys yet. The names that may have been meant differ from it at one level, as `traefik/tcp/` does
    from `traefik/tpc/`. It is harmless unless such a key or folder loses all that it holds."""

    def __init__(self, name: bytes, scope: ImportScope) -> None:
        self.name = name
        self._separator = re.compile(b"[/%b]" % re.escape(name[-1:]))
        self._levels = self._separator.split(name[:-1])
        has_folder = scope.naming.prefix or scope.pruned
        self._may_mean_any_key = bool(PATTERN_OR_LIST.search(name)) or not has_folder
        """Whether the exclusion is a pattern, a list, or possibly a relative name."""
        self._overwritten: set[bytes] = set()
        self._deleted: set[bytes] = set()
        self._staying: set[bytes] = set()

    def add_entry(self, key: bytes, *, overwrites: bool) -> None:
        if neighbour := self._neighbour(key):
            self._staying.add(neighbour)
            if overwrites and neighbour == key:
                self._overwritten.add(key)

    def add_deletion(self, key: bytes) -> None:
        if neighbour := self._neighbour(key):
            self._deleted.add(neighbour)

    @property
    def warning(self) -> str:
        return f"the exclusion {key_text(self.name)} matches no key in the files or the cluster"

    @property
    def objection(self) -> str:
        lost = sorted(self._overwritten | (self._deleted - self._staying))
        if not lost:
            return ""
        return (
            f"{self.warning}, and the import would overwrite or delete {keys_text(lost)}. An "
            "exclusion is the full name of one key or folder, not a pattern or a list. Correct it "
            "if it should protect these keys"
        )

    def _neighbour(self, key: bytes) -> bytes:
        """Return the key, or its folder, if that may have been meant."""
        if self._may_mean_any_key:
            return key
        depth = len(self._levels)
        levels = self._separator.split(key, depth)
        differences = sum(one != other for one, other in zip(levels, self._levels, strict=False))
        if len(levels) < depth or differences != 1:
            return b""
        return key.removesuffix(b"".join(levels[depth:]))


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
