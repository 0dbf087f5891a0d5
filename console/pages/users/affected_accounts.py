"""Finds the console accounts whose access to keys depends on an etcd user, so that a confirmation
can name them. Console admins are left out, because they can give themselves any access."""

from __future__ import annotations

from collections.abc import Collection

from django.db.models import Q

from console.cluster_api.identity import connection_user
from console.cluster_api.personal_credentials import saved_user
from console.models import Cluster, ClusterGrant


def accounts_using(cluster: Cluster, users: Collection[str] | None = None) -> list[str]:
    """Return the names of the accounts that reach the cluster as one of the etcd `users`, or as any
    user if that is None. Other connections to the same cluster count too."""
    has_same_id = Q(etcd_cluster_id=cluster.etcd_cluster_id) & ~Q(etcd_cluster_id="")
    names = {
        grant.account.username
        for connection in Cluster.objects.filter(Q(pk=cluster.pk) | has_same_id)
        for grant in connection.active_grants()
        if not grant.is_suspended and (users is None or _user_of(grant) in users)
    }
    return sorted(names)


def _user_of(grant: ClusterGrant) -> str | None:
    """The etcd user that the console has given to an account, and not one that a person enters."""
    if grant.sign_in_encrypted:
        return saved_user(grant.sign_in_encrypted)
    # The team form gives a person an account and an etcd user of the same name.
    return grant.account.username if grant.needs_own_user else connection_user(grant.cluster)
