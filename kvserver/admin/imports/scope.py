"""The rules of an import that kvctl and the console share: where the keys of a file go, which other
keys are deleted, and which values get a warning."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from typing import TypeVar

from kvserver.admin.deletion_guard import objection
from kvserver.admin.imports.key_files import KeyFileEntry, KeyFileError, KeyValue, key_digest
from kvserver.admin.imports.key_mappings import Split
from kvserver.admin.values.value_check import is_text, problem_of

K = TypeVar("K", bound=KeyValue)
FOLDERS_SHOWN = 8
PATTERN_OR_LIST = re.compile(rb"[*?\[{^$|\\,;\s]")


def ends_in_name(prefix: bytes) -> bool:
    """Whether a prefix may be a folder without its separator. `/jobs/2026-` is not."""
    return prefix[-1:].isalnum() or prefix[-1:] >= b"\x80"


def as_folder(prefix: bytes) -> bytes:
    """Add a missing slash, so that `/config/prod` doesn't match `/config/prod-eu/`."""
    return prefix + b"/" if ends_in_name(prefix) else prefix


class ImportScope:
    """The keys of one import, which may have several files.

    `stripped` is removed from each key of a file, and then `prefix` is added. If `pruned` isn't
    empty, the other keys under that prefix are deleted. Keys under `excluded` are neither written
    nor deleted.

    Before you write, call `placed` for each file, and then `split_check.check_splits`,
    `check_keys`, `deleted`, `check_exclusions` and `check_deletions`."""

    def __init__(
        self,
        prefix: bytes = b"",
        pruned: bytes = b"",
        stripped: bytes = b"",
        excluded: Sequence[bytes] = (),
    ) -> None:
        self.prefix = as_folder(prefix)
        self.pruned = as_folder(pruned)
        self.stripped = as_folder(stripped)
        self.excluded = tuple(map(as_folder, excluded))
        self.excluded_count = 0
        """How many of the files' keys are excluded."""
        self.splits: dict[bytes, int | None] = {}
        """The `Split.length` at each key of the cluster where a file has a mapping or a list."""
        self._imported: dict[bytes, tuple[str, int]] = {}
        """The file and the hash of the value, by the digest of the key."""
        self._yes_or_no_keys: list[bytes] = []
        self._matched_exclusions: set[bytes] = set()
        self._kept_folders: tuple[bytes, ...] = ()
        self._file_folder = self.prefix
        """The folder that the file describes: `prefix`, or else the deepest folder that has all of
        the file's keys under `pruned`."""
        self._deletions_by_folder: Counter[bytes] = Counter()
        self._deletions_outside = 0
        self._permanent_count = 0

    @property
    def has_different_prefixes(self) -> bool:
        """Whether the keys are put under one prefix, and deleted under another."""
        return bool(self.prefix and self.pruned) and self.prefix != self.pruned

    @property
    def stray_exclusion(self) -> bytes:
        """An excluded prefix that isn't inside the import's folder, and so is probably a mistake
        that leaves keys unprotected. Empty if there is none."""
        folder = self.prefix or self.pruned
        strays = (one for one in self.excluded if one == folder or not one.startswith(folder))
        return next(strays, b"")

    def placed(
        self, items: Iterable[KeyFileEntry | Split], source: str = ""
    ) -> Iterator[KeyFileEntry]:
        """Yield the entries of the file `source` with their keys in the cluster, except those that
        are excluded or that an earlier file has. Raises `KeyFileError` if the file is empty or
        contradicts an earlier one, or if all its keys would get `prefix` twice."""
        doubled_prefix = self._prefixed(self.prefix)
        may_double = doubled_prefix != self.prefix and not self.stripped
        is_empty = True
        doubling: set[bool] = set()
        for item in items:
            is_empty = is_empty and not item.key
            if isinstance(item, Split):
                self._add_split(item)
                continue
            key = self.key_of(item.key)
            doubling.add(may_double and item.key.startswith(self.prefix))
            if self.is_excluded(key):
                self.excluded_count += 1
            elif self._add_key(key, item.value, source):
                if item.is_yes_or_no:
                    self._yes_or_no_keys.append(key)
                yield replace(item, key=key)
        if is_empty:
            raise KeyFileError("the file has no keys")
        if doubling == {True}:
            raise KeyFileError(
                f"all keys of the file already begin with {key_text(self.prefix)}, so they would "
                f"be stored under {key_text(doubled_prefix)}. Import the file without adding a "
                "prefix"
            )

    def _add_key(self, key: bytes, value: bytes, source: str) -> bool:
        """Record a key, and return whether it is new."""
        digest = key_digest(key)
        if digest in self._imported:
            earlier_source, value_hash = self._imported[digest]
            if earlier_source == source:
                raise KeyFileError(f"duplicate key {key_text(key)!r}")
            if value_hash != hash(value):
                raise KeyFileError(
                    f"the key {key_text(key)} has a different value in {earlier_source}"
                )
            return False
        self._imported[digest] = source, hash(value)
        if self.pruned and key.startswith(self.pruned):
            folder = self._file_folder or self._parent(key + b"/")
            self._file_folder = self._shared_folder(key, folder)
        return True

    def _add_split(self, split: Split) -> None:
        if not (split.key + b"/").startswith(self.stripped):
            return  # a parent of the stripped prefix
        key = self._moved(split.key)
        if not key or self.is_excluded(key):
            return
        # Two lists at one key would be merged item by item, which neither author has meant.
        earlier = self.splits.get(key)
        if earlier is None:
            self.splits[key] = split.length
        elif split.length not in (None, earlier):
            raise KeyFileError(f"the list {key_text(key)} is given twice, with different items")

    def key_of(self, name: bytes) -> bytes:
        """Return the cluster's key for a name in a file. Raises `KeyFileError` if there is none."""
        if not name.startswith(self.stripped):
            raise KeyFileError(
                f"the key {key_text(name)} doesn't begin with {key_text(self.stripped)}, so that "
                "prefix can't be removed"
            )
        if key := self._moved(name):
            return key
        raise KeyFileError(f"the key {key_text(name)} would be empty without its prefix")

    def is_excluded(self, key: bytes) -> bool:
        """Whether a key of a file or of the cluster is excluded. Records the matches."""
        matches = [one for one in self.excluded if (key + b"/").startswith(one)]
        self._matched_exclusions.update(matches)
        return bool(matches)

    def check_exclusions(self, exists: Callable[[bytes], bool], *, loses_values: bool) -> list[str]:
        """Return a warning for each exclusion that matches no key, such as a new team's folder.

        Raises `KeyFileError` instead if the exclusion looks like a mistake, and the import
        `loses_values` by overwriting or deleting keys. `exists` says whether the cluster has a
        key or folder."""
        warnings = []
        for name in self.excluded:
            if name in self._matched_exclusions or exists(name):
                continue
            problem = f"the exclusion {key_text(name)} matches no key in the files or the cluster"
            # Without a folder, `stray_exclusion` can't tell a full name from a relative one.
            if loses_values and (PATTERN_OR_LIST.search(name) or not (self.prefix or self.pruned)):
                raise KeyFileError(
                    f"{problem}, so it wouldn't protect the keys that the import overwrites or "
                    "deletes. Nothing was changed. An exclusion is the full name of one key or "
                    "folder, not a pattern or a list. Correct it, or remove it"
                )
            warnings.append(problem)
        return warnings

    def has(self, key: bytes) -> bool:
        """Whether one of the files has this key of the cluster."""
        return key_digest(key) in self._imported

    def check_keys(self) -> None:
        """Raise `KeyFileError` if the files have no keys to import, or none under `pruned`."""
        if not self._imported:
            raise KeyFileError(
                "the file has no keys" + (" that aren't excluded" if self.excluded_count else "")
            )
        if self.pruned and not self._file_folder:
            raise KeyFileError(
                f"the file has no key under {key_text(self.pruned)}, so the import would delete "
                "all keys there. Check the file and the prefix"
            )

    def value_warnings(self) -> list[str]:
        """Return a warning if the files have values that their authors may mean as booleans."""
        keys = self._yes_or_no_keys
        if not keys:
            return []
        others = f" and {len(keys) - 1} more" if len(keys) > 1 else ""
        return [
            f"{key_text(keys[0])}{others}: yes, no, on and off are stored as text, which programs "
            "such as Traefik don't accept as booleans. Write true or false, or quote the text"
        ]

    def keep(self, name: bytes) -> None:
        """Protect the keys of a file or directory that the import skips from deletion."""
        if name.startswith(self.stripped):
            self._kept_folders += (self.key_of(name) + b"/",)

    def deleted(self, existing: Iterable[K]) -> Iterator[K]:
        """Yield the keys to delete. `existing` has all of the cluster's keys under `pruned`.

        A key with a lease stays, because it belongs to a running program, like a lock."""
        for kv in existing:
            if self.is_excluded(kv.key) or kv.lease:
                continue
            self._permanent_count += 1
            if not self.has(kv.key) and not (kv.key + b"/").startswith(self._kept_folders):
                self._deletions_by_folder[self._shown_folder(kv.key)] += 1
                self._deletions_outside += not kv.key.startswith(self._file_folder)
                yield kv

    def deletion_objection(self, expected_count: int | None = None) -> str:
        """Return why the deletions suggest a wrong file or prefix, or "" if they don't, or if the
        user expects exactly this number.

        A prefix that is too short deletes keys outside the file's folder, however few they are.
        If the file is also imported under that prefix, it replaces most keys, like a wrong file."""
        count = self._deletions_by_folder.total()
        outside = f"although the file describes only {key_text(self._file_folder)}"
        suspicion = outside if self._deletions_outside else ""
        return objection(count, self._permanent_count, expected_count, suspicion)

    def check_deletions(self, expected_count: int | None, option: str) -> None:
        """Raise `KeyFileError` if there is a `deletion_objection`. `option` names the place where
        the user states the number of deletions."""
        reason = self.deletion_objection(expected_count)
        if not reason:
            return
        count = self._deletions_by_folder.total()
        largest = self._deletions_by_folder.most_common(FOLDERS_SHOWN)
        losses = [f"{number} in {key_text(folder)}" for folder, number in largest]
        if rest := count - sum(number for _, number in largest):
            losses.append(f"{rest} in other folders")
        raise KeyFileError(
            f"the import would delete {count} of {self._permanent_count} keys under "
            f"{key_text(self.pruned)}, {reason}. It would delete {', '.join(losses)}. "
            "Nothing was changed. Check the file and the prefix. If you do want to delete these "
            f"keys, state their number in {option}"
        )

    def _parent(self, name: bytes) -> bytes:
        """Return the folder of a key or folder under `pruned`. Folders end in a slash, or in the
        last character of a prefix such as `app:`."""
        end = max(name.rfind(separator, 0, -1) for separator in (b"/", self.pruned[-1:]))
        return name[: max(end + 1, len(self.pruned))]

    def _shared_folder(self, key: bytes, folder: bytes) -> bytes:
        """Return `folder`, or its nearest parent that contains `key`."""
        while not key.startswith(folder):
            folder = self._parent(folder)
        return folder

    def _shown_folder(self, key: bytes) -> bytes:
        """Return the folder of `key` that is next to the file's folder, or directly inside it."""
        shared = self._shared_folder(key, self._file_folder)
        return key[: key.find(b"/", len(shared)) + 1] or shared

    def _moved(self, name: bytes) -> bytes:
        """Replace `stripped` with `prefix`. A second slash after `stripped` belongs to the name."""
        rest = name[len(self.stripped) :]
        return self.prefix + rest if self.stripped.endswith(b"/") else self._prefixed(rest)

    def _prefixed(self, name: bytes) -> bytes:
        return self.prefix + (name.removeprefix(b"/") if self.prefix.endswith(b"/") else name)


def syntax_warning(key: bytes, before: bytes | None, after: bytes) -> str:
    """Describe the error that the editor would find in the new value `after`, or return ""."""
    problem = problem_of(key, before, after.decode()) if is_text(after) else None
    if problem is None:
        return ""
    return f"invalid {problem.format} in line {problem.line}: {problem.message}"


def key_text(key: bytes) -> str:
    return key[:200].decode(errors="backslashreplace")
