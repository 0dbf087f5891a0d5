"""Locks and elections of a cluster."""

from __future__ import annotations

from console.cluster_api.client_pool import clients
from console.cluster_api.errors import domain_error
from console.models import Cluster
from kvserver.client import CallFailed
from kvserver.client.locks import Lock, TooManyLeases, find_locks

__all__ = ["Lock", "TooManyLeases", "locks_of"]

CALL_SECONDS = 5.0


def locks_of(cluster: Cluster, prefix: bytes) -> list[Lock]:
    """Raises `ClusterError` and `TooManyLeases`."""
    try:
        return find_locks(clients.of(cluster), prefix, CALL_SECONDS)
    except CallFailed as error:
        raise domain_error(error) from None
