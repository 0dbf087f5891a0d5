"""Compares a file with a cluster: the changes, and what an import can't or mustn't change."""

from __future__ import annotations

from dataclasses import dataclass

from kvserver.admin.access.document import AccessFile
from kvserver.admin.access.logins import has_password, is_auth_enabled
from kvserver.admin.access.model import Directory, Refused, Step
from kvserver.admin.access.plan import differences, plan, revokes_reading
from kvserver.admin.access.target import (
    password_problem,
    problems_of,
    target_of,
    users_named_like_roles,
)
from kvserver.client import Client


@dataclass(frozen=True, slots=True)
class Review:
    """The result of the comparison. `steps` may be applied only if there are no `problems`."""

    steps: list[Step]
    problems: list[str]
    is_auth_enabled: bool
    has_unchecked_passwords: bool
    """Whether an existing user in `without_password` may have a password."""
    revokes_reading: bool
    may_use_jwts: bool
    users_named_like_roles: list[str]

    @property
    def is_drift(self) -> bool:
        return bool(self.steps or self.problems) or not self.is_auth_enabled

    @property
    def affects_clients(self) -> bool:
        return bool(self.steps) and self.is_auth_enabled


def review_file(client: Client, current: Directory, file: AccessFile, *, prunes: bool) -> Review:
    """Compare `file` with the cluster, which has `current`. Raises `CallFailed`."""
    target = target_of(current, file.directory, prunes=prunes)
    problems = problems_of(current, target, file.without_password)
    is_enabled = is_auth_enabled(client)
    existing = sorted(file.without_password & current.users.keys())
    if is_enabled:
        problems += [password_problem(user) for user in existing if has_password(client, user)]
    try:
        steps = plan(current, target)
    except Refused as refusal:
        steps = differences(current, target)
        problems.append(str(refusal))
    return Review(
        steps,
        problems,
        is_auth_enabled=is_enabled,
        has_unchecked_passwords=bool(existing) and not is_enabled,
        revokes_reading=revokes_reading(current, target),
        may_use_jwts=is_enabled and not _has_simple_token(client),
        users_named_like_roles=users_named_like_roles(current, target),
    )


def _has_simple_token(client: Client) -> bool:
    """Whether the cluster has issued a simple token, which has one dot; a JWT has two. A client
    with only a certificate has no token, and no call reports the cluster's kind of tokens."""
    return dict(client.transport.metadata()).get("token", "").count(".") == 1
