"""The options of an import, and the keys that its files have."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence

from kvserver.admin.imports.key_files import Item, KeyFileEntry, KeyFileError, key_digest
from kvserver.admin.imports.key_mappings import Split
from kvserver.admin.imports.lists import Lists
from kvserver.admin.imports.naming import Naming, Wording, key_text


class ImportScope:
    """The keys of one import, which may have several files.

    `stripped` is removed from each name in a file, and then `prefix` is added. The other keys under
    each of `pruned` are deleted. Keys under `excluded` are neither written nor deleted, and keys
    under `spared` aren't deleted. With `only_new`, existing keys aren't written. All prefixes are
    used as they are, so pass those that a user has typed through `naming.as_folder`."""

    def __init__(
        self,
        prefix: bytes = b"",
        pruned: Sequence[bytes] = (),
        stripped: bytes = b"",
        excluded: Sequence[bytes] = (),
        *,
        spared: Sequence[bytes] = (),
        only_new: bool = False,
        wording: Wording | None = None,
    ) -> None:
        self.wording = wording or Wording()
        self.naming = Naming(prefix, stripped, self.wording)
        self.pruned = tuple(dict.fromkeys(pruned))
        self.excluded = tuple(excluded)
        self.spared = tuple(spared)
        self.only_new = only_new
        self.excluded_count = 0
        """How many of the files' keys are excluded."""
        self.matched_exclusions: set[bytes] = set()
        self.splits: dict[bytes, Split] = {}
        """The files' mappings and lists, by their keys in the cluster."""
        self.lists = Lists(prefix, self.wording)
        self._imported: dict[bytes, tuple[str, int]] = {}
        """The file and the hash of the value, by the digest of the key."""
        self._hidden_folders: tuple[bytes, ...] = ()

    @property
    def contradiction(self) -> str:
        """Why kvctl's prefixes can't be meant, or "" if they fit together."""
        prefix = self.naming.prefix
        for folder in self.pruned:
            option = f"--prune {key_text(folder)}"
            if not folder.startswith(prefix):
                return f"{option} must be inside --prefix {key_text(prefix)}"
            if any(other != folder and folder.startswith(other) for other in self.pruned):
                return f"{option} is inside another one that you have given; remove one of them"
        folders = (prefix,) if prefix else self.pruned
        # The neighbours of a folder can be excluded too, because an export may have them.
        starts = tuple(folder.removesuffix(b"/") or folder for folder in folders)
        for name in self.excluded:
            option = f"--exclude {key_text(name)}"
            if name in (prefix, *self.pruned):
                return f"{option} would exclude the whole import into that folder"
            if starts and not name.startswith(starts):
                return (
                    f"{option} must be inside {' or '.join(map(key_text, folders))}; give the "
                    "full name that the keys have in the cluster"
                )
        return ""

    @property
    def has_keys(self) -> bool:
        return bool(self._imported)

    def placed(
        self, items: Iterable[Item], source: str, is_key: Callable[[bytes], bool]
    ) -> Iterator[KeyFileEntry]:
        """Yield the entries of the file `source` with their keys in the cluster, except those that
        are excluded or that an earlier file has. `is_key` says whether the cluster has a key.
        Raises `KeyFileError` if the file is empty or contradicts an earlier one."""
        item_count = 0
        for item in self.naming.applied(items, is_key):
            if isinstance(item, Split):
                item_count += item.length is not None
                self._add_split(item)
                continue
            item_count += 1
            if self.is_excluded(item.key):
                self.excluded_count += 1
            elif self._add_key(item.key, item.value, source):
                yield item
        if not item_count:
            raise KeyFileError("the file has no keys")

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
        return True

    def _add_split(self, split: Split) -> None:
        key = split.key
        if not key or self.is_excluded(key):
            return
        self.splits[key] = split
        folder = key.removesuffix(b"/") + b"/"
        # Two lists at one key would be merged item by item, which neither author has meant.
        length = split.length
        if length is not None and self.lists.spelled_out.setdefault(folder, length) != length:
            raise KeyFileError(f"the list {key_text(key)} is given twice, with different items")

    def is_excluded(self, key: bytes) -> bool:
        """Whether a key of a file or of the cluster is excluded. Records the matches."""
        matches = [one for one in self.excluded if (key + b"/").startswith(one)]
        self.matched_exclusions.update(matches)
        return bool(matches)

    def has(self, key: bytes) -> bool:
        """Whether one of the files has this key of the cluster."""
        return key_digest(key) in self._imported

    def add_hidden(self, name: bytes) -> None:
        """Protect the keys of a file or directory that the import skips from deletion."""
        if self.naming.covers(name):
            self._hidden_folders += (self.naming.key_of(name) + b"/",)

    def lacks(self, key: bytes) -> bool:
        """Whether a key of the cluster is neither in the files nor in a hidden one."""
        return not self.has(key) and not (key + b"/").startswith(self._hidden_folders)
