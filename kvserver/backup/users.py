"""Reads users and roles for a backup, and combines them for a restore.

A watch doesn't report changes of users, and only a snapshot has their password hashes. So the
backup regularly reads the users' version (`AuthVersion`), and downloads a snapshot when that
version has changed.

A restored cluster can reach the same version again with different users. So after an interruption
of the backup, an equal version doesn't prove that the stored users are current. The backup reuses
them only if the cluster's Raft log shows no restore. Even then, it downloads a new snapshot to
replace them.

A restore to some moment chooses the users as follows:

1. If a snapshot has the version of that moment, its users are restored.
2. Otherwise, users get only the access that the snapshots before and after the moment both grant.
3. If there is no snapshot after the moment, the users lose their passwords and roles.
"""

from __future__ import annotations

import secrets
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import NamedTuple

from kvserver.admin.auth_status import auth_status
from kvserver.auth.passwords import COST_DEFAULT, hash_password
from kvserver.auth.store import ENABLED, REVISION
from kvserver.client import CallFailed, Client
from kvserver.errors import BackupError, Code
from kvserver.proto.auth_pb2 import Role, User, UserAddOptions
from kvserver.storage.backend.tables import AUTH, AUTH_ROLES, AUTH_USERS
from kvserver.storage.bbolt.reader import Image

ROOT = b"root"


class AuthVersion(NamedTuple):
    """The version of a cluster's users and roles, which only grows. Turning authentication on sets
    `is_enabled`; every other change raises `revision`."""

    revision: int
    is_enabled: bool


NO_USERS = AuthVersion(1, False)
"""The version of a cluster that has never had a user or a role."""


@dataclass(frozen=True, slots=True)
class Users:
    """The rows of etcd's three tables for authentication."""

    tables: Mapping[str, Mapping[bytes, bytes]]

    @classmethod
    def of(cls, version: AuthVersion, users: Iterable[User], roles: Iterable[Role]) -> Users:
        auth = {ENABLED: b"\1"} if version.is_enabled else {}
        return cls(
            {
                AUTH: auth | {REVISION: version.revision.to_bytes(8)},
                AUTH_USERS: {user.name: user.SerializeToString() for user in users},
                AUTH_ROLES: {role.name: role.SerializeToString() for role in roles},
            }
        )

    @property
    def version(self) -> AuthVersion:
        auth = self.tables[AUTH]
        return AuthVersion(int.from_bytes(auth.get(REVISION, b"")), auth.get(ENABLED) == b"\1")

    @property
    def users(self) -> dict[bytes, User]:
        return {name: User.FromString(row) for name, row in self.tables[AUTH_USERS].items()}

    @property
    def roles(self) -> dict[bytes, Role]:
        return {name: Role.FromString(row) for name, row in self.tables[AUTH_ROLES].items()}

    def locked(self) -> Users:
        """Return these users without passwords and roles."""
        users = [
            User(name=name, options=UserAddOptions() if name == ROOT else user.options)
            for name, user in self.users.items()
        ]
        return Users.of(self.version, users, self.roles.values())

    def common_with(self, other: Users) -> Users:
        """Return only the users, passwords, roles and permissions that both have."""
        their_users = other.users
        their_roles = other.roles
        users = [user for name, user in self.users.items() if name in their_users]
        for user in users:
            user.roles[:] = [name for name in user.roles if name in their_users[user.name].roles]
            if user.password != their_users[user.name].password:
                user.password = b""
        roles = []
        for name, role in self.roles.items():
            if name in their_roles:
                kept = [
                    permission
                    for permission in role.keyPermission
                    if permission in their_roles[name].keyPermission
                ]
                roles.append(Role(name=name, keyPermission=kept))
        return Users.of(self.version, users, roles)

    def usable(self, version: AuthVersion) -> tuple[Users, str]:
        """Return these users with `version`, and root's new password or an empty string.

        If authentication is on, root must be able to sign in. So root gets the root role, and a
        random password if its password is unknown."""
        users = self.users
        password = ""
        if version.is_enabled:
            root = users.setdefault(ROOT, User(name=ROOT, options=UserAddOptions()))
            root.roles[:] = sorted({*root.roles, ROOT})
            if not (root.password or root.options.no_password):
                password = secrets.token_hex(12)
                root.password = hash_password(password, COST_DEFAULT)
        return Users.of(version, users.values(), self.roles.values()), password


def users_in(image: Image) -> Users:
    """Return the users of a snapshot. Raises `ImageError` if the snapshot is damaged."""
    stored = dict(image.tables())
    tables: dict[str, dict[bytes, bytes]] = {}
    for table in (AUTH, AUTH_ROLES, AUTH_USERS):
        tables[table] = {}
        for pairs in stored.get(table.encode(), ()):
            tables[table].update(pairs)
    return Users(tables)


def read_version(client: Client) -> AuthVersion:
    """Read the version of the users. Raises `CallFailed`, or `BackupError` for etcd 3.4."""
    try:
        status = auth_status(client)
    except CallFailed as error:
        if error.code is not Code.UNIMPLEMENTED:
            raise
        raise BackupError(
            "a continuous backup needs etcd 3.5 or later on all members, because 3.4 doesn't "
            "report changes of passwords and permissions; save snapshots instead"
        ) from None
    return AuthVersion(status.authRevision, status.enabled)
