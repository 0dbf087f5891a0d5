"""Checks whether authentication can safely be enabled or disabled, and who would lose access.

If authentication is enabled with credentials that don't work, the console
is locked out; if it is disabled, any client has access (spec/auth.md §3).
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from console.domain.users.directory import Directory, EtcdUser


@dataclass(frozen=True, slots=True)
class Check:
    """A precondition for enabling or disabling authentication. `remedy` names the fix if it isn't
    met."""

    is_met: bool
    text: str
    remedy: str = ""


@dataclass(frozen=True, slots=True)
class Identity:
    """The user as which a connection authenticates. `method` is password, certificate or
    nothing."""

    name: str
    method: str
    user: EtcdUser | None


def before_enabling(root: EtcdUser | None, identity: Identity) -> list[Check]:
    """Check whether authentication can be enabled: the root user must exist and have the root role,
    and the console must not lock itself out."""
    method = (
        "its client certificate" if identity.method == "certificate" else "the password it holds"
    )
    subject = f"The user {identity.name}" if identity.name else "The connection's user"
    return [
        Check(root is not None, "The user root exists", "create-root"),
        Check(
            bool(root and root.is_admin),
            "The user root has the role root",
            "grant-root" if root else "",
        ),
        Check(
            identity.method != "nothing",
            f"This connection comes as {identity.name}, by {method}"
            if identity.method != "nothing"
            else "This connection has a user and a password, or a client certificate",
            "connection",
        ),
        Check(identity.user is not None, f"{subject} exists in etcd", "create-own"),
        Check(
            bool(identity.user and identity.user.is_admin),
            f"{subject} has the role root, so that the console can manage users and disable "
            "authentication again",
            "grant-own" if identity.user else "",
        ),
    ]


def before_disabling(identity: Identity) -> list[Check]:
    subject = f"The user {identity.name}" if identity.name else "The connection's user"
    return [Check(bool(identity.user and identity.user.is_admin), f"{subject} has the role root")]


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
