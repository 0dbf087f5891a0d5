"""Users and roles, which no watch reports.

Every sample reads their version. After a change, the API shows everything but passwords at once;
the hashes come from a snapshot, which can take minutes. Until then the old ones stay valid only if
the visible changes account for every step of the version, so that no password can have changed.

A restored cluster repeats versions, so all is read again after every interruption.
"""

from __future__ import annotations

import secrets
import zlib
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

from google.protobuf.empty_pb2 import Empty
from google.protobuf.unknown_fields import UnknownFieldSet
from google.protobuf.wrappers_pb2 import BytesValue

from kvserver.auth.passwords import COST_DEFAULT, hash_password
from kvserver.auth.store import ENABLED, REVISION
from kvserver.client import CallFailed, Client
from kvserver.client.stubs import Stubs
from kvserver.errors import Code
from kvserver.proto import auth_pb2, rpc_pb2
from kvserver.storage.backend.tables import AUTH, AUTH_ROLES, AUTH_USERS
from kvserver.storage.bbolt.reader import Image

TABLES = (AUTH, AUTH_ROLES, AUTH_USERS)
ROOT = b"root"


class AuthVersion(NamedTuple):
    is_enabled: bool
    revision: int
    """etcd 3.4 doesn't report it. It is then negative, and changes only with the names."""


@dataclass(frozen=True, slots=True)
class Users:
    """The rows of etcd's three tables for authentication."""

    version: AuthVersion
    tables: Mapping[str, Mapping[bytes, bytes]]
    is_complete: bool
    """False if the passwords are missing or may be out of date."""
    hashes_revision: int = 0
    """The auth revision of the snapshot that the passwords come from."""
    hidden_revision: int = 0
    """The last auth revision up to which a password may have changed."""
    steps_ahead: int = 0
    """The changes that were made and seen while these users were read. It isn't stored."""

    @property
    def is_empty(self) -> bool:
        return not (self.tables[AUTH_USERS] or self.tables[AUTH_ROLES])

    @property
    def users(self) -> list[auth_pb2.User]:
        return list(map(auth_pb2.User.FromString, self.tables[AUTH_USERS].values()))

    @property
    def roles(self) -> list[auth_pb2.Role]:
        return list(map(auth_pb2.Role.FromString, self.tables[AUTH_ROLES].values()))

    def after(self, earlier: Users) -> Users:
        """Return these users, which were read without passwords, with those of `earlier`."""
        steps = self.version.revision - earlier.version.revision
        ahead = earlier.steps_ahead + _steps_min(earlier, self) - steps
        is_hidden = self.version.revision > 0 and ahead < 0
        hidden = self.version.revision if is_hidden else earlier.hidden_revision
        users = self.with_passwords_of(earlier)
        return replace(users, hidden_revision=hidden, steps_ahead=max(ahead, 0))

    def with_passwords_of(self, other: Users) -> Users:
        known, users = {user.name: user for user in other.users}, self.users
        for user in users:
            if user.name in known:
                roles = list(user.roles)
                user.CopyFrom(known[user.name])
                user.roles[:] = roles
        tables = {**self.tables, AUTH: {**other.tables[AUTH], **self.tables[AUTH]}}
        return replace(self, tables=tables, hashes_revision=other.hashes_revision)._with(users)

    def without_passwords(self) -> Users:
        users = self.users
        for user in users:
            user.password = b""
        return self._with(users)

    def locked(self) -> Users:
        """Return these users without passwords and roles, and with authentication on."""
        return self.enabled()._with([auth_pb2.User(name=user.name) for user in self.users])

    def common_with(self, earlier: Users) -> Users:
        """Return only the access that both allow. Authentication is on if it is in either."""
        facts, hashes = _facts(earlier), {user.name: user.password for user in earlier.users}
        users = [user for user in self.users if user.name in hashes]
        roles = [role for role in self.roles if (AUTH_ROLES, role.name) in facts]
        for user in users:
            user.roles[:] = [name for name in user.roles if (AUTH_USERS, user.name, name) in facts]
            if hashes[user.name] not in (b"", user.password):
                user.password = b""
        for role in roles:
            kept = [one for one in role.keyPermission if _permission(role, one) in facts]
            role.CopyFrom(auth_pb2.Role(name=role.name, keyPermission=kept))
        rows = {role.name: role.SerializeToString() for role in roles}
        both = self.enabled() if earlier.version.is_enabled else self
        return replace(both, tables={**both.tables, AUTH_ROLES: rows})._with(users)

    def enabled(self) -> Users:
        """Return these users after an unknown change that has left authentication on."""
        tables = {**self.tables, AUTH: {**self.tables[AUTH], ENABLED: b"\1"}}
        return replace(self, version=AuthVersion(True, 0), tables=tables, is_complete=False)

    def _with(self, users: list[auth_pb2.User]) -> Users:
        rows = {user.name: user.SerializeToString() for user in users}
        return replace(self, tables={**self.tables, AUTH_USERS: rows}, is_complete=False)

    def with_usable_root(self) -> tuple[Users, str]:
        """Give root a random password if it needs one and none is known, and return that too."""
        root = auth_pb2.User.FromString(self.tables[AUTH_USERS].get(ROOT, b""))
        if not self.version.is_enabled:
            return self, ""
        password = "" if root.password or root.options.no_password else secrets.token_hex(12)
        root.name, root.roles[:] = ROOT, sorted({*root.roles, ROOT})
        root.password = hash_password(password, COST_DEFAULT) if password else root.password
        return self._with([*self.users, root]), password


