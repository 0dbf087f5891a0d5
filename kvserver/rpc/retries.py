"""Prevents clients from retrying a write that may already have taken effect (spec/wire-api.md
§5.5).

etcd's Go client retries any call that the server ends with DEADLINE_EXCEEDED, CANCELLED or one of
`RETRIED_ERROR_TEXTS`. So the server may send these errors only for a request that can never take
effect."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from kvserver import errors
from kvserver.transport import Method

RETRIED_ERROR_TEXTS: Final = frozenset(
    {errors.InvalidAuthToken.message, errors.AuthOldRevision.message, errors.UserEmpty.message}
)
"""Error texts after which the client logs in again and retries, whatever the status code."""

READS: Final = frozenset(
    {
        "Range",
        "LeaseTimeToLive",
        "LeaseLeases",
        "MemberList",
        "Status",
        "Hash",
        "HashKV",
        "AuthStatus",
        "UserGet",
        "UserList",
        "RoleGet",
        "RoleList",
        "Leader",
        "Authors",
        "List",
        "BusyKeys",
        "LastUse",
        "Check",
    }
)
"""The unary RPC methods that change nothing. All others count as writes."""


def mark_writes(methods: Iterable[Method]) -> None:
    """Make the RPC methods that write report an expired deadline as etcd's "request timed out".

    The usual status, DEADLINE_EXCEEDED, isn't safe: if it arrives just before the client notices
    the deadline itself, the client repeats the write."""
    for method in methods:
        _, _, name = method.path.rpartition("/")
        if method.is_unary and name not in READS:
            method.write_timeout_text = errors.Timeout.message
