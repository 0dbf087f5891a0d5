"""Locks and elections of a cluster."""

from __future__ import annotations

from console.cluster_api.client_pool import clients
from console.cluster_api.errors import cluster_errors
from console.cluster_api.limited_reader import LimitedReader
from console.cluster_api.reader import Reader
from kvserver.client.key_ranges import prefix_range
from kvserver.client.locks import Lock, TooManyLeases, find_locks

__all__ = ["Lock", "TooManyLeases", "locks_of"]

CALL_SECONDS = 5.0


def locks_of(reader: Reader, prefix: bytes) -> list[Lock]:
    """List the readable locks and elections under a prefix. Raises `ClusterError` and
    `TooManyLeases`."""
    prefixes = [prefix]
    if isinstance(reader, LimitedReader):
        prefixes = reader.prefixes(prefix_range(prefix))
        if prefix and not prefixes:
            prefixes = [prefix]  # the server rejects it
    client = clients.of(reader.cluster)
    with cluster_errors():
        return [lock for start in prefixes for lock in find_locks(client, start, CALL_SECONDS)]
