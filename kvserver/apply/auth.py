"""Applies auth operations, and checks permissions when a raft entry is applied (spec/auth.md §3,
§4).

The user is taken from the entry's header, so that every member makes the same decision.

Compactions, lease grants, alarms and member changes aren't checked here, but only before they are
proposed. etcd does the same. In a mixed cluster, Keydeck must not reject an entry that etcd
applies.
"""

from __future__ import annotations

import base64
import re
from collections.abc import Callable
from typing import Any, Final

from kvserver.apply.command import Kind
from kvserver.auth.checker import Checker
from kvserver.auth.identity import Identity
from kvserver.auth.passwords import PasswordTooLong
from kvserver.auth.store import AuthStore
from kvserver.proto import rpc_pb2
from kvserver.wire.responses import names_response

ADMIN_KINDS: Final = frozenset(
    {
        Kind.AUTH_ENABLE,
        Kind.AUTH_DISABLE,
        Kind.AUTH_USER_ADD,
        Kind.AUTH_USER_DELETE,
        Kind.AUTH_USER_CHANGE_PASSWORD,
        Kind.AUTH_USER_GRANT_ROLE,
        Kind.AUTH_USER_REVOKE_ROLE,
        Kind.AUTH_USER_LIST,
        Kind.AUTH_ROLE_ADD,
        Kind.AUTH_ROLE_DELETE,
        Kind.AUTH_ROLE_LIST,
        Kind.AUTH_ROLE_GRANT_PERMISSION,
        Kind.AUTH_ROLE_REVOKE_PERMISSION,
    }
)
KEY_KINDS: Final = frozenset({Kind.PUT, Kind.DELETE_RANGE, Kind.TXN, Kind.LEASE_REVOKE})
BASE64: Final = re.compile("[A-Za-z0-9+/]*={0,2}")


