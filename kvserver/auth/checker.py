"""Checks whether a user may do what a request asks for (spec/auth.md §3, "Order of checks").

An admin is a user with the role root. A token is outdated if it carries an older auth revision than
the auth store, which means that users or roles have changed since the user was authenticated."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any

from kvserver import errors
from kvserver.auth.identity import Identity
from kvserver.auth.required_permissions import READ, LeaseKeys, required_permissions
from kvserver.auth.store import AuthStore
from kvserver.auth.user_permissions import UserPermissions
from kvserver.proto import rpc_pb2


class Checker:
    """Checks permissions. Everything is allowed while authentication is disabled. Used only on the
    event loop."""

    def __init__(self, store: AuthStore, lease_keys: LeaseKeys) -> None:
        self.store = store
        self._lease_keys = lease_keys

    def permit(self, identity: Identity, request: Any) -> None:
        """Raise `RequestError` unless the user has permission for all keys that the request
        accesses.

        A request that accesses no keys, such as an empty transaction, needs no credentials. A user
        with the root role can revoke a lease even if the user's token predates a change to users or
        roles."""
        store = self.store
        if not store.is_enabled:
            return
        kind = type(request)
        permissions: UserPermissions | None
        if kind is rpc_pb2.RangeRequest:  # hot path: a range requires only one permission
            permissions = store.user_permissions(identity)
            if permissions.is_root:
                return
            if not permissions.allows(READ, request.key, request.range_end):
                raise errors.PermissionDenied
            return
        if kind is rpc_pb2.LeaseRevokeRequest and store.is_admin(identity.username):
            return
        permissions = None
        lease_keys = partial(self._keys_to_check, identity)
        for is_write, key, range_end in required_permissions(request, lease_keys):
            if permissions is None:
                permissions = store.user_permissions(identity)
                if permissions.is_root:
                    return
            if not permissions.allows(is_write, key, range_end):
                raise errors.PermissionDenied

    def _keys_to_check(self, identity: Identity, lease_id: int) -> Sequence[bytes]:
        """Return at most two of a lease's keys, so that a large lease is checked quickly.

        The result includes the first key that the user can't read and the first key that the user
        can't write, if such keys exist. Checking these is equivalent to checking all keys."""
        keys = self._lease_keys(lease_id)
        if len(keys) <= 2:
            return keys
        permissions = self.store.user_permissions(identity)
        return [
            granted.first_missing(keys) or keys[0]
            for granted in (permissions.read, permissions.write)
        ]

    def permit_keys(self, identity: Identity, is_write: bool, keys: Sequence[bytes]) -> None:
        """Raise `RequestError` unless the user has permission for all `keys` of a lease: write
        permission if `is_write`, otherwise read permission. `keys` must be sorted.

        An outdated token is accepted if the lease has no keys, or if the user has role root."""
        self.permit_user(identity)
        if not self.store.is_enabled or not keys or self.store.is_admin(identity.username):
            return
        permissions = self.store.user_permissions(identity)
        granted = permissions.write if is_write else permissions.read
        if granted.first_missing(keys) is not None:
            raise errors.PermissionDenied

    def may_read(self, username: str, key: bytes, range_end: bytes) -> bool:
        """Whether the user could read this range with a new token."""
        store = self.store
        if not store.is_enabled or store.is_admin(username):
            return True
        if not username or not store.has_user(username):
            return False
        permissions = store.user_permissions(Identity(username, store.revision))
        return permissions.allows(READ, key, range_end)

    def permit_user(self, identity: Identity) -> None:
        """Raise `UserEmpty` unless the request was made with credentials. As in etcd, outdated
        credentials and unknown users pass this check."""
        if self.store.is_enabled and not identity.username:
            raise errors.UserEmpty

    def permit_admin(self, identity: Identity) -> None:
        """Raise `RequestError` unless the identity has role root."""
        if not self.store.is_enabled:
            return
        if not identity.username:
            raise errors.UserEmpty
        if not self.store.has_user(identity.username):
            raise errors.UserNotFound
        if not self.store.is_admin(identity.username):
            raise errors.PermissionDenied

    def permit_user_get(self, identity: Identity, name: str) -> None:
        """Raise `RequestError` unless the identity is an admin or the user `name`. The error
        doesn't reveal whether that user exists (spec/auth.md §9)."""
        if not identity.username or name != identity.username:
            self.permit_admin(identity)

    def permit_role_get(self, identity: Identity, role: str) -> None:
        """Raise `RequestError` unless the identity is an admin or a user that has the role."""
        if not self.store.has_role(identity.username, role):
            self.permit_admin(identity)
