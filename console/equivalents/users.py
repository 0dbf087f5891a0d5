"""Builds the audit log's commands for users and permissions. They never contain a password."""

from __future__ import annotations

from console.domain.users.directory import ROOT, Permission
from console.domain.users.shapes import shape_of
from console.equivalents.command import Command
from console.equivalents.etcdctl import Etcdctl, Flag, Unquoted
from kvserver.admin.access.deleted_users import mark_of
from kvserver.client.key_ranges import FROM_NUL


def add_user(ctl: Etcdctl, name: str, *, has_password: bool) -> Command:
    if not has_password:
        return ctl.line("user add", name, no_password=True)
    if ":" in name:
        # Without this flag, etcdctl parses a name with a colon as name:password.
        return ctl.line("user add", name, new_user_password=Unquoted('"${PASSWORD:?}"'))
    return ctl.line("user add", name)


def delete_user(ctl: Etcdctl, name: str) -> str:
    delete = ctl.line("user delete", name)
    return delete if name == ROOT else f"{ctl.line('role add', mark_of(name))}\n{delete}"


def change_password(ctl: Etcdctl, name: str) -> Command:
    return ctl.line("user passwd", name)


def grant_permission(ctl: Etcdctl, name: str, permission: Permission) -> Command:
    keys, flags = _range(permission)
    return ctl.line("role grant-permission", name, permission.kind, *keys, **flags)


def revoke_permission(ctl: Etcdctl, name: str, permission: Permission) -> Command:
    keys, flags = _range(permission)
    return ctl.line("role revoke-permission", name, *keys, **flags)


def _range(permission: Permission) -> tuple[list[bytes], dict[str, Flag]]:
    """Express a permission's key range as etcdctl operands and flags."""
    key = permission.key
    end = permission.range_end
    shape = shape_of(key, end)
    if key == FROM_NUL and shape == "all":
        return [b""], {"prefix": True}  # etcdctl treats "" as the lowest key
    keys = [key, end] if end and shape not in ("prefix", "from") else [key]
    return keys, {"prefix": shape == "prefix", "from_key": shape == "from"}
