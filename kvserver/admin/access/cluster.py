"""Reads a cluster's users and roles, and changes them without starving other clients."""

from __future__ import annotations

import secrets
from collections.abc import Callable, Container, Iterable, Iterator
from typing import Any

from kvserver.admin.access.model import Action, Directory, Permission, Step
from kvserver.client import Client
from kvserver.platform.clock import SystemClock
from kvserver.proto import auth_pb2
from kvserver.proto import rpc_pb2 as rpc

BURST_SECONDS = 0.5
PAUSE_SECONDS = 1.0


def read_directory(client: Client) -> Directory:
    """Read all users and roles, with one call for each. Raises `CallFailed`."""
    roles = {
        name: tuple(_permissions_of(client.get_role(name).perm))
        for name in client.list_roles().roles
    }
    users = {name: frozenset(client.get_user(name).roles) for name in client.list_users().users}
    return Directory(roles, users)


def _permissions_of(stored: Iterable[auth_pb2.Permission]) -> Iterator[Permission]:
    types = auth_pb2.Permission.Type
    for one in stored:
        if one.permType in types.values():  # servers store any number, and ignore the others
            yield Permission(one.key, one.range_end, types.Name(one.permType).lower())


def paced(
    steps: Iterable[Step],
    monotonic: Callable[[], float] = SystemClock.monotonic,
    sleep: Callable[[float], None] = SystemClock.sleep,
) -> Iterator[Step]:
    """Yield the steps in bursts. Each change invalidates all JWTs, and restarts the logins that are
    in progress. So without pauses, other clients couldn't authenticate until the last step."""
    pause_at = monotonic() + BURST_SECONDS
    for step in steps:
        if monotonic() >= pause_at:
            sleep(PAUSE_SECONDS)
            pause_at = monotonic() + BURST_SECONDS
        yield step


def apply_step(client: Client, step: Step, without_password: Container[str]) -> None:
    """Make one change. Raises `CallFailed`.

    Methods such as `Client.add_user` would log in again after each change, which is slow and
    competes with the applications' logins. Even an outdated JWT of an admin can make changes."""
    method, request = _call_of(step, without_password)
    client.write(lambda stubs: getattr(stubs.auth, method), request)


def _call_of(step: Step, without_password: Container[str]) -> tuple[str, Any]:
    match step.action:
        case Action.DELETE_USER:
            return "UserDelete", rpc.AuthUserDeleteRequest(name=step.user)
        case Action.ADD_USER:
            options = auth_pb2.UserAddOptions(no_password=step.user in without_password)
            # This password is discarded. It keeps the user locked until the real one is set.
            password = "" if options.no_password else secrets.token_urlsafe(24)
            request = rpc.AuthUserAddRequest(name=step.user, password=password, options=options)
            return "UserAdd", request
        case Action.ADD_ROLE | Action.RESERVE_NAME:
            return "RoleAdd", rpc.AuthRoleAddRequest(name=step.role)
        case Action.GRANT_ROLE:
            return "UserGrantRole", rpc.AuthUserGrantRoleRequest(user=step.user, role=step.role)
        case Action.REVOKE_ROLE:
            return "UserRevokeRole", rpc.AuthUserRevokeRoleRequest(name=step.user, role=step.role)
    assert step.permission
    key, end, kind = step.permission
    if step.action is Action.REVOKE_PERMISSION:
        revocation = rpc.AuthRoleRevokePermissionRequest(role=step.role, key=key, range_end=end)
        return "RoleRevokePermission", revocation
    granted = auth_pb2.Permission(permType=kind.upper(), key=key, range_end=end)
    return "RoleGrantPermission", rpc.AuthRoleGrantPermissionRequest(name=step.role, perm=granted)
