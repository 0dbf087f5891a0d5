"""How an import reads the cluster, whether through kvctl's connection or the console's."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Generic, TypeVar

from kvserver.admin.imports.key_files import KeyFileEntry, KeyFileError, KeyValue
from kvserver.admin.imports.naming import key_text
from kvserver.client.key_ranges import KeyRange, prefix_range

K = TypeVar("K", bound=KeyValue)
T = TypeVar("T")
R = TypeVar("R")
READS_PER_CALL = 64
BLOCK_BYTES = 2 * 2**20
"""The size of a file's values at which they are compared, even if they are fewer."""


class Unreadable(KeyFileError):
    """The user may not read a key or folder that the change needs."""

    def __init__(self, name: bytes, denial: Exception) -> None:
        reason = getattr(denial, "message", denial)
        super().__init__(f"can't read {key_text(name) or 'the keys'}: {reason}")


@dataclass(slots=True)
class ClusterKeys(Generic[K]):
    """The functions raise `denied` if the user lacks a permission."""

    get: Callable[[Sequence[bytes]], Iterable[K | None]]
    """Returns keys by name, with None for a missing key."""
    names: Callable[[Sequence[KeyRange], int], Iterable[bytes]]
    """Returns the names in ranges, up to a limit for each range. 0 is no limit."""
    under: Callable[[bytes], Iterable[K]]
    """Returns the keys with a prefix, with their values and leases."""
    newest_revision: Callable[[bytes], int]
    """Returns the cluster's revision, by reading a key."""
    denied: type[Exception]
    compared_at: int = 0
    """The cluster's revision before `paired` read its first key."""

    def paired(self, entries: Iterable[KeyFileEntry]) -> Iterator[tuple[KeyFileEntry, K | None]]:
        """Yield each entry with its current key."""
        for block in _blocks(entries):
            keys = self._permitted(self._compared, [entry.key for entry in block], Unreadable)
            yield from zip(block, keys, strict=True)

    def _compared(self, names: Sequence[bytes]) -> Iterable[K | None]:
        self.compared_at = self.compared_at or self.newest_revision(names[0])
        return self.get(names)

    def required_keys(self, prefix: bytes) -> Iterator[K]:
        """Like `under`, but name the prefix if the user may not read it."""
        try:
            yield from self.under(prefix)
        except self.denied as denial:
            raise Unreadable(prefix, denial) from None

    def readable_keys(self, names: Sequence[bytes]) -> Iterator[K]:
        """Yield the keys that exist, and that the user may read."""
        return (kv for kv in self._permitted(self.get, names) if kv)

    def readable_names(self, ranges: Sequence[KeyRange], limit: int = 0) -> Iterator[bytes]:
        """Yield the names in those ranges that the user may read."""
        return self._permitted(lambda group: self.names(group, limit), ranges)

    def has_key(self, name: bytes) -> bool:
        return any(self.readable_keys([name]))

    def has_folder(self, folder: bytes) -> bool:
        """Whether the user can see a key in a folder, or a key with the folder's name."""
        name = folder.removesuffix(b"/") or folder
        return self.has_key(name) or any(self.readable_names([prefix_range(folder)], 1))

    def _permitted(
        self,
        read: Callable[[Sequence[T]], Iterable[R]],
        items: Sequence[T],
        error: Callable[[T, Exception], Exception] | None = None,
    ) -> Iterator[R]:
        """A user with permission for `app/` can't read `app`, nor the parents of that folder.
        Skip such items, or raise their `error`."""
        for start in range(0, len(items), READS_PER_CALL):
            group = items[start : start + READS_PER_CALL]
            try:
                yield from list(read(group))
            except self.denied:
                for item in group:
                    try:
                        yield from read([item])
                    except self.denied as denial:
                        if error:
                            raise error(item, denial) from None


def _blocks(entries: Iterable[KeyFileEntry]) -> Iterator[list[KeyFileEntry]]:
    block: list[KeyFileEntry] = []
    size_bytes = 0
    for entry in entries:
        block.append(entry)
        size_bytes += len(entry.value)
        if len(block) == READS_PER_CALL or size_bytes >= BLOCK_BYTES:
            yield block
            block = []
            size_bytes = 0
    if block:
        yield block
