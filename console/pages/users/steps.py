"""Describes changes to etcd users and roles as steps, which can be shown before they are applied.

Some forms need several requests: for example, create a role, grant it a permission, and create a
user. The functions here only build an `AuthStep` for each request; `AuthStep.apply` sends it."""

from __future__ import annotations

import hashlib
import secrets
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from console.audit_log import recorded
from console.cluster_api import Writer, auth
from console.domain.byte_text import show
from console.domain.users.directory import EtcdRole, Permission
from console.equivalents import users as commands
from console.equivalents.command import Command
from console.pages.users.forms import bounds_text, ctl
from console.web.access import ConsoleRequest, WriteRequest


@dataclass(frozen=True, slots=True)
class AuthStep:
    """One request that changes a user or a role.

    `text` describes the step in the preview. `action`, `target` and `detail` go into the audit
    log."""

    text: str
    action: str
    target: str
    command: Command
    call: Callable[[Writer], None]
    detail: str = ""

    def apply(self, request: WriteRequest) -> None:
        with recorded(request, self.action, self.target, command=self.command) as row:
            row.detail = self.detail
            self.call(request.writer)


def create_user(
    request: ConsoleRequest, name: str, password: str | None, note: str = ""
) -> AuthStep:
    return AuthStep(
        f"Create user {show(name.encode())} {note}",
        "create etcd user",
        name,
        commands.add_user(ctl(request), name, has_password=password is not None),
        lambda writer: auth.add_user(writer, name, password),
    )


def create_role(request: ConsoleRequest, name: str) -> AuthStep:
    return AuthStep(
        f"Create role {show(name.encode())}",
        "create etcd role",
        name,
        ctl(request).line("role add", name),
        lambda writer: auth.add_role(writer, name),
    )


def grant_role(request: ConsoleRequest, user: str, role: str) -> AuthStep:
    return AuthStep(
        f"Give {show(user.encode())} the {show(role.encode())} role",
        "grant etcd role",
        f"{role} to {user}",
        ctl(request).line("user grant-role", user, role),
        lambda writer: auth.grant_role(writer, user, role),
    )


def revoke_role(request: ConsoleRequest, user: str, role: str) -> AuthStep:
    return AuthStep(
        f"Revoke the {show(role.encode())} role from {show(user.encode())}",
        "revoke etcd role",
        f"{role} from {user}",
        ctl(request).line("user revoke-role", user, role),
        lambda writer: auth.revoke_role(writer, user, role),
    )


def set_permission(request: ConsoleRequest, role: EtcdRole, new: Permission) -> list[AuthStep]:
    """Return the steps that give `role` the permission `new`.

    A grant doesn't always replace an old permission on the same range. If such a permission would
    still allow more than `new`, the first step revokes it."""
    replaced = [old.kind_words for old in role.permissions_on(new.key, new.range_end) if old != new]
    grant = AuthStep(
        f"Allow the role to {new.kind_words} keys {bounds_text(new)}",
        "grant permission",
        f"{new.kind_words} {bounds_text(new)} to {role.name}",
        commands.grant_permission(ctl(request), role.name, new),
        lambda writer: auth.grant_permission(writer, role.name, new),
        f"replaces {', '.join(replaced)}" if replaced else "",
    )
    old = role.permission_surviving_grant(new)
    return [revoke_permission(request, role.name, old), grant] if old else [grant]


def revoke_permission(request: ConsoleRequest, role: str, permission: Permission) -> AuthStep:
    return AuthStep(
        f"Revoke the role's permission on keys {bounds_text(permission)}",
        "revoke permission",
        f"{permission.kind_words} {bounds_text(permission)} from {role}",
        commands.revoke_permission(ctl(request), role, permission),
        lambda writer: auth.revoke_permission(writer, role, permission),
    )


def generate_password() -> str:
    return secrets.token_urlsafe(18)


def digest(steps: Sequence[AuthStep], *other_details: object) -> str:
    """Hash the steps and other details that a preview shows.

    If the hash is different when the user confirms, the preview was outdated."""
    return hashlib.sha256(
        repr(([step.command for step in steps], other_details)).encode()
    ).hexdigest()[:32]
