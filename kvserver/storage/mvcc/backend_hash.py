"""Computes the hash of a member's database for the Hash RPC (spec/kv.md X6). Raft's own state isn't
included.

Keydeck members with the same data have the same hash. etcd members have a different hash."""

from __future__ import annotations

from collections.abc import Iterator

from google_crc32c import extend as extend_crc

from kvserver.storage.backend.api import Backend, Pair
from kvserver.storage.backend.tables import CONF_STATE, CONSISTENT_INDEX, META, TABLES, TERM

_BOOKKEEPING = frozenset((CONSISTENT_INDEX, TERM, CONF_STATE))


class BackendHash:
    """Computes the hash of a whole backend for the Hash RPC, up to 1,000 records per step."""

    def __init__(self, backend: Backend) -> None:
        self._snapshot = backend.open_snapshot()
        self._slices = self._table_slices()
        self._hash = 0

    def _table_slices(self) -> Iterator[tuple[str, list[Pair]]]:
        for table in sorted(TABLES):
            yield table, [(table.encode(), b"")]
            for pairs in self._snapshot.items(table):
                yield table, pairs

    def step(self) -> bool:
        found = next(self._slices, None)
        if found is None:
            self._snapshot.close()
            return True
        table, pairs = found
        parts = [
            part
            for key, value in pairs
            if table != META or key not in _BOOKKEEPING
            for part in (key, value)
        ]
        self._hash = extend_crc(self._hash, b"".join(parts))
        return False

    def upcoming(self) -> None:
        """Return None: no records need to be preloaded from disk, because the kernel reads ahead
        during this sequential scan."""

    def result(self) -> int:
        return self._hash

    def close(self) -> None:
        self._snapshot.close()
