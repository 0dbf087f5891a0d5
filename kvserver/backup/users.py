"""Users and roles, which no watch reports.

Every sample reads their version. After a change, the API shows everything but passwords at once;
the hashes come from a snapshot, which can take minutes. A hash is valid for another revision only
if the user has existed throughout, and the visible changes account for every step of the version in
between, so that no password can have changed; or if the snapshots on both sides have the same one.

A restored cluster repeats versions, so all is read again after every interruption.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

from google.protobuf.empty_pb2 import Empty
from google.protobuf.unknown_fields import UnknownFieldSet
from google.protobuf.wrappers_pb2 import BytesValue

from kvserver.auth.passwords import COST_DEFAULT, hash_password
from kvserver.auth.store import ENABLED, REVISION
from kvserver.client import CallFailed, Client
from kvserver.client.stubs import Stubs
from kvserver.errors import BackupError, Code
from kvserver.proto import auth_pb2
from kvserver.storage.backend.tables import AUTH, AUTH_ROLES, AUTH_USERS
from kvserver.storage.bbolt.reader import Image

TABLES = (AUTH, AUTH_ROLES, AUTH_USERS)
ROOT = b"root"
NEVER = 2**64
"""A revision after all others."""


class AuthVersion(NamedTuple):
    is_enabled: bool
    revision: int


@dataclass(frozen=True, slots=True)
class Users:
    """The rows of etcd's three tables for authentication."""

    version: AuthVersion
    tables: Mapping[str, Mapping[bytes, bytes]]
    is_complete: bool
    """False if the passwords are missing or may be out of date."""
    hashes_revision: int = 0
    """The auth revision of the snapshot that the passwords come from."""
    unchanged_since: Mapping[bytes, int] = field(default_factory=dict)
    """For each user, the auth revision since which it certainly has the same password. The default
    is the current revision."""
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
        revision = self.version.revision
        steps = revision - earlier.version.revision
        if steps < 0:  # a restored cluster
            return self
        ahead = earlier.steps_ahead + _steps_min(earlier, self) - steps
        kept = earlier.tables[AUTH_USERS].keys() & self.tables[AUTH_USERS] if ahead >= 0 else ()
        since = {name: min(earlier._since(name), revision) for name in kept}
        users = self.with_passwords_of(earlier)
        return replace(users, unchanged_since=since, steps_ahead=max(ahead, 0))

    def _since(self, name: bytes) -> int:
        return self.unchanged_since.get(name, self.version.revision)

    def with_passwords_of(self, other: Users) -> Users:
        """Return these users with the hashes of `other`, whether or not they are still valid."""
        known = {user.name: user for user in other.users}
        users = [_with_password(user, known.get(user.name)) for user in self.users]
        tables = {**self.tables, AUTH: {**other.tables[AUTH], **self.tables[AUTH]}}
        return replace(self, tables=tables, hashes_revision=other.hashes_revision)._with(users)

    def with_certain_passwords(self, others: Iterable[Users]) -> Users:
        """Return these users with only the passwords that they or other states prove."""
        revision, before = self.version.revision, {user.name: user.password for user in self.users}
        certain = {}
        for other in (self, *others):
            for user in other.users:
                if other.hashes_revision <= revision:
                    is_certain = self._since(user.name) <= other.hashes_revision
                else:
                    is_same = user.password == before.get(user.name)
                    is_certain = is_same or other._since(user.name) <= revision
                if is_certain and (user.password or user.options.no_password):
                    certain[user.name] = user
        return self._with([_with_password(user, certain.get(user.name)) for user in self.users])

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
            if hashes[user.name] != user.password:
                user.password = b""
        for role in roles:
            kept = [one for one in role.keyPermission if _permission(role, one) in facts]
            role.CopyFrom(auth_pb2.Role(name=role.name, keyPermission=kept))
        rows = {role.name: role.SerializeToString() for role in roles}
        both = self.enabled() if earlier.version.is_enabled else self
        return replace(both, tables={**both.tables, AUTH_ROLES: rows})._with(users)

    def enabled(self) -> Users:
        """Return these users after an unknown change that has left authentication on."""
        return replace(
            self,
            version=AuthVersion(True, self.version.revision),
            tables={**self.tables, AUTH: {**self.tables[AUTH], ENABLED: b"\1"}},
            is_complete=False,
            unchanged_since=dict.fromkeys(self.tables[AUTH_USERS], NEVER),
        )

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


def _with_password(user: auth_pb2.User, source: auth_pb2.User | None) -> auth_pb2.User:
    found = auth_pb2.User()
    found.CopyFrom(source or auth_pb2.User(name=user.name))
    found.roles[:] = user.roles
    return found


def _permission(role: auth_pb2.Role, permission: auth_pb2.Permission) -> tuple[object, ...]:
    return AUTH_ROLES, role.name, permission.SerializeToString()


def _facts(users: Users) -> set[tuple[object, ...]]:
    """Return (table, name) for each user and role, and (table, name, grant) for each grant.

    The API reports one permission for the role root, whatever is stored, so it has none here."""
    roles = [role for role in users.roles if role.name != ROOT]
    return {
        *((table, name) for table in (AUTH_USERS, AUTH_ROLES) for name in users.tables[table]),
        *((AUTH_USERS, user.name, name) for user in users.users for name in user.roles),
        *(_permission(role, one) for role in roles for one in role.keyPermission),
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
    """Raises `CallFailed`, or `BackupError` for etcd 3.4."""
    try:
        status = client.auth_status()
    except CallFailed as error:
        if error.code is not Code.UNIMPLEMENTED:
            raise
        raise BackupError(
            "a continuous backup needs etcd 3.5 or later, because 3.4 doesn't report changes of "
            "passwords and permissions; save snapshots instead"
        ) from None
    return AuthVersion(status.enabled, status.authRevision)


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
    auth = {ENABLED: bytes([version.is_enabled]), REVISION: version.revision.to_bytes(8)}
    tables = {AUTH: auth, AUTH_USERS: users, AUTH_ROLES: roles}
    return Users(version, tables, False)


def _read_list(client: Client, method: str, name: bytes = b"") -> list[bytes]:
    """Call a method of Auth whose response has a list as its field 2. The API's own messages can't
    hold a name that isn't UTF-8, which etcd accepts up to 3.5."""

    def select(stubs: Stubs) -> Any:
        path = f"/etcdserverpb.Auth/{method}"
        return stubs.channel.unary_unary(path, BytesValue.SerializeToString, Empty.FromString)

    fields: Any = UnknownFieldSet(client.read(select, BytesValue(value=name)))
    return [field.data for field in fields if field.field_number == 2]
