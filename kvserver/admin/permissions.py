"""Decides which keys a user may write.

The console offers only the changes that the server would allow. It and kvctl also check a change
that needs several transactions beforehand, because a server would refuse it only halfway."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable
from dataclasses import dataclass

from kvserver.client import CallFailed, Client, ClientConfig
from kvserver.client.key_ranges import KeyRange, prefix_range, union
from kvserver.errors import Code
from kvserver.proto import auth_pb2

ALL_KEYS = (prefix_range(b""),)
KINDS = {auth_pb2.Permission.READ: "read", auth_pb2.Permission.WRITE: "write"}


@dataclass(frozen=True, slots=True)
class Writable:
    """The keys that a user may write (`ranges`), and those that it may read. Both are sorted and
    merged. The default is all keys."""

    ranges: tuple[KeyRange, ...] = ALL_KEYS
    readable: tuple[KeyRange, ...] = ALL_KEYS

    @classmethod
    def of(cls, permissions: Iterable[tuple[str, KeyRange]]) -> Writable:
        """Combine permissions. The kind of each is "read", "write" or "readwrite"."""
        listed = list(permissions)
        return cls(
            union(keys for kind, keys in listed if kind != "read"),
            union(keys for kind, keys in listed if kind != "write"),
        )

    def __contains__(self, key: bytes) -> bool:
        position = bisect_right(self.ranges, key, key=lambda keys: keys.start)
        return position > 0 and key in self.ranges[position - 1]

    def overlaps(self, keys: KeyRange) -> bool:
        return any(writable.overlaps(keys) for writable in self.ranges)

    def allows_preview(self, keys: KeyRange) -> bool:
        """Whether the user can delete, move or restore a range. The preview reads all its keys, and
        the user can deselect those that are read-only."""
        return self.overlaps(keys) and any(readable.covers(keys) for readable in self.readable)


def first_unwritable(client: Client, keys: Iterable[bytes]) -> bytes | None:
    """Read the permissions of the client's user, and return the first of `keys` that it may not
    write. Return None if there is no such key, or if the user or its permissions are unknown."""
    user = user_of(client.config)
    if not user:
        return None
    try:
        roles = client.get_user(user).roles
        if "root" in roles:
            return None
        permissions = [permission for role in roles for permission in client.get_role(role).perm]
    except CallFailed:
        return None
    writable = Writable.of(
        (
            KINDS.get(permission.permType, "readwrite"),
            KeyRange.of(permission.key, permission.range_end),
        )
        for permission in permissions
    )
    key = next((key for key in keys if key not in writable), None)
    return key if key and _is_restricted(client) else None


def _is_restricted(client: Client) -> bool:
    """Whether the cluster denies the client a call that needs root. It doesn't while authentication
    is disabled. Unlike AuthStatus, this also works on etcd 3.4."""
    try:
        client.list_roles()
    except CallFailed as error:
        return error.code is Code.PERMISSION_DENIED
    return False


def user_of(config: ClientConfig) -> str:
    """The user that a client acts as; "" if it has none, or if only its token names the user."""
    if config.token:
        return ""
    return config.user or common_name(config.tls_certificate or b"")


def common_name(certificate: bytes) -> str:
    """The common name in a PEM certificate, or "". A server with --client-cert-auth uses it as the
    user name (spec/auth.md §6)."""
    if not certificate:
        return ""
    from cryptography import x509  # slow to import

    try:
        subject = x509.load_pem_x509_certificate(certificate).subject
    except ValueError:
        return ""
    names = subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME)
    return str(names[-1].value) if names else ""
