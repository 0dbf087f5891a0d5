"""Builds the displayed etcdctl commands for users and permissions. They never contain a
password, so those that set one have no gateway call: only etcdctl can prompt for it."""

from __future__ import annotations

from console.commands.command import Body, Command
from console.commands.etcdctl import Etcdctl, Flag, Unquoted
from console.domain.users.directory import Permission
from console.domain.users.spans import shape_of
from kvserver.client.key_ranges import FROM_NUL


def add_user(ctl: Etcdctl, name: str, *, has_password: bool) -> Command:
    if not has_password:
        return ctl.line("user add", name, body={"options": {"no_password": True}}, no_password=True)
    # Without this flag, etcdctl parses a name with a colon as name:password.
    variable = ":" in name and Unquoted('"${PASSWORD:?}"')
    return Command(str(ctl.line("user add", name, new_user_password=variable)))


def change_password(ctl: Etcdctl, name: str) -> Command:
    return ctl.line("user passwd", name)


def grant_permission(ctl: Etcdctl, name: str, permission: Permission) -> Command:
    keys, flags, fields = _range(permission)
    body = {"perm": {"permType": permission.kind.upper()} | fields}
    return ctl.line("role grant-permission", name, permission.kind, *keys, body=body, **flags)


def revoke_permission(ctl: Etcdctl, name: str, permission: Permission) -> Command:
    keys, flags, fields = _range(permission)
    return ctl.line("role revoke-permission", name, *keys, body=fields, **flags)


def _range(permission: Permission) -> tuple[list[bytes], dict[str, Flag], Body]:
    """Express a permission's key range as etcdctl operands, etcdctl flags and JSON fields."""
    key, end = permission.key, permission.range_end
    fields: Body = {"key": key} | ({"range_end": end} if end else {})
    shape = shape_of(key, end)
    if key == FROM_NUL and shape == "all":
        return [b""], {"prefix": True}, fields  # etcdctl treats "" as the lowest key
    keys = [key, end] if end and shape not in ("prefix", "from") else [key]
    return keys, {"prefix": shape == "prefix", "from_key": shape == "from"}, fields
