"""Decides who may see a cluster's backups, size reports and jobs.

This matters if each person signs in to the cluster with their own etcd user. Backups, size reports
and jobs then contain keys that were read with one person's permissions. Other people may see these
results only if their own etcd user has the root role.

That role can't be checked without a quorum, and means nothing while authentication is disabled, as
after a restore or on a member that has lost its data. The results still contain the earlier keys,
so only console admins may then see them. They could get access anyway, by turning off personal
sign-in.

The role is read again for each request, because the cluster can't check access to data that the
console stores."""

from __future__ import annotations

from contextlib import suppress

from django.db.models import QuerySet

from console.cluster_api import Reader, Unreachable
from console.cluster_api.own_access import own_access
from console.models import Account, Cluster, Job


def sees_all_results(cluster: Cluster, account: Account | None) -> bool:
    """Whether the account may see all backups, size reports and jobs of the cluster, including
    those that other people have created."""
    if not cluster.asks_sign_in:
        return True
    with suppress(Unreachable):
        access = own_access(Reader(cluster))
        if access.is_enabled:
            return access.has_full_access
    return bool(account and account.is_admin)


def visible_jobs(cluster: Cluster, account: Account | None) -> QuerySet[Job]:
    jobs = Job.objects.filter(cluster=cluster)
    return jobs if sees_all_results(cluster, account) else jobs.filter(account=account)
