"""`kvctl auth`, `user` and `role`: manage authentication and permissions (spec/tools.md §2.4)."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import click

from kvserver.admin.access import commands, deleted_users
from kvserver.client import CallFailed, Client
from kvserver.client.key_ranges import FROM_NUL, prefix_end
from kvserver.proto import auth_pb2
from kvserver.tools.cli.arguments import CommandFailed, Switch, bad_arguments
from kvserver.tools.cli.fields import header_fields, role_fields, role_list_fields
from kvserver.tools.cli.output import write_lines
from kvserver.tools.kvctl.access.auth_files import export_auth, import_auth
from kvserver.tools.kvctl.access.last_use import last_used
from kvserver.tools.kvctl.connection import Connection, CtlGroup, CtlSettings, ask_password
from kvserver.tools.kvctl.keys import key_range

ROOT = "root"
ROOT_ROLE_MISSING = "etcdserver: root user does not have root role"
PERMISSION_TYPES = auth_pb2.Permission.Type.keys()
READS = (auth_pb2.Permission.READ, auth_pb2.Permission.READWRITE)
WRITES = (auth_pb2.Permission.WRITE, auth_pb2.Permission.READWRITE)


def _change_and_print(
    settings: CtlSettings, change: Callable[[Client], Any], success_message: str
) -> None:
    """Call `change`, which modifies a user or a role, and print `success_message`."""
    connection = Connection(settings)
    response = change(connection.client)
    connection.output.show(
        [success_message], response, fields=header_fields(response.header, settings.hex)
    )


# -- auth


auth = CtlGroup(
    "auth", help="Turn authentication on and off, and export or import users and roles."
)
auth.add_command(export_auth)
auth.add_command(import_auth)


@auth.command(
    "enable",
    count_error="auth enable command does not accept any arguments",
    help="Require clients to sign in.",
)
def enable_auth(settings: CtlSettings) -> None:
    """Enable authentication. First grants the role `root` to the user `root` if necessary."""
    client = Connection(settings).client
    try:
        client.enable_auth()
    except CallFailed as failure:
        if failure.message != ROOT_ROLE_MISSING:
            raise
        client.add_role(ROOT)
        client.grant_role(ROOT, ROOT)
        client.enable_auth()
    print("Authentication Enabled")


@auth.command(
    "disable",
    count_error="auth disable command does not accept any arguments",
    help="Give all clients full access without signing in.",
)
def disable_auth(settings: CtlSettings) -> None:
    Connection(settings).client.disable_auth()
    print("Authentication Disabled")


@auth.command(
    "status",
    count_error="auth status command does not accept any arguments",
    help="Print whether clients have to sign in.",
)
def auth_status(settings: CtlSettings) -> None:
    connection = Connection(settings)
    response = connection.client.auth_status()
    connection.output.show(
        [
            f"Authentication Status: {str(response.enabled).lower()}",
            f"AuthRevision: {response.authRevision}",
        ],
        response,
    )


# -- user


INTERACTIVE = Switch.option(
    "--interactive",
    default=True,
    help="prompt for the password; with --interactive=false, read it from standard input",
)
user = CtlGroup("user", help="Manage users and their roles.")
user.add_command(last_used)


@user.command(
    "add",
    arguments="<name>[:<password>]",
    count_error="user add command requires user name as its argument",
    help="Create a user.",
)
@INTERACTIVE
@click.option("--new-user-password", default="", help="the password of the new user")
@Switch.option("--no-password", help="the user can only sign in with a certificate")
def add_user(
    settings: CtlSettings,
    arguments: tuple[str, ...],
    interactive: bool,
    new_user_password: str,
    no_password: bool,
) -> None:
    name = arguments[0]
    password = new_user_password
    if not no_password and not password:
        name_part, colon, password_part = name.partition(":")
        if colon and not name_part:
            bad_arguments("empty user name is not allowed")
        if colon and not password_part:
            bad_arguments("empty password")
        if colon:
            name = name_part
            password = password_part
        else:
            password = _read_new_password(name, is_interactive=interactive)
    _change_and_print(
        settings,
        lambda client: client.add_user(name, None if no_password else password),
        f"User {name} created",
    )


def _read_new_password(name: str, *, is_interactive: bool) -> str:
    """Prompt twice for a new password or, if not interactive, read it from standard input."""
    if not is_interactive:
        words = sys.stdin.readline().split()
        if not words:
            bad_arguments("empty password")
        # Reject spaces, because etcdctl would use only the first word of the same input.
        if len(words) > 1:
            bad_arguments("a password on standard input can't contain spaces")
        return words[0]
    first = ask_password(f"Password of {name}", default="")
    if not first:
        bad_arguments("empty password")
    second = ask_password(f"Type password of {name} again for confirmation")
    if first != second:
        bad_arguments("given passwords are different")
    return first


@user.command(
    "delete",
    arguments="<name>",
    count_error="user delete command requires user name as its argument",
    help=f"Delete a user, and add the empty role {deleted_users.MARK_PREFIX}NAME, which keeps "
    "`auth import` from creating the user again.",
)
def delete_user(settings: CtlSettings, arguments: tuple[str, ...]) -> None:
    success_message = f"User {arguments[0]} deleted"
    _change_and_print(
        settings, lambda client: deleted_users.delete_user(client, arguments[0]), success_message
    )


@user.command(
    "get",
    arguments="<name>",
    count_error="user get command requires user name as its argument",
    help="Print the roles of a user.",
)
@Switch.option("--detail", help="also print the permissions of each role")
def get_user(settings: CtlSettings, arguments: tuple[str, ...], detail: bool) -> None:
    [name] = arguments
    connection = Connection(settings)
    response = connection.client.get_user(name)
    if not detail:
        roles = "".join(f" {role}" for role in response.roles)
        connection.output.show([f"User: {name}", f"Roles:{roles}"], response)
        return
    write_lines([f"User: {name}"])
    for role in response.roles:
        write_lines([""])
        _show_role(connection, role)


@user.command(
    "list",
    count_error="user list command requires no arguments",
    help="Print the names of all users.",
)
def list_users(settings: CtlSettings) -> None:
    connection = Connection(settings)
    response = connection.client.list_users()
    connection.output.show(response.users, response)


@user.command(
    "passwd",
    arguments="<name>",
    count_error="user passwd command requires user name as its argument",
    help="Change the password of a user.",
)
@INTERACTIVE
def change_password(settings: CtlSettings, arguments: tuple[str, ...], interactive: bool) -> None:
    password = _read_new_password(arguments[0], is_interactive=interactive)
    _change_and_print(
        settings, lambda client: client.change_password(arguments[0], password), "Password updated"
    )


@user.command(
    "grant-role",
    arguments="<user> <role>",
    count_error="user grant command requires user name and role name as its argument",
    help="Give a role to a user.",
)
def grant_role(settings: CtlSettings, arguments: tuple[str, ...]) -> None:
    name, role = arguments
    success_message = f"Role {role} is granted to user {name}"
    _change_and_print(settings, lambda client: client.grant_role(name, role), success_message)


@user.command(
    "revoke-role",
    arguments="<user> <role>",
    count_error="user revoke-role requires user name and role name as its argument",
    help="Take a role from a user.",
)
def revoke_role(settings: CtlSettings, arguments: tuple[str, ...]) -> None:
    name, role = arguments
    success_message = f"Role {role} is revoked from user {name}"
    _change_and_print(settings, lambda client: client.revoke_role(name, role), success_message)


# -- role


role = CtlGroup("role", help="Manage roles and their permissions.")


@role.command(
    "add",
    arguments="<name>",
    count_error="role add command requires role name as its argument",
    help="Create a role.",
)
def add_role(settings: CtlSettings, arguments: tuple[str, ...]) -> None:
    _change_and_print(
        settings, lambda client: client.add_role(arguments[0]), f"Role {arguments[0]} created"
    )


@role.command(
    "delete",
    arguments="<name>",
    count_error="role delete command requires role name as its argument",
    help="Delete a role.",
)
def delete_role(settings: CtlSettings, arguments: tuple[str, ...]) -> None:
    _change_and_print(
        settings, lambda client: client.delete_role(arguments[0]), f"Role {arguments[0]} deleted"
    )


@role.command(
    "get",
    arguments="<name>",
    count_error="role get command requires role name as its argument",
    help="Print the permissions of a role.",
)
def get_role(settings: CtlSettings, arguments: tuple[str, ...]) -> None:
    _show_role(Connection(settings), arguments[0])


def _show_role(connection: Connection, name: str) -> None:
    response = connection.client.get_role(name)
    connection.output.show(
        _role_lines(name, response.perm),
        response,
        fields=role_fields(response, connection.output.is_hex),
    )


def _role_lines(name: str, permissions: Sequence[auth_pb2.Permission]) -> Iterator[str | bytes]:
    yield f"Role {name}"
    for title, kinds in (("KV Read:", READS), ("KV Write:", WRITES)):
        yield title
        if name == ROOT and not permissions:
            yield "\t[, <open ended>"
        yield from (
            b"\t" + _range_text(permission)
            for permission in permissions
            if permission.permType in kinds
        )


def _range_text(permission: auth_pb2.Permission) -> bytes:
    key = permission.key
    end = permission.range_end
    if not end:
        return key
    text = b"[%b, <open ended>" % key if end == FROM_NUL else b"[%b, %b)" % (key, end)
    if key and prefix_end(key) == end:
        text += b" (prefix %b)" % key
    return text


@role.command(
    "list",
    count_error="role list command requires no arguments",
    help="Print the names of all roles.",
)
def list_roles(settings: CtlSettings) -> None:
    connection = Connection(settings)
    response = connection.client.list_roles()
    connection.output.show(
        response.roles, response, fields=role_list_fields(response, settings.hex)
    )


@role.command(
    "grant-permission",
    arguments="<role> read|write|readwrite <key> [<range_end>]",
    missing_error="role grant command requires role name, permission type, and key [endkey] as "
    "its argument",
    help="Allow a role to use a key or a range of keys.",
)
@Switch.option("--prefix", help="all keys with this prefix")
@Switch.option("--from-key", help="all keys from this one on")
def grant_permission(
    settings: CtlSettings, arguments: tuple[str, ...], prefix: bool, from_key: bool
) -> None:
    name, kind, *keys = arguments
    if kind.upper() not in PERMISSION_TYPES:
        bad_arguments(f"invalid permission type: {kind}")
    key, end = permission_range(keys, is_prefix=prefix, is_from_key=from_key)

    def grant(client: Client) -> Any:
        response = client.grant_permission(name, kind, key, end)
        if _allows_more(client.get_role(name).perm, kind, key, end):
            switches = {"--prefix": prefix, "--from-key": from_key}
            options = [option for option, is_set in switches.items() if is_set]
            raise CommandFailed(_older_permission_message(name, kind, keys, options))
        return response

    _change_and_print(settings, grant, f"Role {name} updated")


def _allows_more(held: Sequence[auth_pb2.Permission], kind: str, key: bytes, end: bytes) -> bool:
    """Whether a permission on exactly this range allows something that `kind` doesn't. A grant
    replaces only the role's first permission with the same key (spec/auth.md §4)."""
    granted = auth_pb2.Permission.Type.Value(kind.upper())
    return granted != auth_pb2.Permission.READWRITE and any(
        (each.key, each.range_end) == (key, end) and each.permType != granted for each in held
    )


