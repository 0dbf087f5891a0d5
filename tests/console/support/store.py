"""Direct access to the cluster under test, without the console."""

from __future__ import annotations

from contextlib import suppress

from kvserver.client import Client, Compacted, Put

CALL_SECONDS_MAX = 30.0


class Store:
    """Changes the cluster without the console."""

    def __init__(self, client: Client) -> None:
        self.client = client.with_options(timeout_seconds=CALL_SECONDS_MAX)

    def put(self, key: bytes, value: bytes, lease: int = 0) -> int:
        return self.client.put(key, value, lease=lease).header.revision

    def put_all(self, pairs: dict[bytes, bytes]) -> int:
        """Put all pairs in one transaction."""
        return self.client.txn(then=[Put(*pair) for pair in pairs.items()]).header.revision

    def delete(self, key: bytes) -> int:
        return self.client.delete(key).header.revision

    def get(self, key: bytes):
        return self.client.get(key)

    def revision(self) -> int:
        return self.client.revision()

    def raft_index(self) -> int:
        return self.client.status().raftIndex

    def grant_lease(self, seconds: int, lease_id: int = 0) -> int:
        return self.client.grant_lease(seconds, lease_id).ID

    def compact(self, revision: int) -> None:
        """Compact up to `revision`, unless an earlier test on this cluster already has."""
        with suppress(Compacted):
            self.client.compact(revision)
