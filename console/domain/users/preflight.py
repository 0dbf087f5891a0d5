"""Determines who loses access when authentication is enabled."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from console.domain.users.directory import Directory, EtcdUser


@dataclass(frozen=True, slots=True)
class Losses:
    """User names, grouped by their access once authentication is enabled: full, limited or none."""

    admins: tuple[str, ...]
    limited: tuple[str, ...]
    without: tuple[str, ...]


def losses(directory: Directory) -> Losses:
    def named(users: Sequence[EtcdUser]) -> tuple[str, ...]:
        return tuple(user.name for user in users)

    users = directory.users
    limited = [user for user in users if not user.is_admin and _has_any_permission(directory, user)]
    without = [user for user in users if not user.is_admin and user not in limited]
    return Losses(named([user for user in users if user.is_admin]), named(limited), named(without))


def _has_any_permission(directory: Directory, user: EtcdUser) -> bool:
    return any(
        not permission.span.is_empty
        for role in directory.roles_of(user)
        for permission in role.permissions
    )
