"""Tracks the running reads of past revisions, so that a compaction can wait for them."""

from __future__ import annotations

from weakref import WeakSet


class OpenRead:
    """Marks a read at `revision` as in progress while this object is referenced."""

    __slots__ = ("__weakref__", "revision")

    def __init__(self, revision: int) -> None:
        self.revision = revision


class OpenReads:
    """Tracks the reads that compactions must wait for. A read counts as running until its
    `OpenRead` object is freed."""

    __slots__ = ("_reads",)

    def __init__(self) -> None:
        self._reads: WeakSet[OpenRead] = WeakSet()

    def begin(self, revision: int) -> OpenRead:
        read = OpenRead(revision)
        self._reads.add(read)
        return read

    def is_any_below(self, revision: int) -> bool:
        return any(read.revision < revision for read in self._reads)
