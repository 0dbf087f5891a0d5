"""Decides who may see a cluster's backups, size reports and jobs.

This matters if each person signs in to the cluster with their own etcd user. Backups, size reports
and jobs then contain keys that were read with one person's permissions. Other people may see these
results only if their own etcd user has the root role."""

from __future__ import annotations

from django.db.models import QuerySet

from console.cluster_api import Reader, Unreachable
from console.cluster_api.own_access import recent_access
from console.models import Account, Cluster, Job


def sees_all_results(cluster: Cluster, account: Account | None) -> bool:
    """Whether the account may see all backups, size reports and jobs of the cluster, including
    those that other people have created."""
    if not cluster.asks_sign_in:
        return True
    try:
        return recent_access(Reader(cluster)).has_full_access
    except Unreachable:
        # The etcd roles can't be checked, but backups are needed most when the cluster is down. So
        # allow console admins, who could get access anyway by turning off personal sign-in.
        return bool(account and account.is_admin)


def visible_jobs(cluster: Cluster, account: Account | None) -> QuerySet[Job]:
    jobs = Job.objects.filter(cluster=cluster)
    return jobs if sees_all_results(cluster, account) else jobs.filter(account=account)
