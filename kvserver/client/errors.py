"""The client's exceptions, and the rules that classify a failed call.

A gRPC status code alone often doesn't show whether a write was applied, or whether another member
could succeed. So the rules also look for known texts of etcd and gRPC in the error message."""

from __future__ import annotations

import re
from functools import partial
from typing import Any

import grpc

from kvserver.errors import Code, NoSpace, PermissionDenied, RequestError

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
NO_LEADER = "etcdserver: no leader"
PROPOSAL_DROPPED = "raft proposal dropped"
NO_CONNECTION = "failed to connect to all addresses"
"""The beginning of gRPC's error for a call that has reached no server."""
MOVED = "the member does not answer any more"
"""The error of a read or watch that the client has cancelled in order to send it again, usually to
another member."""
OTHER_CLUSTER = "the endpoint belongs to another cluster"
NOT_RESTORED = (
    f"{OTHER_CLUSTER}, which doesn't look like a restored copy of this client's cluster, and no "
    "member of the client's cluster answers. If it was replaced on purpose, create a new client"
)
NOT_A_MEMBER = (
    "Received http2 header with status",
    "Stream removed",
    "RST_STREAM",
    "unknown service etcdserverpb.",
)
"""Parts of gRPC's errors for a response from a proxy, a web server or a metrics port."""
DEFINITE_FAILURES = frozenset({"etcdserver: unhealthy cluster", NOT_FOR_LEARNER})
"""Error messages that prove a write wasn't applied, although their gRPC code is in TRANSIENT_CODES
(spec/cluster.md §3.6)."""
RESPONSE_DROPPED = "Received message larger"
"""Part of gRPC's error for a response above the client's size limit. The capital R distinguishes it
from a server's error for a request that is too large."""
RESPONSE_REFUSED = "keydeck: the transaction was executed"
"""The beginning of the error with which members of 0.2.0 withhold a very large response."""
SIGN_IN_FAILURES = ("user name is empty", "invalid user ID or password")
"""The errors for a missing or wrong user, which etcd reports as INVALID_ARGUMENT."""
OLD_AUTH_REVISION = ("revision of auth store is old", "revision in header is old")
"""The errors for a request that was authenticated before the last change of a user or role."""
TOKEN_FAILURES = ("invalid auth token", *OLD_AUTH_REVISION)
"""The errors for a token that is no longer valid. etcd 3.4 and 3.5 report some as UNKNOWN."""
DENIALS = (*SIGN_IN_FAILURES, *TOKEN_FAILURES, "auth: permission denied", PermissionDenied.message)
"""The errors that mean `Denied` whatever their code. etcd's gRPC proxy reports them as UNKNOWN."""
CODES_BY_MESSAGE = {
    kind.message: kind.code
    for kind in RequestError.__subclasses__()
    if kind.message.startswith("etcdserver: ")
} | {"context deadline exceeded": Code.DEADLINE_EXCEEDED}
"""The correct code for each of etcd's messages. etcd 3.4 and etcd's gRPC proxy send some of these
errors with the code UNKNOWN."""
NOT_A_CLIENT_PORT = "this is not a client port of Keydeck or etcd"
CLIENT_REJECTED = "the client certificate is missing or was rejected"
CONNECTION_REASONS = {
    "connection refused": "connection refused",
    "no such file": "the socket doesn't exist",
    "resolving|DNS resolution|lookup failed": "the host name can't be resolved",
    "no route|unreachable": "no route to host",
    "failed to connect.*(timed out|timeout)": "the connection attempt timed out",
    "http2 header with status: 5": "the proxy's connection failed",
    "parsing http/2|http2 header with status|unknown service": NOT_A_CLIENT_PORT,
    "TSI_DATA_CORRUPTED": CLIENT_REJECTED,
    "VERIFY_FAILED|Hostname Verification": "the server's certificate is not trusted",
    "SSL_ERROR|TSI_PROTOCOL": "the TLS handshake failed",
    "deadline exceeded|(ping|watchdog) timeout": "timed out",
    "socket closed|reset|broken pipe|stream removed|RST_STREAM|GOAWAY|end of TCP|cancelling all": (
        "the connection was closed"
    ),
    "failed to connect.*permission denied": "no permission to connect",
    NO_CONNECTION: "the connection failed",
}
"""Plain words for gRPC's errors, by a pattern in their text. The first match counts."""


class ClientError(Exception):
    """The base class of the client's exceptions."""


