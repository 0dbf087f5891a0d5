"""Locks and elections of a cluster."""

from __future__ import annotations

from console.cluster_api.client_pool import clients
from console.cluster_api.errors import cluster_errors
from console.models import Cluster
from kvserver.client.locks import Lock, TooManyLeases, find_locks

__all__ = ["Lock", "TooManyLeases", "locks_of"]

CALL_SECONDS = 5.0


def locks_of(cluster: Cluster, prefix: bytes) -> list[Lock]:
    """List the locks and elections under a prefix. Raises `ClusterError` and `TooManyLeases`."""
    with cluster_errors():
        return find_locks(clients.of(cluster), prefix, CALL_SECONDS)
