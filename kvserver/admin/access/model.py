"""Users, roles, and the changes that etcd's API can make to them."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from enum import Enum, auto
from typing import NamedTuple

from kvserver.client.key_ranges import KeyRange

ROOT = "root"
"""The name of the role that may do everything, and of the user that must have it."""
KINDS = ("read", "write", "readwrite")


class Refused(Exception):
    """The cluster differs from the file, but an import can't change that safely."""


class Permission(NamedTuple):
    """`key` and `range_end` are as in etcd's API. `kind` is one of KINDS."""

    key: bytes
    range_end: bytes
    kind: str

    @property
    def bounds(self) -> tuple[bytes, bytes]:
        return self.key, self.range_end

    @property
    def allows_nothing(self) -> bool:
        """Whether the range has no keys. Only old etcd releases can grant such a permission."""
        return KeyRange.of(*self.bounds).is_empty


@dataclass(frozen=True, slots=True)
class Directory:
    """The permissions of each role, and the roles of each user. A role can have several permissions
    with the same bounds (spec/auth.md §4)."""

    roles: Mapping[str, tuple[Permission, ...]]
    users: Mapping[str, frozenset[str]]


class Action(Enum):
    """The kinds of steps, in the preferred order.

    RESERVE_NAME adds the mark of a user that is about to be deleted (deleted_users.py). Users are
    added before roles. Otherwise an interrupted import could leave an empty role without the user
    of the same name, which also counts as a mark."""

    RESERVE_NAME = auto()
    DELETE_USER = auto()
    ADD_USER = auto()
    ADD_ROLE = auto()
    CHANGE_PERMISSION = auto()
    GRANT_PERMISSION = auto()
    GRANT_ROLE = auto()
    REVOKE_ROLE = auto()
    REVOKE_PERMISSION = auto()


@dataclass(frozen=True, slots=True)
class Step:
    """One call that changes a user or a role. It has only the fields that its action needs."""

    action: Action
    user: str = ""
    role: str = ""
    permission: Permission | None = None
