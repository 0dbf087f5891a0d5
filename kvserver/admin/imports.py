"""The rules of an import that kvctl and the console share: where the keys of a file go, which other
keys are deleted, and which values get a warning."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import replace
from typing import TypeVar

from kvserver.admin.deletion_guard import objection
from kvserver.admin.values.key_files import KeyFileEntry, KeyFileError, KeyValue, key_digest
from kvserver.admin.values.value_check import is_text, problem_of

K = TypeVar("K", bound=KeyValue)
FOLDERS_SHOWN = 8


def ends_in_name(prefix: bytes) -> bool:
    """Whether a prefix may be a folder without its separator. `/jobs/2026-` is not."""
    return prefix[-1:].isalnum() or prefix[-1:] >= b"\x80"


def as_folder(prefix: bytes) -> bytes:
    """Add a missing slash, so that `/config/prod` doesn't match `/config/prod-eu/`."""
    return prefix + b"/" if ends_in_name(prefix) else prefix


class ImportScope:
    """The keys of one import. `prefix` is added to each key of the file. If `pruned` isn't empty,
    the other keys under that prefix are deleted.

    Call `placed`, `deleted` and `check_deletions` in this order, and write nothing before that."""

    def __init__(self, prefix: bytes = b"", pruned: bytes = b"") -> None:
        self.prefix = as_folder(prefix)
        self.pruned = as_folder(pruned)
        self._imported: set[bytes] = set()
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

    def placed(self, entries: Iterable[KeyFileEntry]) -> Iterator[KeyFileEntry]:
        """Yield the entries with their keys in the cluster. Raises `KeyFileError` if there are
        none, none under `pruned`, or if all would get `prefix` twice."""
        doubled_prefix = self._key_of(self.prefix)
        is_doubled = doubled_prefix != self.prefix
        for entry in entries:
            key = self._key_of(entry.key)
            is_doubled = is_doubled and key.startswith(doubled_prefix)
            if self._has(key):
                raise KeyFileError(f"duplicate key {_text(key)!r}")
            self._imported.add(key_digest(key))
            if self.pruned and key.startswith(self.pruned):
                self._file_folder = self._shared_folder(
                    key, self._file_folder or self._parent(key + b"/")
                )
            yield replace(entry, key=key)
        if not self._imported:
            raise KeyFileError("the file has no keys")
        if is_doubled:
            raise KeyFileError(
                f"all keys of the file already begin with {_text(self.prefix)}, so they would be "
                f"stored under {_text(doubled_prefix)}. Import the file without adding a prefix"
            )
        if self.pruned and not self._file_folder:
            raise KeyFileError(
                f"the file has no key under {_text(self.pruned)}, so the import would delete all "
                "keys there. Check the file and the prefix"
            )

    def keep(self, name: bytes) -> None:
        """Protect the keys of a file or directory that the import skips from deletion."""
        self._kept_folders += (self._key_of(name) + b"/",)

    def deleted(self, existing: Iterable[K]) -> Iterator[K]:
        """Yield the keys to delete. `existing` has all of the cluster's keys under `pruned`.

        A key with a lease stays, because it belongs to a running program, like a lock."""
        for kv in existing:
            if kv.lease:
                continue
            self._permanent_count += 1
            if not self._has(kv.key) and not (kv.key + b"/").startswith(self._kept_folders):
                self._deletions_by_folder[self._shown_folder(kv.key)] += 1
                self._deletions_outside += not kv.key.startswith(self._file_folder)
                yield kv

    def check_deletions(self, expected_count: int | None, option: str) -> None:
        """Raise `KeyFileError` if the deletions suggest a wrong file or prefix, unless the user
        expects exactly this number. `option` names the place where the user states the number.

        A prefix that is too short deletes keys outside the file's folder, however few they are.
        If the file is also imported under that prefix, it replaces most keys, like a wrong file."""
        count = self._deletions_by_folder.total()
        outside = f"although the file describes only {_text(self._file_folder)}"
        suspicion = outside if self._deletions_outside else ""
        reason = objection(count, self._permanent_count, expected_count, suspicion)
        if not reason:
            return
        largest = self._deletions_by_folder.most_common(FOLDERS_SHOWN)
        losses = [f"{number} in {_text(folder)}" for folder, number in largest]
        if rest := count - sum(number for _, number in largest):
            losses.append(f"{rest} in other folders")
        raise KeyFileError(
            f"the import would delete {count} of {self._permanent_count} keys under "
            f"{_text(self.pruned)}, {reason}. It would delete {', '.join(losses)}. "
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

    def _key_of(self, name: bytes) -> bytes:
        return self.prefix + (name.removeprefix(b"/") if self.prefix.endswith(b"/") else name)

    def _has(self, key: bytes) -> bool:
        return key_digest(key) in self._imported


def syntax_warning(key: bytes, before: bytes | None, after: bytes) -> str:
    """Describe the error that the editor would find in the new value `after`, or return ""."""
    problem = problem_of(key, before, after.decode()) if is_text(after) else None
    if problem is None:
        return ""
    return f"invalid {problem.format} in line {problem.line}: {problem.message}"


def _text(key: bytes) -> str:
    return key[:200].decode(errors="backslashreplace")
