"""Chooses the keys that an import deletes, and decides whether they suggest a mistake."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence

from kvserver.admin.deletion_guard import objection
from kvserver.admin.imports.cluster_keys import K
from kvserver.admin.imports.key_files import KeyFileEntry, KeyFileError
from kvserver.admin.imports.naming import as_folder, key_text
from kvserver.admin.imports.scope import ImportScope

FOLDERS_SHOWN = 8


class PrunedFolder:
    """One prefix under which the keys that the files lack are deleted."""

    def __init__(self, prefix: bytes, scope: ImportScope) -> None:
        self.prefix = prefix
        self.losses: Counter[bytes] = Counter()
        """The number of deletions in each subfolder."""
        self.permanent_count = 0
        self.suspicion = ""
        self._scope = scope
        self._separators = (b"/", as_folder(prefix)[-1:] or b"/")
        """Folders end in a slash, or in the last character of a prefix such as `app:`."""
        self._has_export = False
        self._described: bytes | None = None
        """The folder that the files describe: `prefix` if the import gives their names a prefix,
        and otherwise the deepest folder that has all of the files' keys under `prefix`."""

    def add(self, entry: KeyFileEntry) -> None:
        """Note an entry of the files that is under `prefix`."""
        self._has_export |= entry.is_exported
        if entry.is_renamed and self._scope.naming.prefix:
            self._described = self.prefix
        elif self._described is None:
            self._described = self._parent(entry.key + b"/")
        self._described = self._shared_folder(entry.key, self._described)

    def missing(self, existing: Iterable[K]) -> Iterator[K]:
        """Yield the cluster's keys that the files lack. Those with a lease aren't counted as
        deletions. Raises `KeyFileError` if the files have no key under `prefix`."""
        scope = self._scope
        if self._described is None:
            raise KeyFileError(
                f"the file has no key under {key_text(self.prefix)}, so the import would delete "
                "all keys there. Check the file and the prefix"
            )
        for kv in existing:
            # APISIX marks a folder with a key of the same name, which only an export would have.
            is_marker = kv.key.endswith(self._separators) and not self._has_export
            if is_marker or scope.is_excluded(kv.key) or kv.key.startswith(scope.spared):
                continue
            self.permanent_count += not kv.lease
            if scope.lacks(kv.key):
                if not kv.lease:
                    self._count_deletion(kv.key, self._described)
                yield kv

    def _count_deletion(self, key: bytes, described: bytes) -> None:
        """A prefix that is too short deletes keys outside the files' folder, however few."""
        shared = self._shared_folder(key, described)
        self.losses[key[: key.find(b"/", len(shared)) + 1] or shared] += 1
        if shared != described:
            self.suspicion = f"although the file describes only {key_text(described)}"

    def _parent(self, name: bytes) -> bytes:
        """Return the folder of a key or folder under `prefix`."""
        end = max(name.rfind(separator, 0, -1) for separator in self._separators)
        return name[: max(end + 1, len(self.prefix))]

    def _shared_folder(self, key: bytes, folder: bytes) -> bytes:
        """Return `folder`, or its nearest parent that contains `key`."""
        while not key.startswith(folder):
            folder = self._parent(folder)
        return folder


def unusual_deletions(
    folders: Sequence[PrunedFolder], expected_count: int | None, action: str
) -> Iterator[str]:
    """Describe the deletions that suggest a wrong file or prefix. Each folder is judged alone,
    unless the user has stated the number of all deletions."""
    groups = [[folder] for folder in folders] if expected_count is None else [folders]
    for group in filter(None, groups):
        losses: Counter[bytes] = sum((folder.losses for folder in group), Counter())
        total = sum(folder.permanent_count for folder in group)
        if reason := objection(losses.total(), total, expected_count, group[0].suspicion):
            prefixes = " and ".join(key_text(folder.prefix) for folder in group)
            place = f" under {prefixes}" if prefixes else ""
            yield (
                f"the {action} would delete {losses.total()} of {total} keys{place}, {reason}. "
                f"It would delete {_losses_text(losses)}"
            )


def _losses_text(losses: Counter[bytes]) -> str:
    largest = losses.most_common(FOLDERS_SHOWN)
    parts = [f"{number} in {key_text(folder) or 'no folder'}" for folder, number in largest]
    if rest := losses.total() - sum(number for _, number in largest):
        parts.append(f"{rest} in other folders")
    return ", ".join(parts)
