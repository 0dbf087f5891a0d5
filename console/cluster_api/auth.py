"""Reads and changes a cluster's users, roles and authentication setting.

The returned records never contain a password or a password hash. A failed call raises
`ClusterError`."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

from console.cluster_api.client_pool import clients
from console.cluster_api.errors import (
    ClusterError,
    Denied,
    SignInRejected,
    Unreachable,
    cluster_errors,
)
from console.cluster_api.reader import READ_SECONDS, Reader
from console.cluster_api.writer import Writer
from console.domain.users.directory import ROOT, EtcdRole, EtcdUser, Permission
from console.models import Cluster
from kvserver.admin.access import deleted_users
from kvserver.admin.auth_status import auth_status
from kvserver.client import Client
from kvserver.proto import auth_pb2, rpc_pb2


def is_enabled(reader: Reader) -> bool:
    """Whether authentication is enabled in the cluster."""
    try:
        return reader._read(auth_status).enabled
    except (Denied, SignInRejected):
        return True  # only a cluster with authentication denies access
    except ClusterError as error:
        if error.code != "UNIMPLEMENTED":
            raise
    # etcd before 3.5 has no AuthStatus call (spec/auth.md §3), so try to log in with an empty name.
    # That always fails, and the error says whether authentication is enabled.
    try:
        _sign_in_without_password(reader, "")
    except ClusterError as error:
        return not error.message.endswith("authentication is not enabled")
    return True


class Revision(NamedTuple):
    """A value that changes whenever a user or a role changes, or authentication is switched."""

    number: int
    is_enabled: bool


def revision(reader: Reader) -> Revision | None:
    """Return the cluster's auth revision. It is None before etcd 3.5, and if the user may not read
    it."""
    try:
        answer = reader._read(auth_status)
    except Unreachable:
        raise
    except ClusterError:
        return None
    return Revision(answer.authRevision, answer.enabled)


def is_absent(error: ClusterError) -> bool:
    """Whether the error says that there is no such user or role."""
    return error.message.endswith("name not found")


def user_names(reader: Reader) -> list[str]:
    return list(reader._read(Client.list_users).users)


def role_names(reader: Reader) -> list[str]:
    return list(reader._read(Client.list_roles).roles)


def user(reader: Reader, name: str) -> EtcdUser:
    return EtcdUser(name, tuple(reader._read(lambda client: client.get_user(name)).roles))


def role(reader: Reader, name: str) -> EtcdRole:
    permissions = (
        Permission(auth_pb2.Permission.Type.Name(perm.permType).lower(), perm.key, perm.range_end)
        for perm in reader._read(lambda client: client.get_role(name)).perm
        # Newer servers describe root's full access as a permission with an empty key.
        if perm.key or name != ROOT
    )
    return EtcdRole(name, tuple(permissions))


def users(reader: Reader, names: list[str]) -> list[EtcdUser]:
    """Read the named users, skipping those that no longer exist."""
    entries = [get_or_none(user, reader, name) for name in names]
    return [entry for entry in entries if entry]


def roles(reader: Reader, names: list[str] | tuple[str, ...]) -> list[EtcdRole]:
    """Read the named roles, skipping those that no longer exist. The role `root` is never skipped,
    because it can be granted to a user without being created first."""
    entries = [get_or_none(role, reader, name) for name in names]
    return [
        entry or EtcdRole(name)
        for entry, name in zip(entries, names, strict=True)
        if entry or name == ROOT
    ]


def try_empty_password(writer: Writer, name: str) -> str:
    """Try to log in as a user with an empty password, and return the outcome:

    - "open": the login succeeded.
    - "none": the user has no password and can only use a certificate (spec/auth.md §1).
    - "closed": the login was rejected for another reason.

    Raises `Unreachable` if the cluster doesn't respond."""
    try:
        _sign_in_without_password(writer, name)
    except Unreachable:
        raise
    except ClusterError as error:
        return "none" if error.message.endswith("given for no password user") else "closed"
    return "open"


def _sign_in_without_password(reader: Reader, name: str) -> None:
    request = rpc_pb2.AuthenticateRequest(name=name)
    reader._read(lambda client: client.read(lambda stubs: stubs.auth.Authenticate, request))


def get_or_none(get: Any, reader: Reader, name: str) -> Any:
    """Read the user or role `name` with the function `get`; None if it doesn't exist."""
    try:
        return get(reader, name)
    except ClusterError as error:
        if is_absent(error):
            return None
        raise


def add_user(writer: Writer, name: str, password: str | None) -> None:
    """Add a user. Without a password, the user can only log in with a certificate."""
    _change(writer, lambda client: client.add_user(name, password))


def delete_user(writer: Writer, name: str) -> None:
    _change(writer, lambda client: deleted_users.delete_user(client, name))


def change_password(writer: Writer, name: str, password: str) -> None:
    _change(writer, lambda client: client.change_password(name, password))


def grant_role(writer: Writer, user: str, role: str) -> None:
    _change(writer, lambda client: client.grant_role(user, role))


def revoke_role(writer: Writer, user: str, role: str) -> None:
    _change(writer, lambda client: client.revoke_role(user, role))


def add_role(writer: Writer, name: str) -> None:
    _change(writer, lambda client: client.add_role(name))


def delete_role(writer: Writer, name: str) -> None:
    _change(writer, lambda client: client.delete_role(name))


def grant_permission(writer: Writer, role: str, permission: Permission) -> None:
    keys = permission.key, permission.range_end
    _change(writer, lambda client: client.grant_permission(role, permission.kind, *keys))


def revoke_permission(writer: Writer, role: str, permission: Permission) -> None:
    keys = permission.key, permission.range_end
    _change(writer, lambda client: client.revoke_permission(role, *keys))


def enable(writer: Writer) -> None:
    _change(writer, Client.enable_auth)


def disable(writer: Writer) -> None:
    _change(writer, Client.disable_auth)


def _change(writer: Writer, call: Callable[[Client], object]) -> None:
    with writer.sending() as client:
        call(client)


def try_sign_in(cluster: Cluster) -> None:
    """Test the connection's etcd credentials by logging in and reading a member's status. Raises
    `ClusterError` on failure. Any credentials pass while authentication is off."""
    connection = clients.connect(cluster)
    with connection.client, cluster_errors():
        connection.checked_client().with_options(timeout_seconds=READ_SECONDS).status()
