"""Users and roles, which no watch reports.

Every sample reads their version. After a change, the API shows everything but passwords at once;
the hashes come from a snapshot, which can take minutes. A moment in between has the right users and
permissions, with the passwords that were known before.

A restored cluster repeats versions, so all is read again after every interruption.
"""

from __future__ import annotations

import secrets
import zlib
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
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

    @property
    def is_empty(self) -> bool:
        return not (self.tables[AUTH_USERS] or self.tables[AUTH_ROLES])

    def with_passwords_of(self, other: Users, *, are_newer: bool = False) -> Users:
        """Fill in the passwords that are missing; if the others `are_newer`, replace the rest."""
        known, rows = other.tables[AUTH_USERS], {}
        for name, row in self.tables[AUTH_USERS].items():
            user = auth_pb2.User.FromString(row)
            if name in known and (are_newer or not (user.password or user.options.no_password)):
                roles, user = user.roles, auth_pb2.User.FromString(known[name])
                user.roles[:] = roles
            rows[name] = user.SerializeToString()
        auth = {**other.tables[AUTH], **self.tables[AUTH]}
        return Users(self.version, {**self.tables, AUTH: auth, AUTH_USERS: rows}, False)

    def enabled(self) -> Users:
        """Return these users after an unknown change that has left authentication on."""
        auth = {**self.tables[AUTH], ENABLED: b"\1"}
        return Users(AuthVersion(True, 0), {**self.tables, AUTH: auth}, False)

    def with_usable_root(self) -> tuple[Users, str]:
        """Give root a random password if it needs one and none is known, and return that too."""
        root = auth_pb2.User.FromString(self.tables[AUTH_USERS].get(ROOT, b""))
        if not self.version.is_enabled:
            return self, ""
        password = "" if root.password or root.options.no_password else secrets.token_hex(12)
        root.name, root.roles[:] = ROOT, sorted({*root.roles, ROOT})
        root.password = hash_password(password, COST_DEFAULT) if password else root.password
        rows = {**self.tables[AUTH_USERS], ROOT: root.SerializeToString()}
        return Users(self.version, {**self.tables, AUTH_USERS: rows}, False), password


def users_in(image: Image) -> Users:
    """Return the users of a snapshot. Raises `ImageError`."""
    stored = dict(image.tables())
    tables = {
        table: {key: value for pairs in stored.get(table.encode(), ()) for key, value in pairs}
        for table in TABLES
    }
    is_enabled, revision = tables[AUTH].get(ENABLED) == b"\1", tables[AUTH].get(REVISION, b"")
    return Users(AuthVersion(is_enabled, int.from_bytes(revision)), tables, True)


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
    return Users(version, {AUTH: auth, AUTH_USERS: users, AUTH_ROLES: roles}, False)


def _read_list(client: Client, method: str, name: bytes = b"") -> list[bytes]:
    """Call a method of Auth whose response has a list as its field 2. The API's own messages can't
    hold a name that isn't UTF-8, which etcd accepts up to 3.5."""

    def select(stubs: Stubs) -> Any:
        path = f"/etcdserverpb.Auth/{method}"
        return stubs.channel.unary_unary(path, BytesValue.SerializeToString, Empty.FromString)

    fields: Any = UnknownFieldSet(client.read(select, BytesValue(value=name)))
    return [field.data for field in fields if field.field_number == 2]
