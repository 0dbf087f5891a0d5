"""Checks a user's permissions before a change that needs several transactions.

A server checks each transaction separately, so it would refuse such a change only halfway."""

from __future__ import annotations

from collections.abc import Iterable

from kvserver.auth.intervals import Intervals
from kvserver.client import CallFailed, Client, ClientConfig
from kvserver.errors import Code
from kvserver.proto import auth_pb2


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
        writable = Intervals(
            (permission.key, permission.range_end)
            for role in roles
            for permission in client.get_role(role).perm
            if permission.permType != auth_pb2.Permission.READ
        )
    except CallFailed:
        return None
    key = next((key for key in keys if not writable.covers(key, b"")), None)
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
