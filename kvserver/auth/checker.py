"""Checks whether a user may do what a request asks for (spec/auth.md §3, "Order of checks")."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any

from kvserver import errors
from kvserver.auth.identity import Identity
from kvserver.auth.required_permissions import READ, LeaseKeys, demands
from kvserver.auth.store import AuthStore
from kvserver.auth.user_permissions import Rights
from kvserver.proto import rpc_pb2


class Checker:
    """Everything is allowed while authentication is disabled. Owner: the loop."""

    def __init__(self, store: AuthStore, lease_keys: LeaseKeys) -> None:
        self.store = store
        self._lease_keys = lease_keys

    def permit(self, identity: Identity, request: Any) -> None:
        """Raise an error unless every required range is granted.

        A request that requires nothing, such as an empty transaction or the revocation of a lease
        without keys, needs no credentials. A user with the role root may revoke at any revision.
        """
        store = self.store
        if not store.is_enabled:
            return
        kind = type(request)
        rights: Rights | None
        if kind is rpc_pb2.RangeRequest:  # hot: what it demands is one thing
            rights = store.rights(identity)
            if not rights.is_root and not rights.allow(READ, request.key, request.range_end):
                raise errors.PermissionDenied
            return
        if kind is rpc_pb2.LeaseRevokeRequest and store.is_admin(identity.username):
            return
        rights = None
        for is_write, key, range_end in demands(request, partial(self._keys_to_check, identity)):
            if rights is None:
                rights = store.rights(identity)
                if rights.is_root:
                    return
            if not rights.allow(is_write, key, range_end):
                raise errors.PermissionDenied

    def _keys_to_check(self, identity: Identity, lease_id: int) -> Sequence[bytes]:
        """At most two keys of a lease. A user who may read or write them may do so with all."""
        keys = self._lease_keys(lease_id)
        if len(keys) <= 2:
            return keys
        rights = self.store.rights(identity)
        return [granted.first_missing(keys) or keys[0] for granted in (rights.read, rights.write)]

    def permit_keys(self, identity: Identity, is_write: bool, keys: Sequence[bytes]) -> None:
        """Raise unless the identity is a user that may read or write all these ascending keys."""
        if not self.store.is_enabled:
            return
        rights = self.store.rights(identity)
        if rights.is_root:
            return
        if (rights.write if is_write else rights.read).first_missing(keys) is not None:
            raise errors.PermissionDenied

    def permit_user(self, identity: Identity) -> None:
        """Raise unless the identity is a user."""
        if self.store.is_enabled:
            self.store.rights(identity)

    def permit_admin(self, identity: Identity) -> None:
        """Raise unless the identity has role root."""
        if not self.store.is_enabled:
            return
        if not identity.username:
            raise errors.UserEmpty
        if not self.store.has_user(identity.username):
            raise errors.UserNotFound
        if not self.store.is_admin(identity.username):
            raise errors.PermissionDenied

    def permit_user_get(self, identity: Identity, name: str) -> None:
        """Raise unless the identity is an admin or the user itself. Others aren't told which users
        exist (trap 8)."""
        if not identity.username or name != identity.username:
            self.permit_admin(identity)

    def permit_role_get(self, identity: Identity, role: str) -> None:
        """Raise unless the identity is an admin or a user that has the role."""
        if not self.store.has_role(identity.username, role):
            self.permit_admin(identity)
