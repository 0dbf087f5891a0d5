"""Finds the command palette's results that need no call to a cluster: pages, clusters, and links to
a typed revision or lease ID."""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import dataclass

from django.urls import reverse

from console.domain.records import INT64_MAX
from console.domain.roles import Role
from console.models import Account, Cluster
from console.web.key_urls import bytes_of, key_url, list_url
from console.web.layout import sidebar
from console.web.visits import visited_keys

REVISION = re.compile(r"(?:r|rev|revision)?\s*(\d{1,19})")
LEASE = re.compile(r"(?:(lease)\s+)?(?:0x)?([0-9a-f]{1,16})", re.IGNORECASE)
LEASE_DIGITS_MIN = 8
"""Minimum number of hex digits for input without the word "lease" to count as a lease ID."""

VISITED_SHOWN = 8
"""The maximum number of favourite and recent keys that the command palette lists."""


@dataclass(frozen=True, slots=True)
class Target:
    """An entry of the palette. `note` is secondary text, and `icon` is a name from icons.py."""

    label: str
    url: str
    icon: str
    note: str = ""
    is_mono: bool = False


@dataclass(frozen=True, slots=True)
class Group:
    label: str
    targets: tuple[Target, ...]


def groups(
    account: Account, clusters: Iterable[Cluster], cluster: Cluster | None, query: str
) -> list[Group]:
    """Return the command palette's entries that match every word of `query`, in non-empty
    groups."""
    words = query.lower().split()
    role = account.role_on(cluster) if cluster else None
    visited = () if words or cluster is None else visited_targets(account, cluster)[:VISITED_SHOWN]
    all_groups = [
        Group("Go to", _revision_and_lease_targets(cluster, query.strip()) if cluster else ()),
        Group("Favourites and recent keys", visited),
        Group("Pages", _matching(_pages(account, cluster, role), words)),
        Group("Clusters", _matching(_clusters(clusters, cluster), words)),
    ]
    return [group for group in all_groups if group.targets]


def _matching(targets: Iterable[Target], words: list[str]) -> tuple[Target, ...]:
    return tuple(
        target
        for target in targets
        if all(word in f"{target.label} {target.note}".lower() for word in words)
    )


def _pages(account: Account, cluster: Cluster | None, role: Role | None) -> list[Target]:
    targets = [
        Target(entry.label, entry.url, entry.name, group.label)
        for group in sidebar(account, cluster, role)
        for entry in group.entries
    ]
    if cluster and role and role >= Role.EDITOR and not cluster.is_read_only:
        slug = [cluster.slug]
        targets.append(Target("New key", reverse("new_key", args=slug), "plus", "Data"))
        targets.append(Target("Grant lease", reverse("grant_lease", args=slug), "plus", "Data"))
    if cluster and role:
        slug = [cluster.slug]
        targets.append(Target("Locks and elections", reverse("locks", args=slug), "leases", "Data"))
        if role >= Role.OPERATOR:
            url = reverse("clients", args=slug)
            targets.append(Target("Clients", url, "members", "who is connected"))
    if account.is_admin:
        targets.append(Target("New connection", reverse("new_cluster"), "plus", "Console"))
        targets.append(Target("New account", reverse("new_account"), "plus", "Console"))
    targets.append(Target("Change password", reverse("password"), "lock", "Console"))
    return targets


def visited_targets(account: Account, cluster: Cluster) -> tuple[Target, ...]:
    """Return the account's favourite keys, followed by its recently visited keys."""
    targets = []
    for visit in visited_keys(account, cluster):
        name = bytes_of(visit.key)
        url = list_url(cluster, name) if visit.is_prefix else key_url(cluster, name)
        targets.append(Target(visit.key, url, "star" if visit.is_favourite else "keys", "", True))
    return tuple(targets)


def _clusters(clusters: Iterable[Cluster], current: Cluster | None) -> list[Target]:
    return [
        Target(
            cluster.name,
            reverse("overview", args=[cluster.slug]),
            "clusters",
            f"switch cluster · {cluster.get_environment_display()}",
        )
        for cluster in clusters
        if current is None or cluster.pk != current.pk
    ]


def _revision_and_lease_targets(cluster: Cluster, query: str) -> tuple[Target, ...]:
    targets = []
    revision = REVISION.fullmatch(query.lower())
    if revision and 0 < int(revision[1]) <= INT64_MAX:
        url = reverse("revision", args=[cluster.slug, int(revision[1])])
        targets.append(Target(f"Revision {int(revision[1])}", url, "history", "what it changed"))
    lease = LEASE.fullmatch(query)
    if lease and (lease[1] or len(lease[2]) >= LEASE_DIGITS_MIN) and int(lease[2], 16):
        url = reverse("lease", args=[cluster.slug, f"{int(lease[2], 16):x}"])
        targets.append(Target(f"Lease {int(lease[2], 16):x}", url, "leases", "and its keys"))
    return tuple(targets)
