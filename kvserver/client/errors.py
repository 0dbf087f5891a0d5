"""The exception for failed calls."""

from __future__ import annotations

import grpc

from kvserver.errors import Code

TRANSIENT_CODES = frozenset(
    {Code.UNAVAILABLE, Code.DEADLINE_EXCEEDED, Code.CANCELLED, Code.UNKNOWN, Code.INTERNAL}
)
"""The gRPC codes of temporary errors. After one of them, a read can be retried, but it is unknown
whether a write was applied."""
FAILOVER_CODES = frozenset({Code.UNAVAILABLE, Code.DEADLINE_EXCEEDED})
"""The codes of errors caused by one member, so that another member may succeed."""
LEADER_CHANGED = "etcdserver: leader changed"
"""The error of a read that was in progress when the leader changed. It succeeds when it is
repeated."""
NOT_FOR_LEARNER = "etcdserver: rpc not supported for learner"
"""The error of a learner for a request that only voters serve."""
DEFINITE_FAILURES = frozenset({"etcdserver: unhealthy cluster"})
"""Error messages that prove a write wasn't applied, although their gRPC code is in TRANSIENT_CODES
(spec/cluster.md §3.6)."""


class CallFailed(Exception):
    """A gRPC status other than OK, or no connection at all (code UNAVAILABLE, not sent)."""

    def __init__(
        self, code: Code, message: str, endpoint: str, *, was_sent: bool, is_write: bool = False
    ) -> None:
        super().__init__(f"{code.name} from {endpoint}: {message}")
        self.code = code
        self.message = message
        self.endpoint = endpoint
        self.was_sent = was_sent
        self.is_write = is_write

    @property
    def is_outcome_unknown(self) -> bool:
        """Whether this is a write that may or may not have been applied."""
        return (
            self.is_write
            and self.was_sent
            and self.code in TRANSIENT_CODES
            and self.message not in DEFINITE_FAILURES
        )

    @classmethod
    def from_rpc(cls, error: grpc.RpcError, endpoint: str, *, is_write: bool) -> CallFailed:
        return cls(
            code_of(error),
            error.details() or "",
            endpoint,
            was_sent=True,
            is_write=is_write,
        )


def code_of(error: grpc.RpcError) -> Code:
    return Code(error.code().value[0])
