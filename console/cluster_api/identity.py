"""Determines the etcd user name with which the console accesses a cluster."""

from __future__ import annotations

from cryptography import x509
from cryptography.x509.oid import NameOID

from console.models import Cluster


def connection_user(cluster: Cluster) -> str:
    """Return the etcd user name of a cluster connection, or "" if it has none.

    - If each person signs in to the cluster, it is the current person's etcd user.
    - Otherwise, it is the stored user or, without one, the client certificate's common name."""
    if cluster.asks_sign_in:
        return cluster.user_name
    return cluster.etcd_user or certificate_name(cluster)


def certificate_name(cluster: Cluster) -> str:
    """The common name in the connection's client certificate. A server with --client-cert-auth uses
    it as the user name (spec/auth.md §6)."""
    if not cluster.tls_certificate:
        return ""
    try:
        subject = x509.load_pem_x509_certificate(cluster.tls_certificate.encode()).subject
    except ValueError:
        return ""
    names = subject.get_attributes_for_oid(NameOID.COMMON_NAME)
    return str(names[-1].value) if names else ""
