"""Marks the names of deleted users.

A certificate can't be revoked: it works whenever a user has its name. So Keydeck's tools add a
*mark* before they delete a user, and don't create a user with a marked name unasked. The mark is an
empty role, because a role is part of every snapshot, and only an administrator can delete it."""

from __future__ import annotations

from kvserver.admin.access.model import ROOT
from kvserver.client import CallFailed, Client
from kvserver.errors import RoleAlreadyExist
from kvserver.limits import AUTH_NAME_BYTES_MAX
from kvserver.proto import rpc_pb2

MARK_PREFIX = "keydeck-deleted:"


def mark_of(user: str) -> str:
    """Return the name of the role that marks `user` as deleted. It is cut to the longest valid
    name, because a longer one would crash etcd."""
    return (MARK_PREFIX + user).encode()[:AUTH_NAME_BYTES_MAX].decode(errors="ignore")


def is_mark(role: str) -> bool:
    return role.startswith(MARK_PREFIX)


def delete_user(client: Client, user: str) -> rpc_pb2.AuthUserDeleteResponse:
    """Mark and delete a user. Root needs no mark, because no import creates it. Raises
    `CallFailed`."""
    if user != ROOT:
        client.get_user(user)  # fail, or a misspelled name would be marked
        try:
            client.add_role(mark_of(user))
        except CallFailed as failure:
            if failure.message != RoleAlreadyExist.message:
                raise
    return client.delete_user(user)
