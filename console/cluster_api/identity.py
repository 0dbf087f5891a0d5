"""Determines the etcd user name with which the console accesses a cluster."""

from __future__ import annotations

from console.domain.byte_text import show
from console.models import Cluster
from kvserver.admin.permissions import common_name


def connection_user(cluster: Cluster) -> str:
    """Return the etcd user name of a cluster connection, or "" if it has none.

    - If each person signs in to the cluster, it is the current person's etcd user.
    - Otherwise, it is the stored user or, without one, the client certificate's common name."""
    if cluster.asks_sign_in:
        return cluster.user_name
    return cluster.etcd_user or common_name(cluster.tls_certificate.encode())


def describe_user(cluster: Cluster) -> str:
    """Name the connection's etcd user at the start of a sentence."""
    name = show(connection_user(cluster).encode())
    return f"The etcd user {name}" if name else "A connection without an etcd user"
