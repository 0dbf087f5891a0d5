"""Which errors guarantee that a request was not applied. After all others the outcome is unknown.

A request that counts as not applied by mistake would be reported as a violation when its effect
shows. Therefore the outcome is unknown after timeouts, broken connections, the stop of a member, a
lost leader (spec/kv.md E3 to E6), and a full quota, which may be noticed after the write (L5).
"""

from __future__ import annotations

REFUSING_CODES = frozenset(
    {
        "FAILED_PRECONDITION",
        "INVALID_ARGUMENT",
        "NOT_FOUND",
        "OUT_OF_RANGE",
        "PERMISSION_DENIED",
        "UNAUTHENTICATED",
        "UNIMPLEMENTED",
    }
)
REFUSING_TEXTS = (
    "etcdserver: corrupt cluster",
    "etcdserver: no leader",
    "etcdserver: rpc not supported for learner",
    "etcdserver: too many requests",
    "raft proposal dropped",
)
NEVER_SENT = "failed to connect to all addresses"
"""gRPC's client reports this if there was no connection to send the request on."""


def is_refusal(code: str, text: str) -> bool:
    """`code` is the name of a gRPC status (`NOT_FOUND`), `text` its message."""
    if code in REFUSING_CODES or text in REFUSING_TEXTS:
        return True
    return code == "UNAVAILABLE" and NEVER_SENT in text
