"""Decides who may see stored results on a connection where each person has their own etcd user.

Backups, size reports and jobs contain keys that were read with one person's permissions. Others see
them only if their own etcd user has the root role.
"""

from __future__ import annotations

from django.db.models import QuerySet

from console.cluster_api import Reader, Unreachable
from console.cluster_api.own_access import recent_access
from console.models import Account, Cluster, Job


def sees_all_results(cluster: Cluster, account: Account | None) -> bool:
    """Whether the account may see results that other people have obtained."""
    if not cluster.asks_sign_in:
        return True
    try:
        return recent_access(Reader(cluster)).has_full_access
    except Unreachable:
        # Backups are needed most when the cluster is down. An admin could turn off personal
        # sign-in anyway.
        return bool(account and account.is_admin)


def visible_jobs(cluster: Cluster, account: Account | None) -> QuerySet[Job]:
    jobs = Job.objects.filter(cluster=cluster)
    return jobs if sees_all_results(cluster, account) else jobs.filter(account=account)
