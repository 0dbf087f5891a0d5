"""Turns the names in a file into keys: one prefix is removed, and another is added.

A full name, such as those of an export, never gets a prefix unless the user says which prefix to
remove. If a list of entries is already under the prefix, it keeps its names. Any other file with
full names is refused."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import accumulate, chain

from kvserver.admin.imports.key_files import Item, KeyFileEntry, KeyFileError
from kvserver.admin.imports.key_mappings import Split

ROOT = b"/"
KEYS_SHOWN = 30
DEPTH_MAX = 32


@dataclass(frozen=True, slots=True)
class Wording:
    """What the errors call the action and its options. The defaults are those of kvctl."""

    action: str = "import"
    stripped: str = "--strip-prefix"
    prune: str = "--prune"
    exclude: str = "To leave all of it unchanged, add --exclude {}"
    """The advice for a list of which an option or a lease withholds a part."""


def key_text(key: bytes) -> str:
    return key[:200].decode(errors="backslashreplace")


def keys_text(keys: Sequence[bytes]) -> str:
    more = f" and {len(keys) - KEYS_SHOWN} more" if len(keys) > KEYS_SHOWN else ""
    return ", ".join(map(key_text, keys[:KEYS_SHOWN])) + more


def folders_of(key: bytes) -> list[bytes]:
    """Return up to DEPTH_MAX folders that contain a key, beginning with the outermost."""
    return list(accumulate(name + b"/" for name in key.split(b"/", DEPTH_MAX)[:-1]))


def ends_in_name(prefix: bytes) -> bool:
    """Whether a prefix may be a folder without its separator, like `/Acme Inc.` or `/prod`.
    `/jobs/2026-` is not."""
    name = prefix.rpartition(b"/")[2]
    return name[-1:].isalnum() or name[-1:] >= b"\x80" or b" " in name


def as_folder(prefix: bytes) -> bytes:
    """Add a missing slash, so that `/config/prod` doesn't match `/config/prod-eu/`."""
    return prefix + b"/" if ends_in_name(prefix) else prefix


class Naming:
    """Removes `stripped` from each name, and adds `prefix`. Stripping `/` suits every name, so it
    puts whole names under `prefix`."""

    def __init__(self, prefix: bytes, stripped: bytes, wording: Wording) -> None:
        self.prefix = prefix
        self.warnings: list[str] = []
        self._stripped = stripped
        self._wording = wording
        top_folder = re.match(b"/[^/]+/?", prefix)
        self._full_starts = (top_folder[0],) if top_folder else ()

    def covers(self, name: bytes) -> bool:
        """Whether the prefix can be removed from a name."""
        return self._stripped == ROOT or name.startswith(self._stripped)

    def key_of(self, name: bytes) -> bytes:
        """Return the cluster's key for a name in a file. Raises `KeyFileError` if there is none."""
        if not self.covers(name):
            raise KeyFileError(
                f"the key {key_text(name)} doesn't begin with {key_text(self._stripped)}, so that "
                "prefix can't be removed. Correct the prefix, or remove the keys outside it from "
                "the file"
            )
        if key := self._moved(name):
            return key
        raise KeyFileError(f"the key {key_text(name)} would be empty without its prefix")

    def applied(self, items: Iterable[Item], is_key: Callable[[bytes], bool]) -> Iterator[Item]:
        """Return the items of one file with their keys. `is_key` says whether the cluster has a
        key. Raises `KeyFileError` for a name that can't become a key."""
        items = iter(items)
        first = next(items, None)
        items = chain([first] if first else [], items)
        if self._stripped or not self.prefix:
            return self._renamed(items)
        if isinstance(first, KeyFileEntry) and first.is_listed:
            if first.key.startswith(self.prefix):
                return self._kept(items)
            self._check_first_entry(first, is_key)
        return self._renamed(items if self.prefix == ROOT else self._relative(items))

    def _check_first_entry(self, entry: KeyFileEntry, is_key: Callable[[bytes], bool]) -> None:
        """An edited export may have relative names or full ones. The cluster can tell which."""
        name = entry.key
        if is_key(name):
            raise self._full_name_error(name)
        if entry.is_exported or name.startswith(ROOT):
            self.warnings.append(
                f"{key_text(name)} is stored as {key_text(self._moved(name))}. If the file has "
                f"full names, give their folder in {self._wording.stripped}"
            )

    def _kept(self, items: Iterable[Item]) -> Iterator[Item]:
        for item in items:
            if isinstance(item, KeyFileEntry) and not item.key.startswith(self.prefix):
                raise KeyFileError(
                    f"the file begins with a key in {key_text(self.prefix)}, but "
                    f"{key_text(item.key)} is outside. Give all keys their full names in that "
                    f"folder{self._slash_advice(item.key)}"
                )
            yield item

    def _relative(self, items: Iterable[Item]) -> Iterator[Item]:
        """Pass the items on, unless they have full names. A mapping for `app/` may have a section
        `app`, but only next to other sections."""
        doubled = b""
        has_others = False
        for item in items:
            if isinstance(item, KeyFileEntry):
                starts = (ROOT, self.prefix) if item.is_exported else self._full_starts
                if item.key.startswith(starts):
                    raise self._full_name_error(item.key)
                # An export of `app/` repeats the prefix `/app/` too.
                repeated = self.prefix.removeprefix(ROOT) if item.is_listed else self.prefix
                if item.key.startswith((self.prefix, repeated)):
                    doubled = item.key
                else:
                    has_others = True
            yield item
        if doubled and not has_others:
            raise self._full_name_error(doubled)

    def _full_name_error(self, name: bytes) -> KeyFileError:
        return KeyFileError(
            f"the name {key_text(name)} is already a full name, but would be stored as "
            f"{key_text(self._moved(name))}. Give the folder of the file's keys in "
            f"{self._wording.stripped}, so that it is replaced by {key_text(self.prefix)}. To "
            f"store the whole names under that prefix, give / instead{self._slash_advice(name)}"
        )

    def _slash_advice(self, name: bytes) -> str:
        if name.startswith(self.prefix) or not name.startswith(self.prefix[:-1]):
            return ""
        return (
            ". If the file should have only that folder, export it again with its final slash, or "
            "remove the other keys from the file"
        )

    def _renamed(self, items: Iterable[Item]) -> Iterator[Item]:
        for item in items:
            if not isinstance(item, Split):
                key = self.key_of(item.key)
                yield replace(item, key=key, is_renamed=True) if key != item.key else item
            elif self.covers(item.key + b"/"):  # otherwise a parent of the stripped prefix
                yield replace(item, key=self._moved(item.key))

    def _moved(self, name: bytes) -> bytes:
        """A second slash after the stripped prefix belongs to the name."""
        if self._stripped == ROOT:
            return self.prefix + name.removeprefix(ROOT)
        rest = name[len(self._stripped) :]
        if self.prefix.endswith(b"/") and not self._stripped.endswith(b"/"):
            rest = rest.removeprefix(b"/")
        return self.prefix + rest
