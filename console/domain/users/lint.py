"""Finds likely mistakes in a cluster's users and roles, and recommends a fix for each."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from console.domain.byte_text import show
from console.domain.paging import EVERYTHING
from console.domain.users.directory import (
    ROOT,
    WRITE,
    Directory,
    EtcdRole,
    Permission,
    decide,
    readable,
)
from console.domain.users.shapes import shape_of
from kvserver.admin.access.deleted_users import is_mark
from kvserver.client.key_ranges import prefix_end

SEPARATORS = b"/:.-_|#"
GUESTS = {"guest", "anonymous", "nobody", "public", "everyone", "default"}

DANGER = "danger"
WARN = "warn"
NOTE = "note"
LEVELS = (DANGER, WARN, NOTE)


@dataclass(frozen=True, slots=True)
class Finding:
    """A possible problem with users or roles. `rule` is the ID of the check, and `what` describes
    the problem. `user`, `role` and `permission` identify its subject, if it has one."""

    rule: str
    level: str
    what: str
    remedy: str
    user: str = ""
    role: str = ""
    permission: Permission | None = None


def lint(directory: Directory, *, is_enabled: bool) -> list[Finding]:
    """Return the likely mistakes in a cluster's users and roles, the most serious first.
    `is_enabled` says whether authentication is on."""
    findings = [*_range_findings(directory), *_role_findings(directory), *_user_findings(directory)]
    if not is_enabled and directory.users:
        what = "Authentication is off: any client that can reach the cluster has full access."
        remedy = "Enable authentication once users and roles are complete."
        findings.append(Finding("auth-off", WARN, what, remedy))
    return sorted(findings, key=lambda finding: LEVELS.index(finding.level))


def _range_findings(directory: Directory) -> Iterator[Finding]:
    for role in directory.roles:
        for permission in role.permissions:
            unusual = unusual_range(permission)
            if unusual:
                rule, level, what, remedy = unusual
                yield Finding(rule, level, what, remedy, role=role.name, permission=permission)
        yield from _redundant(role)


def unusual_range(permission: Permission) -> tuple[str, str, str, str] | None:
    """Check a permission for bounds that are probably a mistake. Returns (rule, level, description,
    remedy), or None."""
    key = permission.key
    end = permission.range_end
    shape = shape_of(key, end)
    if permission.span.is_empty:
        return (
            "no-range",
            DANGER,
            f"The end {show(end)} isn't after the start {show(key)}, so it allows nothing."
            if key
            else "The first key is empty, so it allows nothing.",
            "Revoke it and grant the intended range. Newer servers reject such bounds.",
        )
    if shape == "prefix" and key[-1:].isalnum():
        return (
            "no-separator",
            WARN,
            f"The prefix {show(key)} also covers {show(key)}2, {show(key)}-old and similar keys.",
            f"If you mean the folder, grant the prefix {show(key)}/ and, if it is also a key, "
            f"the key {show(key)}.",
        )
    return _unusual_end(key, end) if shape == "range" else None


def _unusual_end(key: bytes, end: bytes) -> tuple[str, str, str, str] | None:
    bound = prefix_end(key)
    remedy = f"To cover all keys that start with {show(key)}, use the end {show(bound)}."
    if end.startswith(key):
        what = f"The end {show(end)} is inside the prefix {show(key)}, so only a part is covered."
        return "ends-inside", WARN, what, remedy
    if key[-1] in SEPARATORS and end[-1] == key[-1]:
        what = (
            f"The range covers not only the folder {show(key)}, but also all later keys "
            f"before {show(end)}, "
            f"such as {show(bound)}."
        )
        return "two-folders", WARN, what, remedy
    if len(end) == len(bound) and end[:-1] == bound[:-1] and abs(end[-1] - bound[-1]) == 1:
        what = f"The end {show(end)} is close to {show(bound)}, which ends the prefix {show(key)}."
        return "adjacent-end", NOTE, what, remedy
    return None


def _redundant(role: EtcdRole) -> Iterator[Finding]:
    """Report a role's permissions that its other permissions cover completely or partly."""
    for permission in role.permissions:
        span = permission.span
        if span.is_empty or role.is_root:
            continue
        siblings = tuple(
            other
            for other in role.permissions
            if other is not permission and other.span.overlaps(span)
        )
        rest = EtcdRole(role.name, siblings)
        if all(decide([rest], right, span).is_allowed for right in permission.rights):
            what = "The other permissions of this role already cover it, so it has no effect."
            remedy = "Revoke it, or revoke the others if you only need this one."
            yield Finding("redundant", NOTE, what, remedy, role=role.name, permission=permission)
            continue
        overlapping = [other for other in siblings if _overlap_partly(permission, other)]
        if overlapping:
            what = (
                f"It overlaps with {show(overlapping[0].key)} of the same role. If you revoke one, "
                "the shared keys are still allowed."
            )
            remedy = "Change the ranges so that each key is covered by only one of them."
            yield Finding("overlap", NOTE, what, remedy, role=role.name, permission=permission)