class AuthApplier:
    """Applies auth operations to the auth store. Used only on the event loop."""

    def __init__(self, store: AuthStore, checker: Checker) -> None:
        self.store = store
        self.checker = checker
        self._handlers: dict[Kind, Callable[[Any], bytes]] = {
            Kind.AUTH_ENABLE: self._enable,
            Kind.AUTH_DISABLE: self._disable,
            Kind.AUTH_STATUS: self._status,
            Kind.AUTH_USER_ADD: self._user_add,
            Kind.AUTH_USER_DELETE: self._user_delete,
            Kind.AUTH_USER_GET: self._user_get,
            Kind.AUTH_USER_LIST: self._user_list,
            Kind.AUTH_USER_CHANGE_PASSWORD: self._user_change_password,
            Kind.AUTH_USER_GRANT_ROLE: self._user_grant_role,
            Kind.AUTH_USER_REVOKE_ROLE: self._user_revoke_role,
            Kind.AUTH_ROLE_ADD: self._role_add,
            Kind.AUTH_ROLE_DELETE: self._role_delete,
            Kind.AUTH_ROLE_GET: self._role_get,
            Kind.AUTH_ROLE_LIST: self._role_list,
            Kind.AUTH_ROLE_GRANT_PERMISSION: self._role_grant_permission,
            Kind.AUTH_ROLE_REVOKE_PERMISSION: self._role_revoke_permission,
        }

    def authorize(self, kind: Kind, request: Any, identity: Identity) -> None:
        """Raise `RequestError` if the user `identity` isn't permitted to make the request. Call
        this only while authentication is enabled."""
        if kind in KEY_KINDS:
            self.checker.permit(identity, request)
        elif kind in ADMIN_KINDS:
            self.checker.permit_admin(identity)
        elif kind is Kind.AUTH_USER_GET:
            self.checker.permit_user_get(identity, request.name)
        elif kind is Kind.AUTH_ROLE_GET:
            self.checker.permit_role_get(identity, request.role)

    def apply(self, kind: Kind, request: Any, index: int, now: float) -> bytes:
        """Apply an auth operation and return the response body. Raises `RequestError` if the auth
        store rejects the operation, e.g. for an unknown user.

        Only a login uses `index` and `now`: a simple token contains the raft entry's `index`, and
        its TTL counts from `now`."""
        if kind is Kind.AUTHENTICATE:
            token = self.store.authenticate(request.name, request.simple_token, index, now)
            return rpc_pb2.AuthenticateResponse(token=token).SerializeToString()
        return self._handlers[kind](request)

    def answer(self, kind: Kind, request: Any, identity: Identity) -> bytes:
        """Authorize and run a read-only auth request without raft, and return the response body.
        Raises `RequestError` if the permission is missing, or the user or role is unknown."""
        if self.store.is_enabled:
            self.authorize(kind, request, identity)
        return self._handlers[kind](request)

    # -- enabling and disabling authentication

    def _enable(self, request: rpc_pb2.AuthEnableRequest) -> bytes:
        self.store.enable()
        return b""

    def _disable(self, request: rpc_pb2.AuthDisableRequest) -> bytes:
        self.store.disable()
        return b""

    def _status(self, request: rpc_pb2.AuthStatusRequest) -> bytes:
        return rpc_pb2.AuthStatusResponse(
            enabled=self.store.is_enabled, authRevision=self.store.revision
        ).SerializeToString()

    # -- users

    def _user_add(self, request: rpc_pb2.AuthUserAddRequest) -> bytes:
        no_password = request.options.no_password
        hashed = (
            b"" if no_password else self._password_hash(request.password, request.hashedPassword)
        )
        self.store.add_user(request.name, hashed, no_password)
        return b""

    def _user_delete(self, request: rpc_pb2.AuthUserDeleteRequest) -> bytes:
        self.store.delete_user(request.name)
        return b""

    def _user_get(self, request: rpc_pb2.AuthUserGetRequest) -> bytes:
        return names_response(self.store.roles_of(request.name))

    def _user_list(self, request: rpc_pb2.AuthUserListRequest) -> bytes:
        return names_response(self.store.user_names())

    def _user_change_password(self, request: rpc_pb2.AuthUserChangePasswordRequest) -> bytes:
        hashed = self._password_hash(request.password, request.hashedPassword)
        self.store.change_password(request.name, hashed)
        return b""

    def _user_grant_role(self, request: rpc_pb2.AuthUserGrantRoleRequest) -> bytes:
        self.store.grant_role(request.user, request.role)
        return b""

    def _user_revoke_role(self, request: rpc_pb2.AuthUserRevokeRoleRequest) -> bytes:
        self.store.revoke_role(request.name, request.role)
        return b""

    def _password_hash(self, password: str, hashed: str) -> bytes | None:
        """Return the password hash to store for a user. If the request has a hash (`hashed`), use
        that, or return None if it is invalid. Requests from etcd 3.4 have only `password`, which is
        then hashed (spec/auth.md §1)."""
        if not hashed and (password or self.store.rules_version() < (3, 5)):
            try:
                return self.store.hash_password(password)
            except PasswordTooLong:
                return None
        text = hashed.replace("\r", "").replace("\n", "")  # Go's decoder skips only line breaks
        if len(text) % 4 != 0 or not BASE64.fullmatch(text):
            return None
        return base64.b64decode(text)

    # -- roles

    def _role_add(self, request: rpc_pb2.AuthRoleAddRequest) -> bytes:
        self.store.add_role(request.name)
        return b""

    def _role_delete(self, request: rpc_pb2.AuthRoleDeleteRequest) -> bytes:
        self.store.delete_role(request.role)
        return b""

    def _role_get(self, request: rpc_pb2.AuthRoleGetRequest) -> bytes:
        granted = self.store.permissions_of(request.role)
        return rpc_pb2.AuthRoleGetResponse(perm=granted).SerializeToString()

    def _role_list(self, request: rpc_pb2.AuthRoleListRequest) -> bytes:
        return names_response(self.store.role_names())

    def _role_grant_permission(self, request: rpc_pb2.AuthRoleGrantPermissionRequest) -> bytes:
        permission = request.perm if request.HasField("perm") else None
        self.store.grant_permission(request.name, permission)
        return b""

    def _role_revoke_permission(self, request: rpc_pb2.AuthRoleRevokePermissionRequest) -> bytes:
        self.store.revoke_permission(request.role, request.key, request.range_end)
        return b""
