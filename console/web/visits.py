"""Remembers each account's recently opened keys and its favourite keys and prefixes.

The command palette offers them. Only key names are stored, never values."""

from __future__ import annotations

from django.utils import timezone

from console.database.encoding import storable
from console.domain.byte_text import show
from console.models import Account, Cluster, VisitedKey

RECENT_MAX = 20
"""Recent keys kept per account and cluster."""
FAVOURITES_MAX = 100
KEY_BYTES_MAX = 2000
"""The maximum size of a remembered key. PostgreSQL can't index much longer text."""


def can_store(key: bytes) -> bool:
    name = show(key)
    return len(name.encode()) <= KEY_BYTES_MAX and storable(name) == name


def remember(account: Account, cluster: Cluster, key: bytes) -> None:
    """Add a key to the account's recent keys, and drop the oldest beyond the limit."""
    if not can_store(key):
        return
    visited, _ = VisitedKey.objects.update_or_create(
        defaults={"at": timezone.now()},
        account=account,
        cluster=cluster,
        key=show(key),
        is_prefix=False,
    )
    if not visited.is_favourite:
        recent = VisitedKey.objects.filter(account=account, cluster=cluster, is_favourite=False)
        older = list(recent.order_by("-at").values_list("pk", flat=True)[RECENT_MAX:])
        if older:
            VisitedKey.objects.filter(pk__in=older).delete()


def visited_keys(account: Account, cluster: Cluster) -> list[VisitedKey]:
    """Return the favourites sorted by name, then the recent keys, newest first."""
    found = VisitedKey.objects.filter(account=account, cluster=cluster)
    return [
        *found.filter(is_favourite=True).order_by("key"),
        *found.filter(is_favourite=False).order_by("-at"),
    ]


def is_favourite(account: Account, cluster: Cluster, key: bytes, *, is_prefix: bool) -> bool:
    return (
        can_store(key)
        and VisitedKey.objects.filter(
            account=account, cluster=cluster, key=show(key), is_prefix=is_prefix, is_favourite=True
        ).exists()
    )