def _older_permission_message(name: str, kind: str, keys: list[str], options: list[str]) -> str:
    revoke = commands.kvctl("role revoke-permission", name, *keys, options=options)
    grant = commands.kvctl("role grant-permission", name, kind, *keys, options=options)
    return (
        f"role {name} can still do more than {kind.lower()} on this range, because the grant "
        "didn't replace its older permission. To correct that, run these commands with the same "
        f"endpoints and user:\n  {revoke}\n  {grant}"
    )


@role.command(
    "revoke-permission",
    arguments="<role> <key> [<range_end>]",
    missing_error="role revoke-permission command requires role name and key [endkey] as its "
    "argument",
    help="Take the permission for a key or a range of keys from a role.",
)
@Switch.option("--prefix", help="all keys with this prefix")
@Switch.option("--from-key", help="all keys from this one on")
def revoke_permission(
    settings: CtlSettings, arguments: tuple[str, ...], prefix: bool, from_key: bool
) -> None:
    name, *keys = arguments
    key, end = permission_range(keys, is_prefix=prefix, is_from_key=from_key)
    key_text = keys[0]
    end_text = os.fsdecode(end)
    if not end:
        range_description = f"key {key_text}"
    elif end == FROM_NUL:
        range_description = f"range [{key_text}, <open ended>"
    else:
        range_description = f"range [{key_text}, {end_text})"
    success_message = f"Permission of {range_description} is revoked from role {name}"
    _change_and_print(
        settings, lambda client: client.revoke_permission(name, key, end), success_message
    )


def permission_range(
    keys: Sequence[str], *, is_prefix: bool, is_from_key: bool
) -> tuple[bytes, bytes]:
    """Convert the key arguments of a permission to (key, range_end). With `is_prefix` or
    `is_from_key`, an empty key selects all keys. Raises `CommandFailed` if the arguments
    conflict."""
    if is_prefix and is_from_key:
        bad_arguments("--from-key and --prefix flags are mutually exclusive")
    key = os.fsencode(keys[0])
    if not key:
        if any(keys[1:]):
            bad_arguments("a range can't begin with an empty key; give its first key")
        return b"\0", FROM_NUL if is_prefix or is_from_key else b""
    if len(keys) > 1:
        if is_prefix or is_from_key:
            flag = "--prefix" if is_prefix else "--from-key"
            bad_arguments(f"unexpected endkey argument with {flag} flag")
        return key, os.fsencode(keys[1])
    return key_range(keys, is_prefix=is_prefix, is_from_key=is_from_key)