def _overlap_partly(first: Permission, second: Permission) -> bool:
    """Whether two permissions overlap in keys and access type, and neither contains the other."""
    if not set(first.rights) & set(second.rights) or not first.span.overlaps(second.span):
        return False
    return not first.span.covers(second.span) and not second.span.covers(first.span)


def _role_findings(directory: Directory) -> Iterator[Finding]:
    for role in directory.roles:
        name = show(role.name.encode())
        if is_mark(role.name) and not role.permissions:
            continue  # it must stay, although it is empty and unused
        if role.is_root:
            if role.permissions:
                what = "The root role has full access, so its permissions have no effect."
                yield Finding("root-permissions", NOTE, what, "Revoke them.", role=role.name)
            continue
        if role.name.lower() in GUESTS:
            what = (
                f"Clients that don't authenticate don't get the role {name}. "
                "Only etcd v2 worked that way."
            )
            remedy = "Delete it unless users need it."
            yield Finding("guest", WARN, what, remedy, role=role.name)
        if decide([role], WRITE, EVERYTHING).is_allowed:
            what = "This role can write all keys. Managing users and members still requires root."
            remedy = "Grant the prefixes that are needed instead."
            yield Finding("writes-everything", WARN, what, remedy, role=role.name)
        elif any(item.covers(EVERYTHING) for item in readable([role])):
            what = "This role can read all keys, including secrets."
            remedy = "Grant the prefixes that are needed instead."
            yield Finding("reads-everything", NOTE, what, remedy, role=role.name)
        if not role.permissions:
            what = "This role has no permissions."
            remedy = "Grant it a permission, or delete it."
            yield Finding("no-permissions", NOTE, what, remedy, role=role.name)
        if not directory.holders_of(role.name):
            what = "No user has this role."
            remedy = "Grant it to a user, or delete it."
            yield Finding("unused", NOTE, what, remedy, role=role.name)


def _user_findings(directory: Directory) -> Iterator[Finding]:
    known = {user.name: user for user in directory.users}
    if directory.users and ROOT not in known:
        what = "There is no root user, so authentication can't be enabled."
        yield Finding("no-root", NOTE, what, "Create the root user with the root role.", user=ROOT)
    for user in directory.users:
        if user.name == ROOT and not user.is_admin:
            what = "The root user needs the root role before authentication can be enabled."
            yield Finding("root-no-role", WARN, what, "Grant it the root role.", user=ROOT)
            continue
        if not user.roles:
            what = "This user has no role, so it can authenticate but not access any key."
            remedy = "Grant it a role, or delete it."
            yield Finding("no-roles", NOTE, what, remedy, user=user.name)
        if user.is_admin and len(user.roles) > 1:
            what = "The root role has full access, so this user's other roles have no effect."
            yield Finding("beside-root", NOTE, what, "Revoke them, or revoke root.", user=user.name)
        if user.name.lower() in GUESTS:
            what = "If several people share this user, the log can't show who made a change."
            remedy = "Create a separate user for each person."
            yield Finding("guest", WARN, what, remedy, user=user.name)
