"""Decides who may see a cluster's backups, size reports and jobs.

This matters if each person signs in to the cluster with their own etcd user. Backups, size reports
and jobs then contain keys that were read with someone else's permissions. People see their own jobs
and reports, and only console admins see the rest. They could get access anyway, by turning off
personal sign-in.

etcd's root role isn't enough, because these results outlive the cluster's users: after a restore,
or on a member that has lost its data, anyone may be able to become root."""

from __future__ import annotations

from django.db.models import QuerySet
from django.urls import resolve, reverse

from console.models import Account, Cluster, Job


def sees_all_results(cluster: Cluster, account: Account | None) -> bool:
    """Whether the account may see all backups, size reports and jobs of the cluster, including
    those that other people have created."""
    return not cluster.asks_sign_in or bool(account and account.is_admin)


def visible_jobs(cluster: Cluster, account: Account | None) -> QuerySet[Job]:
    jobs = Job.objects.filter(cluster=cluster)
    return jobs if sees_all_results(cluster, account) else jobs.filter(account=account)


def visible_moves(cluster: Cluster, account: Account) -> QuerySet[Job]:
    jobs = visible_jobs(cluster, account)
    return jobs.filter(lane=Job.Lane.KEYS, steps__0__written__has_key="move")


def may_open(cluster: Cluster, account: Account, route: str) -> bool:
    """Whether the access rule of a cluster's page admits the account, so that it gets a link."""
    rule = resolve(reverse(route, args=[cluster.slug])).func.access_rule  # type: ignore[attr-defined]
    role = account.role_on(cluster)
    has_role = role is not None and role >= rule.who
    return has_role and (not rule.all_keys or sees_all_results(cluster, account))
