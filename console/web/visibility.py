"""Decides who may see a cluster's backups, size reports and jobs.

This matters if each person signs in to the cluster with their own etcd user. Backups, size reports
and jobs then contain keys that were read with one person's permissions. Other people may see these
results only if their own etcd user has the root role.

That role can't be checked without a quorum, and means nothing while authentication is disabled, as
after a restore or on a member that has lost its data. The results still contain the earlier keys,
so only console admins may then see them. They could get access anyway, by turning off personal
sign-in."""

from __future__ import annotations

from contextlib import suppress

from django.db.models import QuerySet

from console.cluster_api import Reader, Unreachable
from console.cluster_api.own_access import recent_access
from console.models import Account, Cluster, Job


def sees_all_results(
    cluster: Cluster, account: Account | None, *, reads_again: bool = False
) -> bool:
    """Whether the account may see all backups, size reports and jobs of the cluster, including
    those that other people have created. `reads_again` is passed to `recent_access`."""
    if not cluster.asks_sign_in:
        return True
    with suppress(Unreachable):
        access = recent_access(Reader(cluster), reads_again=reads_again)
        if access.is_enabled:
            return access.has_full_access
    return bool(account and account.is_admin)


def may_change_users(cluster: Cluster, account: Account) -> bool:
    """Whether the console passes the account's changes of users and roles on to the cluster. While
    authentication is disabled, the cluster would accept any change, so a person could make
    themselves root and then see all results. Raises `ClusterError`."""
    return not cluster.asks_sign_in or account.is_admin or recent_access(Reader(cluster)).is_enabled


def visible_jobs(cluster: Cluster, account: Account | None) -> QuerySet[Job]:
    jobs = Job.objects.filter(cluster=cluster)
    return jobs if sees_all_results(cluster, account) else jobs.filter(account=account)
