"""Reads and changes a cluster's users, roles and authentication setting.

The returned records never contain a password or a password hash."""

from __future__ import annotations

from collections import Counter
from typing import Any

from console.cluster_api.client_pool import client_config
from console.cluster_api.errors import ClusterError, Denied, Unreachable, domain_error
from console.cluster_api.reader import READ_SECONDS, Reader
from console.cluster_api.writer import Writer
from console.domain.users.directory import ROOT, EtcdRole, EtcdUser, Permission
from console.models import Cluster
from kvserver.client import CallFailed, Client
from kvserver.proto import auth_pb2, rpc_pb2

KIND_OF = {
    auth_pb2.Permission.READ: "read",
    auth_pb2.Permission.WRITE: "write",
    auth_pb2.Permission.READWRITE: "readwrite",
}
TYPE_OF = {kind: number for number, kind in KIND_OF.items()}


def is_enabled(reader: Reader) -> bool:
    try:
        return bool(reader._read(lambda s: s.auth.AuthStatus, rpc_pb2.AuthStatusRequest()).enabled)
    except Denied:
        return True  # only a cluster with authentication denies access
    except ClusterError as error:
        if error.code != "UNIMPLEMENTED":
            raise
    # Before 3.5 there is no such call (spec/auth.md §3). A login with an empty name fails in both
    # cases, but with different errors, and has no effect.
    try:
        reader._read(lambda s: s.auth.Authenticate, rpc_pb2.AuthenticateRequest())
    except ClusterError as error:
        return not error.message.endswith("authentication is not enabled")
    return True


def revision(reader: Reader) -> tuple[int | None, int]:
    """Return a value that changes whenever users or roles change: the cluster's auth revision (None
    before 3.5), and the number of changes made through this console."""
    try:
        answer = reader._read(lambda s: s.auth.AuthStatus, rpc_pb2.AuthStatusRequest())
    except ClusterError as error:
        if isinstance(error, Unreachable):
            raise
        return None, _changes[reader.cluster.pk]
    return answer.authRevision, _changes[reader.cluster.pk]


_changes: Counter[int] = Counter()
"""The number of changes to users and roles, by connection ID."""


def is_absent(error: ClusterError) -> bool:
    """Whether the error says that there is no such user or role."""
    return error.message.endswith("name not found")


def user_names(reader: Reader) -> list[str]:
    request = rpc_pb2.AuthUserListRequest()
    return list(reader._read(lambda s: s.auth.UserList, request).users)


def role_names(reader: Reader) -> list[str]:
    request = rpc_pb2.AuthRoleListRequest()
    return list(reader._read(lambda s: s.auth.RoleList, request).roles)


def user(reader: Reader, name: str) -> EtcdUser:
    answer = reader._read(lambda s: s.auth.UserGet, rpc_pb2.AuthUserGetRequest(name=name))
    return EtcdUser(name, tuple(answer.roles))


def role(reader: Reader, name: str) -> EtcdRole:
    answer = reader._read(lambda s: s.auth.RoleGet, rpc_pb2.AuthRoleGetRequest(role=name))
    return EtcdRole(
        name,
        tuple(Permission(KIND_OF[perm.permType], perm.key, perm.range_end) for perm in answer.perm),
    )


def users(reader: Reader, names: list[str]) -> list[EtcdUser]:
    """Read the named users, skipping those that no longer exist."""
    return [entry for entry in (get_or_none(user, reader, name) for name in names) if entry]


def roles(reader: Reader, names: list[str] | tuple[str, ...]) -> list[EtcdRole]:
    """Read the named roles, skipping those that no longer exist. The role root is always included,
    because a user can have it although it was never added."""
    entries = [get_or_none(role, reader, name) for name in names]
    return [
        entry or EtcdRole(name)
        for entry, name in zip(entries, names, strict=True)
        if entry or name == ROOT
    ]


def try_empty_password(writer: Writer, name: str) -> str:
    """Try to log in as a user with an empty password.

    Returns "open" if that succeeds, "none" if the user has no password and can only use a
    certificate (spec/auth.md §1), and "closed" otherwise.
    """
    try:
        writer._read(lambda s: s.auth.Authenticate, rpc_pb2.AuthenticateRequest(name=name))
    except Unreachable:
        raise
    except ClusterError as error:
        return "none" if error.message.endswith("given for no password user") else "closed"
    return "open"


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
    options = auth_pb2.UserAddOptions(no_password=password is None)
    request = rpc_pb2.AuthUserAddRequest(name=name, password=password or "", options=options)
    _change(writer, lambda s: s.auth.UserAdd, request)


def delete_user(writer: Writer, name: str) -> None:
    _change(writer, lambda s: s.auth.UserDelete, rpc_pb2.AuthUserDeleteRequest(name=name))


def change_password(writer: Writer, name: str, password: str) -> None:
    request = rpc_pb2.AuthUserChangePasswordRequest(name=name, password=password)
    _change(writer, lambda s: s.auth.UserChangePassword, request)


def grant_role(writer: Writer, user: str, role: str) -> None:
    request = rpc_pb2.AuthUserGrantRoleRequest(user=user, role=role)
    _change(writer, lambda s: s.auth.UserGrantRole, request)


def revoke_role(writer: Writer, user: str, role: str) -> None:
    request = rpc_pb2.AuthUserRevokeRoleRequest(name=user, role=role)
    _change(writer, lambda s: s.auth.UserRevokeRole, request)


def add_role(writer: Writer, name: str) -> None:
    _change(writer, lambda s: s.auth.RoleAdd, rpc_pb2.AuthRoleAddRequest(name=name))


def delete_role(writer: Writer, name: str) -> None:
    _change(writer, lambda s: s.auth.RoleDelete, rpc_pb2.AuthRoleDeleteRequest(role=name))


def grant_permission(writer: Writer, role: str, permission: Permission) -> None:
    perm = auth_pb2.Permission(
        permType=TYPE_OF[permission.kind], key=permission.key, range_end=permission.range_end
    )
    request = rpc_pb2.AuthRoleGrantPermissionRequest(name=role, perm=perm)
    _change(writer, lambda s: s.auth.RoleGrantPermission, request)


def revoke_permission(writer: Writer, role: str, permission: Permission) -> None:
    request = rpc_pb2.AuthRoleRevokePermissionRequest(
        role=role, key=permission.key, range_end=permission.range_end
    )
    _change(writer, lambda s: s.auth.RoleRevokePermission, request)


def enable(writer: Writer) -> None:
    _change(writer, lambda s: s.auth.AuthEnable, rpc_pb2.AuthEnableRequest())


def disable(writer: Writer) -> None:
    _change(writer, lambda s: s.auth.AuthDisable, rpc_pb2.AuthDisableRequest())


def _change(writer: Writer, method: Any, request: Any) -> None:
    try:
        writer._write(method, request)
    finally:
        _changes[writer.cluster.pk] += 1
        # Every change invalidates older signed tokens (spec/auth.md §2). Changing a password or
        # disabling authentication also invalidates simple tokens.
        writer._client.transport.forget_token()


def try_sign_in(cluster: Cluster) -> None:
    """Test the connection's etcd credentials by logging in and reading a member's status. Raises
    `ClusterError` on failure. Any credentials pass while authentication is off."""
    client = Client(client_config(cluster))
    try:
        client.read(lambda s: s.maintenance.Status, rpc_pb2.StatusRequest(), READ_SECONDS)
    except CallFailed as error:
        raise domain_error(error) from None
    finally:
        client.close()