class CallFailed(ClientError):
    """A call has failed. Unless this is an `OutcomeUnknown`, it has changed nothing.

    Like `OSError`, the constructor returns the subclass that fits its arguments."""

    code: Code
    """The gRPC status code."""
    message: str
    """The server's text, such as `etcdserver: requested lease not found`."""
    endpoint: str
    """The endpoint that failed, or all that were tried."""

    def __new__(
        cls, code: Code, message: str, endpoint: str, *, was_sent: bool, is_write: bool = False
    ) -> CallFailed:
        kind = _exception_class(code, message, is_write and was_sent) if cls is CallFailed else cls
        return super().__new__(kind)

    def __init__(
        self, code: Code, message: str, endpoint: str, *, was_sent: bool, is_write: bool = False
    ) -> None:
        origin = f" from {endpoint}" if endpoint else ""
        super().__init__(f"{code.name}{origin}: {message}")
        self.code = code
        self.message = message
        self.endpoint = endpoint
        self.was_sent = was_sent
        self.is_write = is_write

    def __reduce__(self) -> tuple[Any, ...]:
        create = partial(type(self), was_sent=self.was_sent, is_write=self.is_write)
        return create, (self.code, self.message, self.endpoint)

    @property
    def reason(self) -> str:
        """The cause in plain words, such as `connection refused`. If a member has responded, this
        is the same as `message`."""
        if isinstance(self, TlsFailed) or self.message.startswith(("etcdserver: ", "keydeck: ")):
            return self.message
        if self.code is Code.DEADLINE_EXCEEDED:
            return "timed out"
        if RESPONSE_DROPPED in self.message:
            return "the response is too large"
        if is_member_at_fault(self):
            for pattern, reason in CONNECTION_REASONS.items():
                if re.search(pattern, self.message, re.IGNORECASE):
                    return reason
        return self.message or self.code.name.lower().replace("_", " ")

    @property
    def is_outcome_unknown(self) -> bool:
        """Whether this is a write that may or may not have been applied."""
        return isinstance(self, OutcomeUnknown)

    @classmethod
    def from_rpc(cls, error: grpc.RpcError, endpoint: str, *, is_write: bool) -> CallFailed:
        """Convert an error of a call that was made with gRPC's own stubs."""
        return cls(
            code_of(error), error.details() or "", endpoint, was_sent=True, is_write=is_write
        )


class Unavailable(CallFailed):
    """No member answered in time. Nothing was changed, so the call can be repeated."""


class TlsFailed(Unavailable):
    """A TLS connection was refused, by the client or by the member. `message` says why."""

    affects_all = True
    """Whether TLS fails at every endpoint. If so, waiting for another member doesn't help."""


class OutcomeUnknown(CallFailed):
    """A write was sent, but its result didn't arrive. It may have been applied, or be applied
    later."""


class Denied(CallFailed):
    """The user is missing, has a wrong password or lacks the permission."""


class Compacted(CallFailed):
    """The requested revision has been compacted."""


class Rewound(Compacted):
    """A watch can't continue, because the cluster's revision has gone back or its ID has changed.
    The cluster was restored or replaced. As after any `Compacted`, read the keys again. If the
    revision went back, that needs a new client."""


class LockLost(ClientError):
    """At the end of a `with` block, the lock or leadership had been lost, or couldn't be verified.
    Another client may have held it while the block ran."""


def _exception_class(code: Code, message: str, is_sent_write: bool) -> type[CallFailed]:
    if message in DEFINITE_FAILURES:
        return CallFailed
    if code in (Code.PERMISSION_DENIED, Code.UNAUTHENTICATED) or message.endswith(DENIALS):
        return Denied
    is_dropped = RESPONSE_DROPPED in message or message.startswith(RESPONSE_REFUSED)
    # etcd can report NoSpace for a write that it has applied (spec/kv.md L5).
    if is_sent_write and (code in TRANSIENT_CODES or is_dropped or message == NoSpace.message):
        return OutcomeUnknown
    if code in FAILOVER_CODES or _is_from_other_server(code, message):
        return Unavailable
    if "revision has been compacted" in message:
        return Compacted
    return CallFailed


def _is_from_other_server(code: Code, message: str) -> bool:
    """Whether the error comes from a server that isn't a member, such as a proxy."""
    is_vague = code in TRANSIENT_CODES or code is Code.UNIMPLEMENTED
    return is_vague and any(part in message for part in NOT_A_MEMBER)


def is_token_expired(failure: CallFailed) -> bool:
    """Whether a call failed because its auth token is missing or no longer valid. A token can
    become invalid when a member restarts, or when users or roles change (spec/auth.md §2, §8)."""
    is_rejected = failure.message.endswith((*TOKEN_FAILURES, "user name is empty"))
    return is_rejected or failure.code is Code.UNAUTHENTICATED


def is_auth_revision_old(failure: CallFailed) -> bool:
    """Whether a call was rejected because users or roles have changed. Without a token, that
    happens if they change while the call is in progress (spec/auth.md §2)."""
    return failure.message.endswith(OLD_AUTH_REVISION)


def is_member_at_fault(failure: CallFailed) -> bool:
    """Whether another member may succeed where this one has failed."""
    return (
        failure.code in FAILOVER_CODES
        or failure.message == NOT_FOR_LEARNER
        or _is_from_other_server(failure.code, failure.message)
    )


def is_unreachable(failure: CallFailed) -> bool:
    """Whether a call failed for lack of a connection, and not with a member's answer."""
    is_answer = failure.message.startswith("etcdserver: ")
    return (
        is_member_at_fault(failure) and failure.code is not Code.DEADLINE_EXCEEDED and not is_answer
    )


def client_closed(endpoint: str, *, is_sent_write: bool = False) -> CallFailed:
    text = "the client is closed"
    return CallFailed(
        Code.CANCELLED, text, endpoint, was_sent=is_sent_write, is_write=is_sent_write
    )


def no_answer(endpoint: str) -> CallFailed:
    """Return the error for a request that wasn't sent, because no member has responded."""
    text = "no endpoint answers: Deadline Exceeded"
    return CallFailed(Code.UNAVAILABLE, text, endpoint, was_sent=False)


def failure_of(read: Any, endpoint: str) -> CallFailed | None:
    """Wait for the future of a read, and return its error if it has one."""
    error = read.exception()
    if isinstance(error, grpc.RpcError):
        return CallFailed.from_rpc(error, endpoint, is_write=False)
    return None


def code_of(error: grpc.RpcError) -> Code:
    number, _name = error.code().value
    code = Code(number)
    return CODES_BY_MESSAGE.get(error.details() or "", code) if code is Code.UNKNOWN else code