def _permission(role: auth_pb2.Role, permission: auth_pb2.Permission) -> tuple[object, ...]:
    return AUTH_ROLES, role.name, permission.SerializeToString()


def _facts(users: Users) -> set[tuple[object, ...]]:
    """Return (table, name) for each user and role, and (table, name, grant) for each grant."""
    return {
        *((table, name) for table in (AUTH_USERS, AUTH_ROLES) for name in users.tables[table]),
        *((AUTH_USERS, user.name, name) for user in users.users for name in user.roles),
        *(_permission(role, one) for role in users.roles for one in role.keyPermission),
    }


def _steps_min(earlier: Users, later: Users) -> int:
    """Return a lower bound for the auth revisions between two states, without new passwords. One
    call can remove many grants, so all that were revoked count as one."""
    old, new = _facts(earlier), _facts(later)
    deleted = {fact for fact in old - new if len(fact) == 2}
    regranted = {fact[:2] for fact in new - old}  # a permission's type changes in one call
    is_revoked = any(
        fact[:2] in new and fact[:2] not in regranted and (AUTH_ROLES, fact[2]) not in deleted
        for fact in old - new - deleted
    )
    is_opened = earlier.version.is_enabled and not later.version.is_enabled
    return len(new - old) + len(deleted) + is_revoked + is_opened


def users_in(image: Image) -> Users:
    """Return the users of a snapshot. Raises `ImageError`."""
    stored = dict(image.tables())
    tables = {
        table: {key: value for pairs in stored.get(table.encode(), ()) for key, value in pairs}
        for table in TABLES
    }
    is_enabled, revision = tables[AUTH].get(ENABLED) == b"\1", tables[AUTH].get(REVISION, b"")
    version = AuthVersion(is_enabled, int.from_bytes(revision))
    return Users(version, tables, True, version.revision)


def read_version(client: Client) -> AuthVersion:
    """Raises `CallFailed`."""
    try:
        status = client.auth_status()
    except CallFailed as error:
        if error.code is not Code.UNIMPLEMENTED:
            raise
        names = repr([_read_list(client, "UserList"), _read_list(client, "RoleList")])
        return AuthVersion(_rejects_strangers(client), -1 - zlib.crc32(names.encode()))
    return AuthVersion(status.enabled, status.authRevision)


def _rejects_strangers(client: Client) -> bool:
    try:
        if not client.transport.metadata():
            client.read(lambda stubs: stubs.auth.Authenticate, rpc_pb2.AuthenticateRequest())
    except CallFailed as error:
        if error.code not in (Code.FAILED_PRECONDITION, Code.INVALID_ARGUMENT):
            raise
        return error.code is Code.INVALID_ARGUMENT
    return True


@contextmanager
def _unless_deleted() -> Iterator[None]:
    try:
        yield
    except CallFailed as error:
        if not error.message.endswith("name not found"):
            raise


def read_users(
    client: Client, version: AuthVersion, meanwhile: Callable[[], None] = lambda: None
) -> Users:
    """Read the users and roles without passwords, and call `meanwhile` before each of them. Raises
    `CallFailed`."""
    users, roles = {}, {}
    for name in _read_list(client, "UserList"):
        meanwhile()
        with _unless_deleted():
            user = auth_pb2.User(name=name, roles=_read_list(client, "UserGet", name))
            users[name] = user.SerializeToString()
    for name in _read_list(client, "RoleList"):
        meanwhile()
        with _unless_deleted():
            granted = map(auth_pb2.Permission.FromString, _read_list(client, "RoleGet", name))
            roles[name] = auth_pb2.Role(name=name, keyPermission=granted).SerializeToString()
    auth = {ENABLED: bytes([version.is_enabled])}
    if version.revision > 0:
        auth[REVISION] = version.revision.to_bytes(8)
    tables = {AUTH: auth, AUTH_USERS: users, AUTH_ROLES: roles}
    return Users(version, tables, False, hidden_revision=version.revision)


def _read_list(client: Client, method: str, name: bytes = b"") -> list[bytes]:
    """Call a method of Auth whose response has a list as its field 2. The API's own messages can't
    hold a name that isn't UTF-8, which etcd accepts up to 3.5."""

    def select(stubs: Stubs) -> Any:
        path = f"/etcdserverpb.Auth/{method}"
        return stubs.channel.unary_unary(path, BytesValue.SerializeToString, Empty.FromString)

    fields: Any = UnknownFieldSet(client.read(select, BytesValue(value=name)))
    return [field.data for field in fields if field.field_number == 2]
