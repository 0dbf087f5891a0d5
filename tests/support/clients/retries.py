"""The rules by which etcd's Go client retries a unary call (spec/wire-api.md §5.5).

The clients of the simulator and of the chaos run follow these rules, and record all attempts as one
operation. A write that takes effect twice is therefore a violation.
"""

from __future__ import annotations

from typing import Any

from kvserver.proto import rpc_pb2 as rpc
from tests.support.clients.outcomes import NEVER_SENT, is_refusal

ATTEMPTS_MAX = 100
BACKOFF_SECONDS = 0.025
CONTEXT_CODES = ("DEADLINE_EXCEEDED", "CANCELLED")
TOKEN_TEXTS = ("etcdserver: invalid auth token", "etcdserver: revision of auth store is old")
NO_USER_TEXT = "etcdserver: user name is empty"
LEARNER_TEXT = "etcdserver: rpc not supported for learner"
UNSENT_TEXTS = ("there is no address available", "there is no connection available")
REPEATABLE = (
    rpc.RangeRequest,
    rpc.LeaseGrantRequest,
    rpc.LeaseRevokeRequest,
    rpc.LeaseTimeToLiveRequest,
    rpc.LeaseLeasesRequest,
    rpc.MemberListRequest,
    rpc.AlarmRequest,
    rpc.StatusRequest,
    rpc.HashRequest,
    rpc.HashKVRequest,
    rpc.MoveLeaderRequest,
    rpc.AuthUserListRequest,
    rpc.AuthUserGetRequest,
    rpc.AuthRoleListRequest,
    rpc.AuthRoleGetRequest,
)
"""The request types that are retried after every UNAVAILABLE error."""


class Attempts:
    """Tracks the attempts of one call and decides whether to retry. The caller enforces the
    deadline."""

    def __init__(self, request: Any, endpoints: int, *, has_password: bool = False) -> None:
        self.needs_token = False
        """Whether the client signs in again before the next attempt."""
        self.is_refused = True
        """Whether all failures so far guarantee that the call was not applied."""
        self._is_repeatable = isinstance(request, REPEATABLE)
        self._endpoints = endpoints
        self._has_password = has_password
        self._failures = 0

    def repeats(self, code: str, text: str) -> bool:
        """Record a failed attempt and return whether to retry. `code` is the name of a gRPC
        status."""
        self._failures += 1
        self.is_refused &= is_refusal(code, text)
        self.needs_token = self._has_password and text in (*TOKEN_TEXTS, NO_USER_TEXT)
        if self._failures >= ATTEMPTS_MAX:
            return False
        if code in CONTEXT_CODES or text in TOKEN_TEXTS or self.needs_token:
            return True
        if text == LEARNER_TEXT:
            return self._endpoints > 1
        # Without a connection, gRPC waits for one instead of failing the call.
        is_unsent = text in UNSENT_TEXTS or NEVER_SENT in text
        return code == "UNAVAILABLE" and (self._is_repeatable or is_unsent)

    @property
    def backoff_seconds(self) -> float:
        """Return the pause before the next attempt. The client pauses only each time it has tried a
        quorum of endpoints."""
        return 0.0 if self._failures % (self._endpoints // 2 + 1) else BACKOFF_SECONDS
